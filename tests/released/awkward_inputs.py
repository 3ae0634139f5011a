"""Inputs on which readers may disagree, the models that a release made of them, and their outputs.

Ordinary inputs give the same by any reader, and so cannot show that a stored model has lost its
preprocessing. `write_archive` stores these; `awkward_inputs_test.py` measures with today's code.
"""

import dataclasses
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import soundfile
from onnx import TensorProto
from PIL import ExifTags, Image

import gossamer
from gossamer import vision
from gossamer.cli.main import main
from gossamer.vision import classifier

from .. import onnx_models
from ..onnx_models import WORDS, write_json

TEXTS = [
    "",
    " \t\n",
    " ".join(WORDS[:100]),  # beyond the model's 40 positions
    f"{WORDS[0].upper()} [PAD] {WORDS[1]}",
    f"cafe\u0301 \U0001f600\u00a0{WORDS[2]}",
]
CLASSIFIERS = ["runs/photos", "fine-tuned.safetensors", "rounded.safetensors"]


def list_photos() -> list[Path]:
    """One image of each kind."""
    return sorted(Path("photos/test/a").iterdir())


def write_photos() -> None:
    """Writes the folder `photos`, with an image of each kind in each class and split."""
    generator = np.random.default_rng(0)
    on_its_side = Image.Exif()
    on_its_side[ExifTags.Base.Orientation] = 6
    for place in ("train/a", "train/b", "test/a", "test/b"):
        folder = Path("photos", place)
        folder.mkdir(parents=True)
        blocks = generator.integers(256, size=(2, 3, 4), dtype=np.uint8)
        pixels = blocks.repeat(12, axis=0).repeat(10, axis=1)
        plain = Image.fromarray(pixels[..., :3])
        for name in ("plain.png", ".hidden.png", "drawing.gif", "scan.tif"):
            plain.save(folder / name)
        plain.save(folder / "turned.jpg", exif=on_its_side)
        plain.convert("CMYK").save(folder / "inks.jpg")
        plain.quantize(4).save(folder / "palette.png", transparency=0)
        Image.fromarray(pixels).save(folder / "transparent.png")
        Image.fromarray(pixels[..., 0].astype(np.uint16) * 257).save(folder / "deep.png")


def write_album() -> None:
    """Writes the folder `album`, which has no test set, but subfolders, a copy and a `.jfif`."""
    generator = np.random.default_rng(1)
    for label in "ab":
        folder = Path("album", label)
        (folder / "may").mkdir(parents=True)
        for name in (*(f"{n}.png" for n in range(6)), "may/0.png", "may/1.png", "saved.jfif"):
            blocks = generator.integers(256, size=(4, 4, 3), dtype=np.uint8)
            Image.fromarray(blocks.repeat(8, axis=0).repeat(8, axis=1)).save(folder / name)
        shutil.copy(folder / "0.png", folder / "may" / "copy.png")


def write_image_model() -> None:
    """Quantizes a linear model of images, whose outputs depend on every pixel."""
    folder, graph = Path("image-model"), onnx_models.Builder()
    labels = dict(enumerate("abcdefgh"))
    config = {"architectures": ["ViTForImageClassification"], "id2label": labels}
    write_json(folder, "config.json", config)
    processor = {"image_processor_type": "ViTImageProcessor", "size": 8}
    write_json(folder, "preprocessor_config.json", processor)
    graph.MatMul(graph.Flatten("pixel_values"), graph.weight("head", 192, 8), name="logits")
    inputs = {"pixel_values": (TensorProto.FLOAT, ["batch", 3, 8, 8])}
    graph.save(folder / "model.onnx", inputs, ["logits"])
    _quantize(folder, "photos", "images.safetensors")


def write_text_model() -> None:
    """Quantizes a classifier of texts; since release 0.6.0 it reads the end of a long one."""
    folder = onnx_models.write_text_model(Path("text-classifier"), "text")
    write_json(folder, "tokenizer_config.json", {"truncation_side": "left"})
    Path("samples.txt").write_text("\n".join(onnx_models.draw_texts(200, (12,))), encoding="utf-8")
    _quantize(folder, "samples.txt", "texts.safetensors")


def write_sound_model() -> None:
    """Quantizes a linear model with a head for CTC, and writes `sounds` of 40 ms."""
    folder, graph = Path("sound-model"), onnx_models.Builder()
    write_json(folder, "config.json", {"architectures": ["Wav2Vec2ForCTC"], "vocab_size": 4})
    write_json(folder, "preprocessor_config.json", {"sampling_rate": 16_000})
    write_json(folder, "vocab.json", {"<pad>": 0, "|": 1, "A": 2, "B": 3})
    frames = graph.Reshape("input_values", [0, -1, 320])
    graph.MatMul(frames, graph.weight("head", 320, 4), name="logits")
    inputs = {"input_values": (TensorProto.FLOAT, ["batch", "length"])}
    graph.save(folder / "model.onnx", inputs, ["logits"])

    Path("sounds").mkdir()
    noise = np.random.default_rng(0).integers(-4, 5, size=(1920, 2)) / 8
    for rate in (8000, 16_000, 48_000):
        stereo = noise[: rate // 25]
        soundfile.write(f"sounds/stereo-{rate}.wav", stereo, rate)
        soundfile.write(f"sounds/loud-{rate}.wav", 4 * stereo[:, 0], rate, "FLOAT")
        soundfile.write(f"sounds/silent-{rate}.wav", 0 * stereo[:, 0], rate, "PCM_U8")
    _quantize(folder, "sounds", "sounds.safetensors")


def write_classifiers() -> None:
    """Stores the classifier of `runs/photos` as a fine-tuned one, and quantized."""
    model = vision.load("runs/photos")
    # A real ResNet of timm has 11 million weights. The name alone selects format and preprocessing.
    network = dataclasses.replace(model.config.network, pretrained="timm/resnet18.a1_in1k")
    config = dataclasses.replace(model.config, network=network)
    classifier.save("fine-tuned.safetensors", model._replace(config=config))
    _quantize(Path("runs/photos"), "photos", "rounded.safetensors")


def measure_model(kind: str) -> np.ndarray:
    """The logits of the quantized model of "images", "texts" or "sounds", for each input."""
    inputs: list[Any] = TEXTS
    if kind == "sounds":
        inputs = sorted(Path("sounds").iterdir())
    elif kind == "images":
        inputs = list_photos()
        for name in ("turned.jpg", "transparent.png"):
            with Image.open(f"photos/test/a/{name}") as image:
                inputs += [image.copy(), np.asarray(image)]
    return np.asarray(gossamer.load_pretrained(f"{kind}.safetensors")(inputs))


def measure_classifier(model: str) -> list[float]:
    """The probability of the class "a" for each kind of image."""
    predictions = vision.classify(model, list_photos())
    return [share if label == "a" else 1 - share for _, label, share in predictions]


def _quantize(model: Path, samples: str, output: str) -> None:
    # Activations stay in float, since another processor would round some of them otherwise.
    options = f"--samples {samples} --output {output} --activation-bits 32 --no-mixed"
    assert main(["quantize", str(model), *options.split()]) == 0
