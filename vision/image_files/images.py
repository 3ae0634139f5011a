"""The one decoder of images, for training, classifying and quantizing.

It gives what a viewer shows, in RGB. Pillow's plain conversion does not: it ignores the
orientation that a camera notes, clips 16 bits at 255, ignores the profile of printing inks, and
reveals whatever color lies under transparent pixels. Of several pages or frames, the first is read.

Models of earlier releases get the pixels that they were made with, see `image_rules`.
"""

import contextlib
import io
import os
from collections.abc import Iterator

import numpy as np
from PIL import ExifTags, Image, ImageCms, ImageOps

from . import deep_pixels
from .image_rules import CURRENT_RULES, STORED_BITS, WHITE, ImageRules, keeps_depth

SUFFIXES = (
    *(".jpg", ".jpeg", ".png", ".bmp", ".webp", ".gif", ".tif", ".tiff", ".avif"),
    *(".jfif", ".jpe", ".jif", ".pjpeg", ".pjp", ".mpo"),  # JPEG under its other names
    *(".apng", ".jp2", ".ppm", ".pgm", ".pbm", ".pnm", ".tga"),
)

Source = str | os.PathLike[str] | Image.Image | np.ndarray
# Pillow has no mode for deep colors, so they are uint16 ``[height, width, 3]``.
Decoded = Image.Image | np.ndarray

_LUMA = (0.299, 0.587, 0.114)  # ITU-R 601, as in Pillow's conversion to gray


def decode(
    content: bytes,
    rules: ImageRules = CURRENT_RULES,
    *,
    least_side: int | None = None,
    pixel_bits: int | None = None,
) -> Decoded:
    """Decodes the bytes of a file to an RGB image; raises a ValueError if it cannot.

    With `least_side`, a large JPEG may come out smaller, down to so many pixels, which is quicker.
    A 16-bit file keeps its depth. With `pixel_bits`, the bits that it uses, it is reduced to 8.
    """
    with _open(content) as image:
        if least_side is not None:
            image.draft(None, (least_side, least_side))
        if rules == ImageRules.V0_4:  # which turn a file, but no image that is open already
            ImageOps.exif_transpose(image, in_place=True)
        if rules >= ImageRules.V0_4 and _is_shown_as_stored(image):  # It spares two copies.
            image.load()
            return image
        return _to_rgb(image, rules, pixel_bits)


def is_plain_jpeg(content: bytes) -> bool:
    """Tells by its headers whether a file is an upright JPEG in RGB."""
    with contextlib.suppress(ValueError), _open(content) as image:
        return _is_shown_as_stored(image)
    return False


def is_deep(content: bytes) -> bool:
    """Tells by its headers whether `decode` can get more than 8 bits from a file."""
    with _open(content) as image:
        return deep_pixels.is_deep(image)


def decode_as_stored(content: bytes, *, keep_depth: bool = False) -> tuple[Decoded, bool]:
    """Decodes to RGB like TensorFlow, ignoring orientation, color profiles and alpha.

    Returns:
        The image, and whether an alpha channel was dropped that was not fully opaque.
    """
    with _open(content) as image:
        if keep_depth and deep_pixels.is_deep(image):
            colors, alpha = deep_pixels.read_as_stored(image)
            return colors, alpha is not None and bool(alpha.min() < WHITE)
        image.load()
        if image.mode == "RGB":
            return image, False
        drops_alpha = False
        if image.has_transparency_data:
            drops_alpha = image.convert("RGBA").getchannel("A").getextrema() != (255, 255)
        return _to_rgb(image, ImageRules.V0_4), drops_alpha  # This edition only scales 16 bits.


@contextlib.contextmanager
def _open(content: bytes) -> Iterator[Image.Image]:
    """Opens an encoded image, and turns decoding errors in the context into `ValueError`."""
    try:
        with Image.open(io.BytesIO(content)) as image:
            yield image
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        # Pillow's message would name the address of the buffer.
        reason = "unknown format" if "cannot identify" in str(error) else error
        raise ValueError(f"not a readable image ({reason})") from None


