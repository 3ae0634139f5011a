"""The network sees all of an image, or the square in its middle."""

import numpy as np
import pytest

from gossamer.vision import framing, loader
from gossamer.vision.config import Changes, DataConfig, NetworkConfig, VisionConfig
from gossamer.vision.data import ImageData, Images, Scale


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


def test_a_training_from_scratch_sees_both_ends_of_whole_images():
    strip = np.zeros((32, 96, 1), "u1")
    strip[:, :12] = strip[:, -12:] = 255
    images = Images(lambda _: strip, np.zeros(8, "i4"))
    data = ImageData("strips", images, images, ("a",), Scale((0.0,), (1.0,)))
    options = {"batch_size": 8, "size": 16, "changes": Changes(padding=0), "num_threads": 0}
    batch = next(loader.batches(data, whole_images=True, **options))
    np.testing.assert_allclose(batch["images"][:, :, [0, -1]], 1, rtol=1e-6)
