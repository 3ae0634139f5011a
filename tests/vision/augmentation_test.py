"""Shifts, centers and mixtures against what they are said to be."""

import numpy as np
import pytest

from gossamer.vision import augmentation


@pytest.fixture
def generator():
    return np.random.default_rng(0)


def image(height, width, channels=3):
    return (
        np.arange(1, height * width * channels + 1).reshape(height, width, channels).astype("uint8")
    )


@pytest.mark.parametrize("offset", [(0, 0), (2, -1), (-5, 3), (7, 0), (1, -12)])
def test_a_shift_is_a_crop_after_padding(offset):
    x = image(6, 6)
    padded = np.pad(x, ((12, 12), (12, 12), (0, 0)))
    expected = padded[12 - offset[0] :, 12 - offset[1] :][:6, :6]
    np.testing.assert_array_equal(augmentation.shift(x, 6, offset), expected)


def test_without_an_offset_a_small_image_is_in_the_middle():
    x = image(4, 5, 1)
    expected = np.pad(x, ((2, 2), (1, 2), (0, 0)))
    np.testing.assert_array_equal(augmentation.shift(x, 8), expected)


@pytest.mark.parametrize("channels", [1, 3])
def test_the_middle_of_a_large_image(channels):
    x = np.zeros((50, 100, channels), np.uint8)
    x[:, 25:75] = 200
    middle = augmentation.center(x, 28)
    assert middle.shape == (28, 28, channels)
    assert (middle == 200).all()


def test_mixup_keeps_probabilities_and_means(generator):
    images = generator.normal(size=(8, 2, 2, 1)).astype(np.float32)
    targets = np.eye(8, dtype=np.float32)
    mixed, blended = augmentation.mixup(images, targets, 0.2, generator)
    assert mixed.dtype == blended.dtype == np.float32
    np.testing.assert_allclose(blended.sum(1), 1, rtol=1e-6)
    # The targets tell which images were blended, and how.
    np.testing.assert_allclose(mixed, np.tensordot(blended, images, 1), rtol=0, atol=1e-6)
