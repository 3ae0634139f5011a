"""How much of an image the network sees.

Its input is square. By default it gets the middle of an image, as networks are usually trained:
objects keep their shapes, and what lies at the rim is lost. With `whole_images`, each image is
scaled to the square instead.
"""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
from PIL import Image

from . import augmentation
from .config import VisionConfig

_NOTABLE_CUT = 0.01  # of the area; less is a row or two of pixels


def frame(pixels: np.ndarray, config: VisionConfig) -> np.ndarray:
    """Brings a uint8 image to the network's size, without augmentation."""
    size, is_whole = config.data.size, config.data.whole_images
    if config.network.pretrained:
        return augmentation.fill(pixels, size, whole=is_whole)
    return augmentation.place(pixels, size, whole=is_whole)


def measure_cut(width: int, height: int, config: VisionConfig) -> float:
    """Computes the share of an image's area that `frame` cuts off."""
    shorter, longer = sorted((width, height))
    if config.data.whole_images:
        return 0.0
    if config.network.pretrained:
        return 1 - shorter / longer
    if longer <= config.data.size:
        return 0.0
    return 1 - shorter / longer / augmentation.ZOOM**2


def describe_cut(files: Iterable[Path], config: VisionConfig) -> str | None:
    """Says how much is cut off some images, and the remedy; None if it is nothing."""
    cuts = np.array([measure_cut(*size, config) for size in _read_sizes(files)])
    notable = cuts[cuts >= _NOTABLE_CUT]
    if not len(notable):
        return None
    return (
        f"The network sees a square in the middle of each image: {len(notable):,} of {len(cuts):,} "
        f"images have {notable.mean():.0%} of their area cut off on average, and at most "
        f"{notable.max():.0%}. If the class may show there, train with `--data.whole-images`. "
        "That shrinks small details, such as thin cracks, so also raise `--data.size` above "
        f"{config.data.size}."
    )


def _read_sizes(files: Iterable[Path]) -> Iterator[tuple[int, int]]:
    """Yields width and height from the header of each file."""
    for file in files:
        # Whoever decodes the image reports its faults.
        with contextlib.suppress(OSError, Image.DecompressionBombError), Image.open(file) as image:
            yield image.size
