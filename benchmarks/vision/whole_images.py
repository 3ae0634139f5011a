"""Compares whole images with crops, for small training sets of 4:3 photographs.

    gossamer bench whole_images --data cifar fashion

The sets have square images, so each is brought to 4:3 in two ways. "cut" drops rows: the object
reaches the ends of the image, which favors whole images. "padded" mirrors columns at both ends:
the middle square has all of the object, which favors crops. "marked" is padded, and has two
classes: with and without a white square near one end. No image is flipped. The validation images
are drawn from the training split, and the test split is not read. For a fine-tuning, it also prints
which of the two the default chooses.
"""

import argparse
import functools
import itertools
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
from PIL import Image

from gossamer.benchmarks._harness.results import Results
from gossamer.core.learners_config import LearnersConfig
from gossamer.vision import classifier, experiment, framing, open_data, pretrained
from gossamer.vision.config import DataConfig, NetworkConfig, OptimizerConfig, VisionConfig
from gossamer.vision.image_data import ImageData, Images

RESULTS = Path(__file__).with_suffix(".json")
PRETRAINED = "timm/resnet18.a1_in1k"
PRETRAINED_SIZE = 96  # pixels; a third of the default's cost, and still thrice the originals' side
WIDTH, HEIGHT = 64, 48  # pixels; larger than the input from scratch, or nothing would be cropped
MARK = 6  # pixels of a side; the ends outside the middle square have 8
# The numbers of training images and of validation images.
SETTINGS = {"scratch": (1000, 3000), "pretrained": (300, 1000)}


def widen(image: np.ndarray, shape: str) -> np.ndarray:
    """Brings a square uint8 image to ``[HEIGHT, WIDTH, channels]``."""
    side = len(image)
    if shape == "cut":
        image = image[side // 8 : -(side // 8)]
    else:
        margin = round(side / 6)
        image = np.pad(image, [(0, 0), (margin, margin), (0, 0)], "symmetric")
    resized = Image.fromarray(image.squeeze()).resize((WIDTH, HEIGHT), Image.Resampling.BICUBIC)
    return np.asarray(resized).reshape(HEIGHT, WIDTH, -1)


def draw(data: ImageData, shape: str, num_train: int, num_validation: int) -> ImageData:
    """Draws training images, and validation images in place of the test split."""
    generator = np.random.default_rng(0)
    order = generator.permutation(len(data.train))

    def take(indices: np.ndarray) -> Images:
        pixels = np.stack([widen(data.train.read(index), shape) for index in indices])
        if shape != "marked":
            return Images(pixels.__getitem__, data.train.labels[indices])
        labels = np.arange(len(indices), dtype=np.int32) % 2
        for row in np.flatnonzero(labels):
            top, left = generator.integers(HEIGHT - MARK), generator.choice([0, WIDTH - MARK])
            pixels[row, top : top + MARK, left : left + MARK] = 255
        return Images(pixels.__getitem__, labels)

    if shape == "marked":
        data = replace(data, class_names=("plain", "marked"))
    return replace(data, train=take(order[:num_train]), test=take(order[-num_validation:]))


def configure(start: str, is_whole: bool) -> VisionConfig:
    """A fine-tuning with the default recipe, or 38 epochs of a small network."""
    if start == "pretrained":
        config = pretrained.default_config(PRETRAINED)
        config = replace(config, data=replace(config.data, size=PRETRAINED_SIZE))
    else:
        config = VisionConfig(
            data=DataConfig(batch_size=64),
            network=NetworkConfig("resnet6", width=0.25),
            optimizer=OptimizerConfig(steps=600),
            learners=LearnersConfig(number=1),
            statistics_images=1000,
            log_every=600,
            validate_every=1000,
            checkpoint_every=1000,
        )
    return replace(config, data=replace(config.data, whole_images=is_whole))


def compare(data: ImageData, start: str, shape: str) -> dict[str, float]:
    """Both accuracies in percent, and the standard error of their difference over the images."""
    num_train, num_validation = SETTINGS[start]
    data = draw(data, shape, num_train, num_validation)

    def is_right(is_whole: bool) -> np.ndarray:
        with tempfile.TemporaryDirectory() as folder:
            config = configure(start, is_whole)
            experiment.train(config, folder, show_progress=False, data=data)
            logits = classifier.compute_test_logits(classifier.load(folder), data.test)
        return logits.argmax(-1) == data.test.labels

    crops, whole = 100.0 * is_right(is_whole=False), 100.0 * is_right(is_whole=True)
    error = np.std(whole - crops, ddof=1) / np.sqrt(num_validation)
    return {"crops": crops.mean(), "whole": whole.mean(), "error": error}


def choose(data: ImageData, shape: str) -> dict[str, bool]:
    """What a fine-tuning chooses on the training images of `compare`."""
    checkpoint = pretrained.open_checkpoint(PRETRAINED)
    variables = pretrained.read_variables(checkpoint, checkpoint.network)
    embed = functools.partial(pretrained.embed, checkpoint, variables)
    images = draw(data, shape, *SETTINGS["pretrained"]).train
    return {"crops": framing.prefers_crops(images, PRETRAINED_SIZE, embed)}


def main() -> None:
    parser = argparse.ArgumentParser(description="Whole images against crops.")
    parser.add_argument("--data", nargs="+", default=["cifar", "fashion"])
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    open_once = functools.cache(open_data)
    settings = [*itertools.product(SETTINGS, ("cut", "padded")), ("pretrained", "marked")]
    for (start, shape), name in itertools.product(settings, options.data):
        results = Results(options.results, Path(name).name, measures=True)
        if results.is_missing(setting := f"{start}, {shape}"):
            results.store(setting, compare(open_once(name), start, shape))
        found = results.look_up(setting, dict)
        print(
            f"{name}, {setting}: crops {found['crops']:.1f}%, whole {found['whole']:.1f}%, "
            f"difference {found['whole'] - found['crops']:+.1f} ± {found['error']:.1f}"
        )
        if start == "pretrained":
            if results.is_missing(choice := f"choice, {shape}"):
                results.store(choice, choose(open_once(name), shape))
            print("  chosen:", "crops" if results.look_up(choice, dict)["crops"] else "whole")


if __name__ == "__main__":
    main()
