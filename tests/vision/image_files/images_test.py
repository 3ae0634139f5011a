"""Images as cameras, microscopes and print shops save them."""

import io
import struct

import numpy as np
import pytest
from PIL import Image

from gossamer.vision.image_files import images

RAMP = np.linspace(0, 65535, 1024).reshape(32, 32).astype("u2")


def stored(image, kind, pixel_bits=None, **options):
    content = io.BytesIO()
    image.save(content, kind, **options)
    return np.asarray(images.decode(content.getvalue(), pixel_bits=pixel_bits))


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF", "WEBP"])
@pytest.mark.parametrize(("orientation", "turns"), [(1, 0), (3, 2), (6, -1), (8, 1)])
def test_an_image_is_turned_upright(kind, orientation, turns):
    pixels = np.zeros((16, 32, 3), np.uint8)
    pixels[:8, :8] = 255
    exif = Image.Exif()
    exif[274] = orientation
    found = stored(Image.fromarray(pixels), kind, exif=exif)
    np.testing.assert_array_equal(found > 127, np.rot90(pixels, turns) > 127)


@pytest.mark.parametrize(
    ("kind", "order"), [("PNG", "<"), ("TIFF", "<"), ("TIFF", ">"), ("PPM", "<")]
)
def test_sixteen_bits_are_a_ramp(kind, order):
    image = Image.fromarray(RAMP.astype(f"{order}u2"))
    image = image.convert("I") if kind == "PPM" else image
    np.testing.assert_array_equal(stored(image, kind), np.dstack([RAMP] * 3), strict=True)
    np.testing.assert_array_equal(stored(image, kind, 16), np.dstack([RAMP // 256] * 3))


def test_a_deep_tiff_may_count_from_white():
    found = stored(Image.fromarray(RAMP), "TIFF", tiffinfo={262: 0})
    np.testing.assert_array_equal(found[..., 0], 65_535 - RAMP)
    found = stored(Image.fromarray(RAMP), "TIFF", 16, tiffinfo={262: 0})
    np.testing.assert_array_equal(found[..., 0], 255 - RAMP // 256)


@pytest.mark.parametrize("dtype", ["i4", "f4"])
def test_pixels_without_a_range_are_refused(dtype):
    with pytest.raises(ValueError, match="white is not defined"):
        stored(Image.fromarray(RAMP.astype(dtype)), "TIFF")


def make_gray_press():
    """An ICC profile by which paper is white, all inks black, and fewer a gray of L* = 50."""
    corners = bytes([255, 128, 128] + [128, 128, 128] * 14 + [0, 128, 128])
    identity = struct.pack(">9i", *(65536 * np.eye(3, dtype=int).ravel()))
    curve = bytes(range(256))
    table = b"mft1" + bytes([0, 0, 0, 0, 4, 3, 2, 0]) + identity + curve * 4 + corners + curve * 3
    header = struct.pack(">I4xI", 144 + len(table), 0x02100000) + b"prtrCMYKLab "
    header = (header + bytes(12) + b"acsp").ljust(128, b"\0")
    return header + struct.pack(">I4sII", 1, b"A2B0", 144, len(table)) + table


@pytest.mark.parametrize("kind", ["JPEG", "TIFF"])
@pytest.mark.parametrize(
    ("profile", "color"),
    [(None, (0, 255, 255)), (b"damaged", (0, 255, 255)), (make_gray_press(), (119, 119, 119))],
    ids=["none", "damaged", "gray"],
)
def test_inks_follow_their_profile(kind, profile, color):
    found = stored(Image.new("CMYK", (8, 8), (255, 0, 0, 0)), kind, icc_profile=profile)
    np.testing.assert_allclose(found[0, 0], color, atol=2)  # the rounding of 8-bit tables


@pytest.mark.parametrize(
    ("image", "options", "gray"),
    [
        (Image.new("RGBA", (2, 2), (9, 9, 9, 0)), {}, 255),
        (Image.new("RGBA", (2, 2), (0, 0, 0, 51)), {}, 204),
        (Image.new("LA", (2, 2), (9, 255)), {}, 9),
        (Image.new("P", (2, 2)), {"transparency": 0}, 255),
        (Image.new("RGB", (2, 2)), {"transparency": (0, 0, 0)}, 255),
        (Image.new("I;16", (2, 2), 300), {"transparency": 300}, 255),
        (Image.new("I;16", (2, 2), 300), {"transparency": 1}, 1),
    ],
)
def test_what_is_transparent_lies_on_white(image, options, gray):
    np.testing.assert_array_equal(stored(image, "PNG", 16, **options), np.full((2, 2, 3), gray))
    if image.mode == "I;16":
        np.testing.assert_array_equal(stored(image, "PNG", **options), 300 if gray == 1 else 65_535)


def test_other_sources_and_bad_ones(tmp_path):
    assert images.read(np.zeros((3, 5, 1), np.uint8)).size == (5, 3)
    (tmp_path / "text.jpg").write_text("no image")
    with pytest.raises(ValueError, match=r"text.jpg: not a readable image \(unknown format\); sa"):
        images.read(tmp_path / "text.jpg")
    with pytest.raises(ValueError, match=r"channels\], got \(3, 8, 8\)"):
        images.read(np.zeros((3, 8, 8), np.uint8))
    with pytest.raises(TypeError, match="got float64 array"):
        images.read(np.zeros((8, 8, 3)))
