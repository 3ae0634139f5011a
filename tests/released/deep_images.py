"""Writes runs on 12-bit images in 16-bit files, for `deep_images_test.py`.

    runs/camera, runs/camera-stopped   an image classifier, finished and interrupted
    alone.safetensors                  a copy of its file, outside the run
    small.safetensors                  what `gossamer quantize` made of it
    prepared/                          the folder's records, whose name in a cache depends on paths

Release 0.12.0 scaled a folder by the bits of its brightest pixel, which here lies in the test
split. Run it in an empty folder, as `write_archive`.
"""

import json
import os
import shutil
from pathlib import Path

import numpy as np
from PIL import Image

from gossamer import vision
from gossamer.cli.main import main

from . import write_archive

COMMAND = (
    "train vision --data camera --model resnet6 --width 0.125 --data.batch-size 8 --engine vmap "
    "--statistics-images 8 --learners 1 --optimizer.steps 2 --log-every 1"
)
MODELS = "runs/camera", "alone.safetensors", "small.safetensors"


def _write_inputs() -> None:
    generator = np.random.default_rng(0)

    def write_image(path: Path, levels: int, dtype: type = np.uint16) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        blocks = generator.integers(levels, size=(4, 4), dtype=dtype)
        Image.fromarray(blocks.repeat(8, 0).repeat(8, 1)).save(path)

    for place in ("train/a", "train/b", "test/a", "test/b"):
        for number in range(4):
            write_image(Path("camera", place, f"{number}.png"), 2**11)
    write_image(Path("camera/test/b/3.png"), 2**12)
    # Of another day: darker than the folder, brighter than it, in another format, and in 8 bits.
    for name, levels in ("dark.png", 2**10), ("bright.png", 2**16), ("usual.tif", 2**12):
        write_image(Path("others", name), levels)
    write_image(Path("others/shallow.png"), 2**8, np.uint8)


def predict(model: str) -> list[float]:
    """The probability of the class `a` for each test image, and for those of another day."""
    predictions = vision.classify(model, ["camera/test", "others"])
    return [chance if label == "a" else 1 - chance for _, label, chance in predictions]


def write() -> None:
    """Writes the archive."""
    _write_inputs()
    write_archive.COMMANDS["camera"] = COMMAND
    write_archive.train("camera")
    write_archive._interrupt("camera", "compiling")
    shutil.copy("runs/camera/classifier.safetensors", MODELS[1])
    assert main(["quantize", MODELS[0], "--output", MODELS[2]]) == 0
    expected = {model: predict(model) for model in MODELS}
    Path("expected.json").write_text(json.dumps(expected), encoding="utf-8")
    (prepared,) = (path for path in Path("cache").glob("camera-*") if path.is_dir())
    shutil.copytree(prepared, Path("prepared", prepared.name))
    for name in "camera", "others":
        shutil.make_archive(name, "tar", base_dir=name)  # `_pack` takes PNG files for figures
    paths = ["camera.tar", "others.tar", "runs", "prepared", *MODELS[1:], "expected.json"]
    write_archive._pack(f"deep-images-{write_archive.RELEASE}", paths)


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    write()
