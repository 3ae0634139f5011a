"""The network sees all of an image, or the square in its middle."""

import numpy as np
import pytest

from gossamer.vision import framing, loader
from gossamer.vision.config import Changes, DataConfig, NetworkConfig, VisionConfig
from gossamer.vision.image_data import ImageData, Images
from gossamer.vision.scales import Scale


@pytest.mark.parametrize("pretrained", [None, "timm/resnet18.a1_in1k"])
@pytest.mark.parametrize("is_whole", [False, True])
@pytest.mark.parametrize(("width", "height"), [(240, 80), (120, 160), (200, 200), (40, 60)])
def test_the_share_of_an_image_that_is_seen(width, height, is_whole, pretrained):
    square = min(width, height) ** 2 / (width * height)
    if is_whole or (not pretrained and max(width, height) <= 64):
        expected = 1.0
    else:  # From scratch, the center crop is ImageNet's: 224 of 256 pixels.
        expected = square if pretrained else square * (224 / 256) ** 2
    data = DataConfig(size=64, whole_images=is_whole)
    config = VisionConfig(data, NetworkConfig(pretrained=pretrained))
    # Red and green tell where a pixel comes from, and blue that it is not of the frame.
    columns, rows = np.meshgrid(np.arange(width), np.arange(height))
    image = np.stack([columns, rows, np.full_like(rows, 255)], axis=-1).astype("u1")
    seen = framing.frame(image, config)
    assert seen.shape == (64, 64, 3)
    extents = np.ptp(seen[seen[..., 2] > 0][:, :2], axis=0) + 1.0
    # The outermost of 64 pixels are means, so that each extent comes out short by up to a pixel.
    assert extents.prod() / (width * height) == pytest.approx(expected, abs=2 / 64)


def embed(pixels):
    """Stands in for a network: the brightness of 4 x 4 blocks."""
    return pixels.reshape(-1, 4, 4, 4, 4, 3).mean((2, 4, 5)).reshape(-1, 16)


@pytest.mark.slow
@pytest.mark.parametrize(("mark", "expected"), [("center", True), ("edge", False)])
def test_crops_are_chosen_only_where_they_are_better(mark, expected):
    labels = np.arange(200) % 2
    # The noise is in stripes, so that a wide block has as much of it as a narrow one.
    pixels = np.random.default_rng(0).integers(40, 140, (200, 4, 4, 1)).repeat(4, 1).repeat(16, 2)
    columns = slice(28, 32) if mark == "center" else slice(0, 12)
    pixels[labels == 1, :, columns] += 100
    images = Images(pixels.astype("u1").__getitem__, labels)
    assert framing.prefers_crops(images, 16, embed) is expected


def test_square_images_do_not_pass_the_network():
    images = Images(lambda _: np.zeros((20, 20, 3), "u1"), np.arange(4) % 2)
    assert not framing.prefers_crops(images, 16, lambda _: pytest.fail("it was called"))


def test_a_training_from_scratch_sees_both_ends_of_whole_images():
    strip = np.zeros((32, 96, 1), "u1")
    strip[:, :12] = strip[:, -12:] = 255
    images = Images(lambda _: strip, np.zeros(8, "i4"))
    data = ImageData("strips", images, images, ("a",), Scale((0.0,), (1.0,)))
    options = {"batch_size": 8, "size": 16, "changes": Changes(padding=0), "num_threads": 0}
    batch = next(loader.batches(data, whole_images=True, **options))
    np.testing.assert_allclose(batch["images"][:, :, [0, -1]], 1, rtol=1e-6)
