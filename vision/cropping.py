"""Random resized crops of photographs, which cost most of the time of loading them.

A crop is chosen before its file is decoded, so that only the part that it needs is decoded.

References:
    C. Szegedy et al., "Going Deeper with Convolutions", 2014, arXiv:1409.4842.
"""

import math
from collections.abc import Sequence

import numpy as np
from PIL import Image

from . import augmentation
from .image_files import jpeg_parts
from .image_files.jpeg_parts import Jpeg

try:
    import cykooz_resizer as simd  # pyright: ignore[reportMissingImports]
except ModuleNotFoundError:  # It has no wheel for Linux on Arm.
    simd = None

Picture = np.ndarray | Image.Image | Jpeg
Box = tuple[float, float, float, float]  # left, top, right and bottom, in pixels

_AREA = 0.08, 1.0  # range of a crop's share of the image, drawn uniformly
_RATIO = 3 / 4, 4 / 3  # range of its width over its height, drawn log-uniformly
_ATTEMPTS = 10  # to draw a box that fits, as in torchvision
NUM_DRAWS = 2 + 2 * _ATTEMPTS  # a position, and the area and ratio of each attempt
# A JPEG is reduced to no less than so many times the result, so that the filter of evaluation and
# prediction still decides how sharp the result is. Pillow's thumbnails keep the same gap.
_REDUCING_GAP = 2


def sides(image: Picture) -> tuple[int, ...]:
    """Returns the height and the width of an image."""
    return image.shape[:2] if isinstance(image, np.ndarray) else image.size[::-1]


def choose_box(height: int, width: int, draws: Sequence[float]) -> Box:
    """Returns the box of a random crop, given `NUM_DRAWS` uniform numbers in [0, 1)."""
    across, down = draws[:2]
    for area_draw, ratio_draw in zip(draws[2::2], draws[3::2], strict=True):
        pixels = height * width * (_AREA[0] + area_draw * (_AREA[1] - _AREA[0]))
        ratio = _RATIO[0] * (_RATIO[1] / _RATIO[0]) ** ratio_draw
        columns, rows = round(math.sqrt(pixels * ratio)), round(math.sqrt(pixels / ratio))
        if 0 < columns <= width and 0 < rows <= height:
            left, top = int(across * (width - columns + 1)), int(down * (height - rows + 1))
            return left, top, left + columns, top + rows
    side = min(height, width)  # A very long or very high image gives its middle.
    left, top = (width - side) // 2, (height - side) // 2
    return left, top, left + side, top + side


def crop(image: Picture, box: Box, size: int) -> np.ndarray:
    """Returns a box of an image, resized with antialiasing to ``[size, size, channels]``.

    Args:
        image: ``[height, width, channels]``, an RGB image of Pillow, or a JPEG file.
        box: the part of the image.
        size: sides of the result.
    """
    if isinstance(image, np.ndarray):
        return augmentation.apply_pillow(lambda picture: _resize(picture, box, size), image)
    if isinstance(image, Jpeg):
        image, box = _decode(image, box, size)
    return np.asarray(_resize(image, box, size)).reshape(size, size, -1)


def _decode(jpeg: Jpeg, box: Box, size: int) -> tuple[Image.Image, Box]:
    """Decodes what a crop needs; returns it, and the box in its pixels."""
    left, top, right, bottom = box
    largest = min(right - left, bottom - top) / (_REDUCING_GAP * size)
    reduction = max((x for x in jpeg_parts.REDUCTIONS if x <= largest), default=1)
    filter_rows = (bottom - top) / size  # that the filter reads below the box
    image = jpeg.decode_top(math.ceil(bottom + filter_rows), reduction)
    return image, (left / reduction, top / reduction, right / reduction, bottom / reduction)


def _resize(image: Image.Image, box: Box, size: int) -> Image.Image:
    """Applies Pillow's bilinear filter. SIMD code gives its pixels to within a level, sooner."""
    if simd is None or image.mode not in ("RGB", "L"):
        return image.resize((size, size), Image.Resampling.BILINEAR, box)
    left, top, right, bottom = box
    options = simd.ResizeOptions(
        simd.ResizeAlg.convolution(simd.FilterType.bilinear),
        crop_box=simd.CropBox(left, top, right - left, bottom - top),
    )
    result = Image.new(image.mode, (size, size), None)
    simd.Resizer().resize_pil(image, result, options)
    return result
