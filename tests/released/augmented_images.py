"""Writes runs on a user's own images, with the default augmentation of release 0.10.0.

Run it in an empty folder, as `write_archive`. The images are wider than the network's input and
not symmetric, so that both crops and flips change the result.
"""

import os
from pathlib import Path

import numpy as np
from PIL import Image

from . import write_archive


def write_photos() -> None:
    """Writes the folder `photos`: wide images of colored blocks, in two classes and two splits."""
    generator = np.random.default_rng(0)
    for place in ("train/a", "train/b", "test/a", "test/b"):
        folder = Path("photos", place)
        folder.mkdir(parents=True)
        for number in range(4):
            blocks = generator.integers(256, size=(3, 5, 3), dtype=np.uint8)
            pixels = blocks.repeat(16, axis=0).repeat(16, axis=1)
            Image.fromarray(pixels).save(folder / f"{number}.png")


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    write_photos()
    write_archive.train("photos")
    write_archive._interrupt("photos", "compiling")
    write_archive._pack(f"images-{write_archive.RELEASE}", ["photos", "runs"])
