"""A folder of 16-bit files is scaled by the bits that it uses, alike in training and prediction."""

import numpy as np
import pytest
from PIL import Image

from gossamer import vision
from gossamer.cli import train_vision
from gossamer.cli.main import main
from gossamer.core.files.image_rules import ImageRules
from gossamer.vision import classifier, experiment, holdout

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def prepared(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))


def write(folder, gain=1, splits=("train", "test")):
    """Writes dim images, with or without a spot; returns the pixels of the training images."""
    generator, written = np.random.default_rng(0), []
    for split in splits:
        for label in "plain", "spot":
            (path := folder / split / label).mkdir(parents=True)
            for number in range(8):
                pixels = generator.integers(280, 330, (32, 32))
                pixels[8:24, 8:24] += 170 * (label == "spot")
                written.append((gain * pixels).astype("u2"))
                Image.fromarray(written[-1]).save(path / f"{number}.png")
    return np.stack(written[:16])


def read_all(images):
    return np.stack([images.read(index)[..., 0] for index in range(len(images))])


@pytest.mark.parametrize(("gain", "bits"), [(1, 10), (4, 12), (128, 16)])
def test_a_folder_keeps_its_gray_levels(tmp_path, gain, bits):
    pixels, name = write(tmp_path / "a", gain), str(tmp_path / "a")
    for _ in range(2):  # the second time by the stored measurement
        np.testing.assert_array_equal(read_all(vision.open_data(name).train), pixels >> (bits - 8))
    for earlier in {"rules": ImageRules.V0_8}, {"pixel_bits": 16}:
        np.testing.assert_array_equal(
            read_all(vision.open_data(name, **earlier).train), pixels >> 8
        )
    with pytest.raises(ValueError, match=r"`pixel_bits` must be in \[8, 16\]"):
        vision.open_data(name, pixel_bits=4)


def test_a_dim_copy_is_found(tmp_path):
    blocks = np.random.default_rng(0).integers(200, size=(2, 8, 8)).repeat(12, 1).repeat(12, 2)
    files = [tmp_path / f"{name}.png" for name in ("trained", "copy", "other")]
    for file, pixels in zip(files, [blocks[0], blocks[0] + 1, blocks[1]], strict=True):
        Image.fromarray(pixels.astype("u2")).save(file)
    _, crossing, _ = holdout.inspect({"a": files[:1]}, {"a": files[1:]})
    assert crossing == {files[1]}


@pytest.mark.release
def test_a_model_scales_darker_images_as_it_did_its_own(tmp_path, monkeypatch):
    monkeypatch.setattr(train_vision, "offer_devices", lambda config: None)  # tests have theirs
    write(tmp_path / "own", gain=4)
    darker = write(tmp_path / "darker") >> 4  # of 10 bits, as a model of 12 must see them
    command = f"train vision --data {tmp_path}/own --model resnet6 --width 0.125 --learners 1 "
    command += (
        f"--data.batch-size 8 --statistics-images 16 --optimizer.steps 20 --run {tmp_path}/run"
    )
    assert main(command.split()) == 0
    model = vision.load(tmp_path / "run")
    assert model.config.data.pixel_bits == 12
    assert experiment.score_model(tmp_path / "run").accuracy == 1

    expected = [x.probability for x in vision.classify(model, list(darker.astype("u1")))]
    found = [x.probability for x in vision.classify(model, tmp_path / "darker/train")]
    assert found == expected
    by_folder = experiment.score_model(tmp_path / "run", tmp_path / "darker")
    assert classifier.evaluate(model, vision.open_data(str(tmp_path / "darker"))) == by_folder