def read(
    source: Source, rules: ImageRules = CURRENT_RULES, pixel_bits: int | None = None
) -> Decoded:
    """Reads a path, an image of Pillow, or an array of pixels as an RGB image; see `decode`.

    Raises:
        ValueError: if a file is no readable image; the message names it.
        TypeError: if `source` is of another kind.
    """
    if isinstance(source, np.ndarray) and source.dtype == np.uint8:
        return _to_rgb(_from_pixels(source), rules)
    if (
        isinstance(source, np.ndarray)
        and source.dtype == np.uint16
        and keeps_depth(rules, pixel_bits)
    ):
        return _from_deep_pixels(source)
    if isinstance(source, Image.Image):
        return _to_rgb(source, rules, pixel_bits)
    if not isinstance(source, str | os.PathLike):
        kind = f"{source.dtype} array" if isinstance(source, np.ndarray) else type(source).__name__
        raise TypeError(f"this model takes paths, images of Pillow or uint8 arrays, got {kind}.")
    with open(source, "rb") as file:
        content = file.read()
    try:
        return decode(content, rules, pixel_bits=pixel_bits)
    except ValueError as error:
        raise ValueError(
            f"{os.fspath(source)}: {error}; save it as JPEG or PNG, or leave it out."
        ) from None


def to_pixels(image: Decoded, num_channels: int) -> np.ndarray:
    """Turns an RGB image into ``[height, width, num_channels]`` of its depth; 1 channel is gray."""
    if isinstance(image, np.ndarray):
        return (
            image if num_channels == 3 else (image @ _LUMA).round().astype(image.dtype)[..., None]
        )
    pixels = np.asarray(image.convert("L") if num_channels == 1 else image)
    return pixels.reshape(*pixels.shape[:2], num_channels)


def _from_pixels(pixels: np.ndarray) -> Image.Image:
    if pixels.ndim not in (2, 3) or (pixels.ndim == 3 and pixels.shape[2] > 4):
        raise ValueError(
            f"an image must be [height, width] or [height, width, channels], got {pixels.shape}."
        )
    return Image.fromarray(pixels[..., 0] if pixels.shape[2:] == (1,) else pixels)


def _from_deep_pixels(pixels: np.ndarray) -> np.ndarray:
    if pixels.ndim < 2 or pixels.shape[2:] not in ((), (1,), (3,)):
        raise ValueError(
            f"a uint16 image must be [height, width], or have 1 or 3 channels, got {pixels.shape}."
        )
    return np.broadcast_to(np.atleast_3d(pixels), (*pixels.shape[:2], 3))


def _is_shown_as_stored(image: Image.Image) -> bool:
    """Tells whether an image is an upright JPEG in RGB, which no edition of the rules changes."""
    is_plain = (image.format, image.mode) == ("JPEG", "RGB")
    return is_plain and image.getexif().get(ExifTags.Base.Orientation, 1) == 1


def _to_rgb(image: Image.Image, rules: ImageRules, pixel_bits: int | None = None) -> Decoded:
    if keeps_depth(rules, pixel_bits) and deep_pixels.is_deep(image):
        return deep_pixels.read(image)
    if rules >= ImageRules.V0_5:
        return _as_shown(image, pixel_bits or STORED_BITS)
    if rules == ImageRules.V0_4 and image.mode.startswith("I;16"):
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.mode == "P":  # The colors are the same, and Pillow does not warn of transparency.
        image = image.convert("RGBA")
    return image.convert("RGB")


def _as_shown(original: Image.Image, pixel_bits: int) -> Image.Image:
    """Turns an image upright, and into RGB on white."""
    if pixel_bits < STORED_BITS and deep_pixels.has_colors(original):
        original = deep_pixels.scale_colors(original, pixel_bits)
    image = ImageOps.exif_transpose(original)  # by the orientation that a camera notes
    assert image is not None  # as it is only in place
    if deep_pixels.is_gray(original):
        image = deep_pixels.scale_gray(image, original, pixel_bits)
    elif image.mode in ("I", "F"):
        raise ValueError("its pixels are signed or have 32 bits, so that white is not defined")
    elif image.mode == "CMYK":
        image = _from_inks(image)
    if image.has_transparency_data:  # or the colors under transparent pixels would show
        paper = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(paper, image.convert("RGBA"))
    return image.convert("RGB")


def _from_inks(image: Image.Image) -> Image.Image:
    """Converts CMYK by its color profile; without a usable one, as ideal inks."""
    if profile := image.info.get("icc_profile"):
        try:
            screen = ImageCms.createProfile("sRGB")
            shown = ImageCms.profileToProfile(image, io.BytesIO(profile), screen, outputMode="RGB")
        except ImageCms.PyCMSError:  # Viewers pass over a damaged profile, too.
            shown = None
        if shown is not None:
            return shown
    return image.convert("RGB")
