"""Random crops have their areas, and the pixels that Pillow gives for the whole file."""

import io

import numpy as np
import pytest
from PIL import Image
from sklearn.datasets import load_sample_image

from gossamer.vision import cropping
from gossamer.vision.image_files.jpeg_parts import Jpeg


@pytest.fixture(params=["as installed", "Pillow"])
def resizer(request, monkeypatch):
    if request.param == "Pillow":
        monkeypatch.setattr(cropping, "simd", None)


@pytest.fixture(scope="module")
def photograph():
    """A JPEG file of 637 by 427 pixels, which no reduction divides."""
    file = io.BytesIO()
    Image.fromarray(load_sample_image("china.jpg")[:, :637]).save(file, "JPEG", quality=90)
    return file.getvalue()


def test_boxes_have_the_areas_and_ratios_and_lie_everywhere():
    draws = np.random.default_rng(0).random((2000, cropping.NUM_DRAWS))
    left, top, right, bottom = np.transpose([cropping.choose_box(300, 400, x) for x in draws])
    assert (left.min(), top.min(), right.max(), bottom.max()) == (0, 0, 400, 300)
    areas, ratios = (right - left) * (bottom - top) / 120_000, (right - left) / (bottom - top)
    # Sides of at least 85 pixels are rounded.
    np.testing.assert_allclose(
        [areas.min(), ratios.min(), ratios.max()], [0.08, 3 / 4, 4 / 3], 0.02
    )
    assert areas.max() > 0.9
    assert abs((left + right).mean() / 2 - 200) < 4  # four standard deviations of the mean


def test_very_long_images_give_their_middle():
    assert cropping.choose_box(4, 200, [0.9] * cropping.NUM_DRAWS) == (98, 0, 102, 4)


@pytest.mark.usefixtures("resizer")
@pytest.mark.parametrize("box", [(30, 20, 330, 300), (600, 390, 637, 427), (0, 0, 637, 427)])
def test_every_form_of_an_image_gives_pillows_crop(photograph, box):
    whole = Image.open(io.BytesIO(photograph))
    for image in (Jpeg.open(photograph), whole, np.asarray(whole), np.asarray(whole)[..., :1]):
        found = cropping.crop(image, box, 224)
        expected = np.asarray(whole.resize((224, 224), Image.Resampling.BILINEAR, box), int)
        assert np.abs(found - expected[..., : found.shape[-1]]).max() <= 1


@pytest.mark.usefixtures("resizer")
@pytest.mark.parametrize(("size", "reduction"), [(96, 2), (48, 4), (24, 8)])
def test_a_reduced_decoding_is_close_to_the_whole_one(photograph, size, reduction, monkeypatch):
    reductions, decode = [], Jpeg.decode_top
    monkeypatch.setattr(Jpeg, "decode_top", lambda *x: reductions.append(x[2]) or decode(*x))
    box = 231, 33, 637, 427
    whole = Image.open(io.BytesIO(photograph)).resize((size, size), Image.Resampling.BILINEAR, box)
    errors = cropping.crop(Jpeg.open(photograph), box, size) - np.asarray(whole, int)
    assert reductions == [reduction]
    assert np.abs(errors).mean() < 1  # a level of 255
    assert abs(errors.mean()) < 0.2
