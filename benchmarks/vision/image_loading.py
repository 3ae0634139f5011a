"""Compares single-core image decoding and augmentation throughput with torchvision.

    pip install torchvision
    taskset -c 0 python benchmarks/vision/image_loading.py

All take a random resized crop of 224 pixels, flip it, normalize it and stack 64, in the calling
thread. The files are parts of scikit-learn's two photographs, as JPEG of ImageNet's usual size.
"""

import argparse
import itertools
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from PIL import Image

from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.vision import data, loader, records
from gossamer.vision.config import Changes

ROWS, SIZE = 64, 224


def write_photographs(folder: Path) -> None:
    from sklearn.datasets import load_sample_image

    for name in "china", "flower":
        whole = Image.fromarray(load_sample_image(f"{name}.jpg"))
        for left in range(2 * ROWS + 1):
            path = folder / ("train" if left else "test") / name / f"{left}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            whole.crop((left, 0, left + 500, 375)).save(path, quality=95)


def by_torchvision(folder: Path) -> dict[str, Iterator[Any]]:
    """Its usual loader, on Pillow, and the one that its guide recommends for speed, on tensors."""
    torch, vision = peers.find("torch"), peers.find("torchvision")
    if torch is None or vision is None or (v2 := peers.find("torchvision.transforms.v2")) is None:
        return {}
    torch.set_num_threads(1)
    steps = [v2.RandomResizedCrop(SIZE), v2.RandomHorizontalFlip(), v2.ToImage()]
    steps += [v2.ToDtype(torch.float32, scale=True)]
    steps += [v2.Normalize(data.IMAGENET_SCALE.mean, data.IMAGENET_SCALE.std, inplace=True)]

    def endless(**options: Any) -> Iterator[Any]:
        images = vision.datasets.ImageFolder(folder / "train", v2.Compose(steps), **options)
        epoch = torch.utils.data.DataLoader(images, ROWS, shuffle=True)
        return itertools.chain.from_iterable(itertools.repeat(epoch))

    on_tensors = endless(loader=vision.io.decode_image)
    return {"torchvision, Pillow": endless(), "torchvision, tensors": on_tensors}


def main() -> None:
    parser = argparse.ArgumentParser(description="Decoding and augmenting photographs.")
    parser.add_argument("--turns", type=int, default=15)
    options = parser.parse_args()
    # As with ImageNet, no decoded image is kept.
    with tempfile.TemporaryDirectory() as scratch, mock.patch.object(records, "KEPT_BYTES", 0):
        folder = Path(scratch, "photographs")
        write_photographs(folder)
        images = data.folder(folder, data_dir=Path(scratch, "prepared"))
        augmentation = {"changes": Changes(flip=True), "whole_images": False}  # as torchvision's
        ours = loader.batches(images, batch_size=ROWS, size=SIZE, num_threads=0, **augmentation)
        streams = {"gossamer": ours}
        streams = streams | by_torchvision(folder)
        rates = {name: [] for name in streams}
        for _, (name, stream) in itertools.product(range(1 + options.turns), streams.items()):
            start = time.perf_counter()
            next(stream)
            rates[name].append(ROWS / (time.perf_counter() - start))
    for name, found in rates.items():
        low, median, high = np.percentile(found[1:], [25, 50, 75])
        print(f"{name}: {median:.0f} a second (quartiles {low:.0f} and {high:.0f})")


if __name__ == "__main__":
    plain_errors.run(main)
