"""Pixels of 10, 12 or 14 bits in files of 16."""

import io
import struct
import zlib

import numpy as np
import pytest
from PIL import Image

from gossamer.core.files import images


def make_ramp(bits):
    return np.linspace(0, 2**bits - 1, 1024).reshape(32, 32).astype("u2")


def encode(pixels, kind):
    content, image = io.BytesIO(), Image.fromarray(pixels)
    (image.convert("I") if kind == "PPM" else image).save(content, kind)
    return content.getvalue()


def encode_png(pixels):
    """Encodes 16-bit RGB or RGBA, which Pillow does not write."""
    height, width, channels = pixels.shape
    header = struct.pack(">IIBBBBB", width, height, 16, 2 if channels == 3 else 6, 0, 0, 0)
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
def test_gray_levels_fill_the_8_bits(kind, bits):
    ramp = make_ramp(bits)
    content = encode(ramp, kind)
    assert images.count_bits(content) == bits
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
def test_colors_fill_the_8_bits(write):
    ramp = make_ramp(12)
    colors = np.dstack([ramp, ramp.T, ramp // 3])
    content = write(colors)
    assert images.count_bits(content) == 12
    np.testing.assert_array_equal(images.decode(content, pixel_bits=12), colors // 16)
    np.testing.assert_array_equal(images.decode(content), colors // 256)
    with Image.open(io.BytesIO(content)) as image:
        for _ in range(2):
            np.testing.assert_array_equal(images.read(image, pixel_bits=12), colors // 16)


def test_files_of_8_bits_stay_as_they_are():
    content = encode(make_ramp(6).astype("u1"), "PNG")
    assert images.count_bits(content) is None
    np.testing.assert_array_equal(images.decode(content, pixel_bits=10), images.decode(content))


def test_a_brighter_image_is_clipped_with_a_warning():
    with pytest.warns(UserWarning, match="more than the 10 bits.*below 1024"):
        found = np.asarray(images.decode(encode(make_ramp(12), "PNG"), pixel_bits=10))
    np.testing.assert_array_equal(found[..., 0], np.minimum(make_ramp(12) // 4, 255))
