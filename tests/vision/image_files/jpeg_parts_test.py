"""The top of a JPEG file has the pixels of the whole file; unusual files are left to Pillow."""

import io

import numpy as np
import pytest
from PIL import ExifTags, Image

from gossamer.vision.image_files.jpeg_parts import REDUCTIONS, Jpeg


def encode(mode="RGB", format="JPEG", **options):
    pixels = np.random.default_rng(0).integers(256, size=(117, 51, 3), dtype=np.uint8)
    file = io.BytesIO()
    Image.fromarray(pixels).convert(mode).save(file, format, **options)
    return file.getvalue()


def make_exif(orientation):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    return exif


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"subsampling": 0},
        {"keep_rgb": True},
        {"progressive": True},
        {"restart_marker_rows": 1},
        {"progressive": True, "restart_marker_blocks": 2},
        {"exif": make_exif(1)},
        {"comment": encode()},  # Its frame header is not the file's, as that of a thumbnail.
    ],
)
def test_the_top_has_the_pixels_of_the_whole_file(options):
    content = encode(**options)
    jpeg = Jpeg.open(content)
    assert jpeg.size == (51, 117)
    for reduction in REDUCTIONS:
        whole = Image.open(io.BytesIO(content))
        whole.draft(None, (51 // reduction, 117 // reduction))
        for rows in (8, 32, 40, 117):
            top, kept = jpeg.decode_top(rows, reduction), -(-rows // reduction)
            assert top.height < whole.height or rows == 117
            np.testing.assert_array_equal(np.asarray(top)[:kept], np.asarray(whole)[:kept])


@pytest.mark.parametrize(
    "content",
    [
        encode("L"),
        encode("CMYK"),
        encode(format="PNG"),
        encode(exif=make_exif(6)),
        encode(xmp=b'<x tiff:Orientation="3"/>'),
        encode()[:165],
        b"",
    ],
    ids=["gray", "inks", "png", "turned", "turned by XMP", "cut in the headers", "empty"],
)
def test_other_files_are_left_to_pillow(content):
    assert Jpeg.open(content) is None


def test_pillows_limit_of_pixels_holds(monkeypatch):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 1000)
    assert Jpeg.open(encode()) is None


def test_a_truncated_file_is_not_filled_up():
    content = encode()
    with pytest.raises(ValueError, match="not enough image data"):
        Jpeg.open(content[: len(content) // 2]).decode_top(100)
