"""Pixels of more than 8 bits.

Cameras and scanners store 10, 12 or 14 bits in files of 16, and the file does not say so. The upper
byte would be almost black, so `read` returns the stored values. `scale_gray` and `scale_colors`
reduce them to 8 bits, for a caller who knows how many are used.
"""

import io
from collections.abc import Callable
from typing import Any

import numpy as np
from PIL import Image, ImageFile, ImageOps, TiffImagePlugin

from ...core.guards import user_warnings
from .image_rules import STORED_BITS, WHITE

_WHITE_IS_ZERO = 0  # a value of TIFF's PhotometricInterpretation
# Pillow keeps the upper byte of 16-bit colors, and with the opposite byte order the lower one.
_OPPOSITE_ORDERS = {
    f"{mode};16{order}": f"{mode};16{opposite}"
    for mode in ("RGB", "RGBA", "RGBX")
    for order, opposite in {"B": "L", "L": "B", "N": "B" if np.little_endian else "L"}.items()
}
_GRAY_WITH_ALPHA = "LA;16B"  # the raw mode of a PNG file that Pillow opens as 8-bit RGBA

Load = Callable[[Image.Image], np.ndarray]


def is_deep(image: Image.Image) -> bool:
    """Tells whether `read` gets more than 8 bits from an image."""
    return is_gray(image) or has_colors(image) or _list_raw_modes(image) == {_GRAY_WITH_ALPHA}


def is_gray(image: Image.Image) -> bool:
    """Tells whether an image has gray pixels of more than 8 bits."""
    # Pillow stretches the deep pixels of a PGM file to 16 bits, and holds them in 32.
    return image.mode.startswith("I;16") or (image.mode, image.format) == ("I", "PPM")


def has_colors(image: Image.Image) -> bool:
    """Tells whether an image that is not loaded yet is a PNG or TIFF file with 16-bit colors."""
    raw_modes = _list_raw_modes(image)
    return bool(raw_modes) and raw_modes <= _OPPOSITE_ORDERS.keys()


def read(image: Image.Image) -> np.ndarray:
    """Reads an image that `is_deep` upright and on white, as uint16 ``[height, width, 3]``."""
    colors, alpha = read_as_stored(image, lambda x: np.asarray(ImageOps.exif_transpose(x)))
    if alpha is None:
        return colors
    return np.round(WHITE - (WHITE - colors) * (alpha[..., None] / WHITE)).astype(np.uint16)


def read_as_stored(
    image: Image.Image, load: Load = np.asarray
) -> tuple[np.ndarray, np.ndarray | None]:
    """Reads an image that `is_deep`; returns uint16 colors ``[height, width, 3]``, and any alpha.

    `load` turns an image of Pillow into an array.
    """
    alpha = None
    if is_gray(image):
        samples = load(image).astype(np.uint16)[..., None]
    elif has_colors(image):
        samples = _read_colors(image, load)
        samples, alpha = samples[..., :3], samples[..., 3] if image.mode == "RGBA" else None
    else:  # The four bytes of a pixel with alpha pass for four channels.
        with _reopen(image, lambda _: "RGBA") as as_bytes:
            pairs = np.ascontiguousarray(load(as_bytes)).view(">u2").astype(np.uint16)
        samples, alpha = pairs[..., :1], pairs[..., 1]
    if "transparency" in image.info:  # the one color that is transparent
        alpha = np.uint16(WHITE) * np.any(samples != image.info["transparency"], axis=-1)
    samples = samples << (STORED_BITS - _read_declared_bits(image))
    samples = WHITE - samples if _is_inverted(image) else samples
    return np.repeat(samples, 3 // samples.shape[-1], axis=-1), alpha


def scale_gray(image: Image.Image, original: Image.Image, used_bits: int) -> Image.Image:
    """Scales deep gray pixels to 8 bits.

    Args:
        image: the pixels.
        original: the file that they come from, with its tags.
        used_bits: of a 16-bit file. A TIFF file that declares fewer is scaled by those.
    """
    pixels, declared = np.asarray(image), _read_declared_bits(original)
    gray = keep_upper_bits(pixels, used_bits if declared == STORED_BITS else declared)
    if _is_inverted(original):
        gray = 255 - gray
    if "transparency" in image.info:  # the one value that is transparent
        gray[pixels == image.info["transparency"]] = 255
    return Image.fromarray(gray)


def scale_colors(image: Image.Image, used_bits: int) -> Image.Image:
    """Scales the colors of an image that `has_colors` to 8 bits; its alpha and its tags stay."""
    with _reopen(image) as own:  # the caller's image stays unloaded, and can be read again
        colors = Image.fromarray(keep_upper_bits(_read_colors(own, np.asarray)[..., :3], used_bits))
        scaled = own.copy()
    if scaled.mode == "RGBA":
        colors.putalpha(scaled.getchannel("A"))
    scaled.paste(colors)
    return scaled


def keep_upper_bits(pixels: np.ndarray, used_bits: int) -> np.ndarray:
    """Reduces pixels to uint8, and warns if they have more than `used_bits`."""
    shifted = pixels >> (used_bits - 8)
    if shifted.max() > 255:
        user_warnings.warn(
            f"An image has more than the {used_bits} bits of the training images, and its brighter "
            f"pixels count as white; scale it to values below {2**used_bits}."
        )
    return np.minimum(shifted, 255).astype(np.uint8)


def _read_colors(image: Image.Image, load: Load) -> np.ndarray:
    """Returns all bits of an image that `has_colors`, uint16 ``[height, width, channels]``."""
    with _reopen(image) as upper, _reopen(image, _OPPOSITE_ORDERS.__getitem__) as lower:
        return load(upper).astype(np.uint16) << 8 | load(lower)


def _reopen(image: Any, change_raw_mode: Callable[[str], str] = str) -> ImageFile.ImageFile:
    """Opens the file of an image again, which Pillow keeps open until it is loaded."""
    image.fp.seek(0)
    reopened = Image.open(io.BytesIO(image.fp.read()))
    for index, tile in enumerate(reopened.tile):
        raw_mode, *others = _list_arguments(tile.args)
        changed = change_raw_mode(raw_mode)
        reopened.tile[index] = tile._replace(args=(changed, *others) if others else changed)
    return reopened


def _list_raw_modes(image: Image.Image) -> set[str]:
    """Lists how the samples of a PNG or TIFF file are laid out, unless it is loaded already."""
    tiles = getattr(image, "tile", ()) if image.format in ("PNG", "TIFF") else ()
    return {_list_arguments(tile.args)[0] for tile in tiles}


def _is_inverted(image: Image.Image) -> bool:
    tags = getattr(image, "tag_v2", {})
    return tags.get(TiffImagePlugin.PHOTOMETRIC_INTERPRETATION) == _WHITE_IS_ZERO


def _list_arguments(arguments: Any) -> tuple[Any, ...]:
    """Returns the arguments of a tile's decoder, of which the first is its raw mode."""
    return arguments if isinstance(arguments, tuple) else (arguments,)


def _read_declared_bits(image: Image.Image) -> int:
    bits, *_ = getattr(image, "tag_v2", {}).get(TiffImagePlugin.BITSPERSAMPLE, (STORED_BITS,))
    return bits
