"""Pixels of 10, 12 or 14 bits in files of 16."""

import io
import struct
import zlib

import numpy as np
import pytest
from PIL import Image

from gossamer.vision.image_files import images
from gossamer.vision.image_files.image_rules import ImageRules


def make_ramp(bits):
    return np.linspace(0, 2**bits - 1, 1024).reshape(32, 32).astype("u2")


def encode(pixels, kind):
    content, image = io.BytesIO(), Image.fromarray(pixels)
    (image.convert("I") if kind == "PPM" else image).save(content, kind)
    return content.getvalue()


def encode_png(pixels):
    """Encodes 16-bit gray with alpha, RGB or RGBA, which Pillow does not write."""
    height, width, channels = pixels.shape
    header = struct.pack(">IIBBBBB", width, height, 16, {2: 4, 3: 2, 4: 6}[channels], 0, 0, 0)
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in pixels)
    chunks = b"IHDR" + header, b"IDAT" + zlib.compress(rows), b"IEND"
    framed = (struct.pack(f">I{len(x)}sI", len(x) - 4, x, zlib.crc32(x)) for x in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


def encode_tiff(pixels, order, *, is_compressed=False):
    """Encodes 16-bit RGB as one strip."""
    height, width, _ = pixels.shape
    strip = pixels.astype(f"{order}u2").tobytes()
    strip = zlib.compress(strip) if is_compressed else strip
    tags = {256: width, 257: height, 258: 16, 259: 8 if is_compressed else 1, 262: 2}
    tags |= {273: 8 + 2 + 9 * 12 + 4, 277: 3, 278: height, 279: len(strip)}
    header = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HIH", 42, 8, len(tags))
    entries = (struct.pack(f"{order}HHIH2x", tag, 3, 1, value) for tag, value in tags.items())
    return header + b"".join(entries) + bytes(4) + strip


@pytest.mark.parametrize("kind", ["PNG", "TIFF", "PPM"])
@pytest.mark.parametrize("bits", [8, 10, 12, 16])
def test_gray_levels_are_kept_or_fill_the_8_bits(kind, bits):
    ramp = make_ramp(bits)
    content = encode(ramp, kind)
    assert images.is_deep(content)
    np.testing.assert_array_equal(images.decode(content), np.dstack([ramp] * 3), strict=True)
    found = np.asarray(images.decode(content, pixel_bits=bits))
    np.testing.assert_array_equal(found[..., 0], ramp // 2 ** (bits - 8))


@pytest.mark.parametrize(
    "write",
    [
        encode_png,
        lambda pixels: encode_png(np.dstack([pixels, np.full((32, 32), 65_535)])),
        lambda pixels: encode_tiff(pixels, "<"),
        lambda pixels: encode_tiff(pixels, ">"),
        lambda pixels: encode_tiff(pixels, ">", is_compressed=True),
    ],
)
def test_colors_are_kept_or_fill_the_8_bits(write):
    ramp = make_ramp(12)
    colors = np.dstack([ramp, ramp.T, ramp // 3])
    content = write(colors)
    np.testing.assert_array_equal(images.decode(content), colors, strict=True)
    np.testing.assert_array_equal(images.decode(content, pixel_bits=12), colors // 16)
    np.testing.assert_array_equal(images.decode(content, ImageRules.V0_8), colors // 256)
    with Image.open(io.BytesIO(content)) as image:
        for _ in range(2):
            np.testing.assert_array_equal(images.read(image, pixel_bits=12), colors // 16)
            np.testing.assert_array_equal(images.read(image), colors)


def test_files_of_8_bits_stay_as_they_are():
    content = encode(make_ramp(6).astype("u1"), "PNG")
    assert not images.is_deep(content)
    np.testing.assert_array_equal(images.decode(content, pixel_bits=10), images.decode(content))


def test_a_brighter_image_is_clipped_with_a_warning():
    with pytest.warns(UserWarning, match="more than the 10 bits.*below 1024"):
        found = np.asarray(images.decode(encode(make_ramp(12), "PNG"), pixel_bits=10))
    np.testing.assert_array_equal(found[..., 0], np.minimum(make_ramp(12) // 4, 255))


@pytest.mark.parametrize("num_colors", [1, 3])
def test_transparent_parts_lie_on_white(num_colors):
    alpha = np.array([[0, 13_107, 65_535]])  # none, a fifth and all
    content = encode_png(np.dstack([np.full((1, 3), 1_000)] * num_colors + [alpha]))
    expected = np.dstack([np.uint16([[65_535, 52_628, 1_000]])] * 3)
    np.testing.assert_array_equal(images.decode(content), expected, strict=True)
    stored, drops_alpha = images.decode_as_stored(content, keep_depth=True)
    assert drops_alpha
    np.testing.assert_array_equal(stored, np.full((1, 3, 3), 1_000))


@pytest.mark.parametrize("kind", ["PNG", "TIFF"])
def test_deep_pixels_are_turned_upright(kind):
    ramp, content, exif = make_ramp(12)[:16], io.BytesIO(), Image.Exif()
    exif[274] = 6
    Image.fromarray(ramp).save(content, kind, exif=exif)
    np.testing.assert_array_equal(images.decode(content.getvalue())[..., 0], np.rot90(ramp, -1))


def test_arrays_of_16_bits_are_read_as_their_files():
    ramp = make_ramp(12)
    for pixels in ramp, ramp[..., None], np.dstack([ramp] * 3):
        np.testing.assert_array_equal(images.to_pixels(images.read(pixels), 1), ramp[..., None])
    with pytest.raises(ValueError, match="1 or 3 channels"):
        images.read(np.dstack([ramp] * 2))
