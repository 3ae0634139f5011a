"""Pixels of more than 8 bits, and how they become 8.

Cameras and scanners store 10, 12 or 14 bits in files of 16, and the file does not say so. The upper
byte would be almost black. So a set of images is measured once, and all are scaled alike by the
bits that it uses. Scaling each image by itself would hide which ones are brighter.
"""

import io
from typing import Any

import numpy as np
from PIL import Image, ImageFile, TiffImagePlugin

from ..guards import user_warnings

STORED_BITS = 16
_SENSOR_BITS = (8, 10, 12, 14, 16)  # the usual ones; rounding up leaves room for brighter images
_WHITE_IS_ZERO = 0  # a value of TIFF's PhotometricInterpretation
# Pillow keeps the upper byte of 16-bit colors, and with the opposite byte order the lower one.
_OPPOSITE_ORDERS = {
    f"{mode};16{order}": f"{mode};16{opposite}"
    for mode in ("RGB", "RGBA", "RGBX")
    for order, opposite in {"B": "L", "L": "B", "N": "B" if np.little_endian else "L"}.items()
}


def is_gray(image: Image.Image) -> bool:
    """Tells whether an image has gray pixels of more than 8 bits."""
    # Pillow stretches the deep pixels of a PGM file to 16 bits, and holds them in 32.
    return image.mode.startswith("I;16") or (image.mode, image.format) == ("I", "PPM")


def has_colors(image: Image.Image) -> bool:
    """Tells whether an image that is not loaded yet is a PNG or TIFF file with 16-bit colors."""
    if image.format not in ("PNG", "TIFF") or not (tiles := getattr(image, "tile", None)):
        return False
    return all(_list_arguments(tile.args)[0] in _OPPOSITE_ORDERS for tile in tiles)


def count_bits(image: Image.Image) -> int | None:
    """Counts the bits that a newly opened file of 16 bits uses; None for any other file."""
    if has_colors(image):
        pixels = _read_colors(image)
    elif is_gray(image) and _read_declared_bits(image) == STORED_BITS:
        pixels = np.asarray(image)
    else:
        return None
    return next(bits for bits in _SENSOR_BITS if pixels.max() < 2**bits)


def scale_gray(image: Image.Image, original: Image.Image, used_bits: int) -> Image.Image:
    """Scales deep gray pixels to 8 bits.

    Args:
        image: the pixels.
        original: the file that they come from, with its tags.
        used_bits: of a 16-bit file. A TIFF file that declares fewer is scaled by those.
    """
    pixels, declared = np.asarray(image), _read_declared_bits(original)
    gray = _keep_upper_bits(pixels, used_bits if declared == STORED_BITS else declared)
    tags = getattr(original, "tag_v2", {})
    if tags.get(TiffImagePlugin.PHOTOMETRIC_INTERPRETATION) == _WHITE_IS_ZERO:
        gray = 255 - gray
    if "transparency" in image.info:  # the one value that is transparent
        gray[pixels == image.info["transparency"]] = 255
    return Image.fromarray(gray)


def scale_colors(image: Image.Image, used_bits: int) -> Image.Image:
    """Scales the colors of an image that `has_colors` to 8 bits; its alpha and its tags stay."""
    with _reopen(image) as own:  # the caller's image stays unloaded, and can be read again
        colors = Image.fromarray(_keep_upper_bits(_read_colors(own), used_bits))
        scaled = own.copy()
    if scaled.mode == "RGBA":
        colors.putalpha(scaled.getchannel("A"))
    scaled.paste(colors)
    return scaled


def _keep_upper_bits(pixels: np.ndarray, used_bits: int) -> np.ndarray:
    shifted = pixels >> (used_bits - 8)
    if shifted.max() > 255:
        user_warnings.warn(
            f"An image has more than the {used_bits} bits of the training images, and its brighter "
            f"pixels count as white; scale it to values below {2**used_bits}."
        )
    return np.minimum(shifted, 255).astype(np.uint8)


def _read_colors(image: Image.Image) -> np.ndarray:
    """Loads an image that `has_colors`; returns all bits of them, ``[height, width, 3]`` uint16."""
    with _reopen(image) as swapped:
        for index, tile in enumerate(swapped.tile):
            raw_mode, *others = _list_arguments(tile.args)
            opposite = _OPPOSITE_ORDERS[raw_mode]
            swapped.tile[index] = tile._replace(args=(opposite, *others) if others else opposite)
        lower = np.asarray(swapped)
    return (np.asarray(image).astype(np.uint16) << 8 | lower)[..., :3]


def _reopen(image: Any) -> ImageFile.ImageFile:
    """Opens the file of an image again, which Pillow keeps open until it is loaded."""
    image.fp.seek(0)
    return Image.open(io.BytesIO(image.fp.read()))


def _list_arguments(arguments: Any) -> tuple[Any, ...]:
    """Returns the arguments of a tile's decoder, of which the first is its raw mode."""
    return arguments if isinstance(arguments, tuple) else (arguments,)


def _read_declared_bits(image: Image.Image) -> int:
    bits, *_ = getattr(image, "tag_v2", {}).get(TiffImagePlugin.BITSPERSAMPLE, (STORED_BITS,))
    return bits
