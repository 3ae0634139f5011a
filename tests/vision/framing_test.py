"""What is said to be cut off is what the network does not see."""

import numpy as np
import pytest
from PIL import Image

from gossamer.vision import framing, loader
from gossamer.vision.config import Changes, DataConfig, NetworkConfig, VisionConfig
from gossamer.vision.data import ImageData, Images, Scale


@pytest.mark.parametrize("pretrained", [None, "timm/resnet18.a1_in1k"])
@pytest.mark.parametrize("is_whole", [False, True])
@pytest.mark.parametrize(("width", "height"), [(240, 80), (120, 160), (200, 200), (40, 60)])
def test_the_cut_is_the_area_that_is_not_seen(width, height, is_whole, pretrained):
    data = DataConfig(size=64, whole_images=is_whole)
    config = VisionConfig(data, NetworkConfig(pretrained=pretrained))
    # Red and green tell where a pixel comes from, and blue that it is not of the frame.
    columns, rows = np.meshgrid(np.arange(width), np.arange(height))
    image = np.stack([columns, rows, np.full_like(rows, 255)], axis=-1).astype("u1")
    seen = framing.frame(image, config)
    assert seen.shape == (64, 64, 3)
    extents = np.ptp(seen[seen[..., 2] > 0][:, :2], axis=0) + 1.0
    # The outermost of 64 pixels are means, so that each extent comes out short by up to a pixel.
    unseen = pytest.approx(1 - extents.prod() / (width * height), abs=2 / 64)
    assert framing.measure_cut(width, height, config) == unseen


def test_a_training_from_scratch_sees_both_ends_of_whole_images():
    strip = np.zeros((32, 96, 1), "u1")
    strip[:, :12] = strip[:, -12:] = 255
    images = Images(lambda _: strip, np.zeros(8, "i4"))
    data = ImageData("strips", images, images, ("a",), Scale((0.0,), (1.0,)))
    options = {"batch_size": 8, "size": 16, "changes": Changes(padding=0), "num_threads": 0}
    batch = next(loader.batches(data, whole_images=True, **options))
    np.testing.assert_allclose(batch["images"][:, :, [0, -1]], 1, rtol=1e-6)


def test_the_advice_to_use_whole_images_mentions_their_size(tmp_path):
    Image.new("L", (300, 100)).save(tmp_path / "strip.png")
    advice = framing.describe_cut(
        [tmp_path / "strip.png"], VisionConfig(DataConfig(size=64, whole_images=False))
    )
    assert "`--data.whole-images`" in advice
    assert "raise `--data.size` above 64" in advice
