"""16-bit files keep their values until the scale of the training images standardizes them."""

import dataclasses

import jax
import numpy as np
import pytest
from PIL import Image

from gossamer import vision
from gossamer.cli import train_vision
from gossamer.cli.main import main
from gossamer.vision import classifier, experiment, holdout
from gossamer.vision.image_files.image_rules import ImageRules
from gossamer.vision.scales import IMAGENET_SCALE

from .. import logs

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def prepared(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))


def write(folder, gain=1, offset=0, dtype="u2"):
    """Writes dim images, with or without a spot; returns the pixels of the training images."""
    generator, written = np.random.default_rng(0), []
    for split in "train", "test":
        for label in "plain", "spot":
            (path := folder / split / label).mkdir(parents=True)
            for number in range(8):
                pixels = generator.integers(280, 330, (32, 32))
                pixels[8:24, 8:24] += 170 * (label == "spot")
                written.append((gain * pixels + offset).astype(dtype))
                Image.fromarray(written[-1]).save(path / f"{number}.png")
    return np.stack(written[:16])


def read_all(images):
    return np.stack([images.read(index)[..., 0] for index in range(len(images))])


def add_hot_pixel(file):
    with Image.open(file) as image:
        pixels = np.array(image)
    pixels[3, 5] = 65_535
    Image.fromarray(pixels).save(file)


def first_batch(data, **options):
    return next(vision.evaluation_batches(data, "train", batch_size=16, **options))["images"]


@pytest.mark.parametrize(("gain", "bits"), [(1, 10), (4, 12), (128, 16)])
def test_a_folder_keeps_its_values(tmp_path, gain, bits):
    pixels, name = write(tmp_path / "a", gain), str(tmp_path / "a")
    expected = (pixels - pixels.mean()) / pixels.std()
    for _ in range(2):  # the second time by the stored measurement
        data = vision.open_data(name)
        np.testing.assert_array_equal(read_all(data.train), pixels, strict=True)
        # Clipping to percentiles changes the deviation by less than a thousandth.
        np.testing.assert_allclose(first_batch(data)[..., 0], expected, atol=5e-3)

    for earlier, used_bits in [({"rules": ImageRules.V0_8}, 16), ({"pixel_bits": bits}, bits)]:
        data = vision.open_data(name, **earlier)
        np.testing.assert_array_equal(read_all(data.train), pixels >> (used_bits - 8))
        assert data.scale == IMAGENET_SCALE
    with pytest.raises(ValueError, match=r"`pixel_bits` must be in \[8, 16\]"):
        vision.open_data(name, pixel_bits=4)
    with pytest.raises(ValueError, match=r"16-bit files.*config.data.pixel_bits"):
        vision.open_data(name, rules=ImageRules.V0_12)


@pytest.mark.parametrize("files", ["test/spot/7.png", "train/spot/7.png", "*/*/*.png"])
def test_hot_pixels_change_no_other_pixel(tmp_path, files):
    for name in "clean", "hot":
        write(tmp_path / name)
    for file in (tmp_path / "hot").glob(files):
        add_hot_pixel(file)
    clean, hot = (vision.open_data(str(tmp_path / name)) for name in ("clean", "hot"))
    is_other = np.arange(32 * 32).reshape(32, 32) != 3 * 32 + 5
    np.testing.assert_array_equal(*(read_all(x.train)[:, is_other] for x in (clean, hot)))
    # A thousandth of the pixels, clipped to 3 deviations, move such a value by 0.017.
    np.testing.assert_allclose(*(first_batch(x)[:, is_other] for x in (clean, hot)), atol=0.02)
    assert first_batch(hot).max() < 50


def test_another_folder_gives_the_same_inputs_by_the_first_one_s_scale(tmp_path):
    for name in "monday", "tuesday":
        write(tmp_path / name)
    Image.fromarray(np.full((32, 32), 3_000, "u2")).save(tmp_path / "monday/train/spot/8.png")
    monday, tuesday = (vision.open_data(str(tmp_path / name)) for name in ("monday", "tuesday"))
    np.testing.assert_array_equal(read_all(monday.test), read_all(tuesday.test))
    tuesday = dataclasses.replace(tuesday, scale=monday.scale)
    np.testing.assert_array_equal(first_batch(monday), first_batch(tuesday))


@pytest.mark.parametrize("options", [{"size": 40}, {"size": 16}, {"size": 16, "crop": True}])
def test_a_sensor_s_offset_changes_no_batch(tmp_path, options):
    def load(offset):
        write(tmp_path / str(offset), offset=offset)
        data = vision.open_data(str(tmp_path / str(offset)))
        stream = vision.batches(data, batch_size=8, flip=True, num_readers=0, **options)
        return next(stream)["images"], first_batch(data, **options)

    for plain, raised in zip(load(0), load(30_000), strict=True):
        assert 0.5 < plain.std() < 2
        np.testing.assert_allclose(raised, plain, atol=1e-4)  # float32 at 500 deviations


@pytest.mark.parametrize(("gain", "dtype", "other"), [(0.5, "u1", "u2"), (128, "u2", "u1")])
def test_one_file_of_another_depth_counts_by_its_full_range(tmp_path, gain, dtype, other):
    write(tmp_path / "a", gain, dtype=dtype)
    for file, depth in ("train/plain/0.png", other), ("train/plain/1.png", dtype):
        gray = np.full((32, 32), 150 * (np.iinfo(depth).max // 255), depth)
        Image.fromarray(gray).save(tmp_path / "a" / file)
    with logs.record() as messages:
        data = vision.open_data(str(tmp_path / "a"))
    assert ["one depth" in message for message in messages] == [True]
    assert data.scale.is_measured == (dtype == "u2")
    np.testing.assert_allclose(*first_batch(data)[:2], atol=1e-5)  # two roundings of 150 / 255
    stream = vision.batches(data, batch_size=16, size=16, crop=True, num_readers=0)
    assert np.abs(next(stream)["images"]).max() < 5


def test_a_dim_copy_is_found(tmp_path):
    blocks = np.random.default_rng(0).integers(200, size=(2, 8, 8)).repeat(12, 1).repeat(12, 2)
    files = [tmp_path / f"{name}.png" for name in ("trained", "copy", "other")]
    for file, pixels in zip(files, [blocks[0], blocks[0] + 1, blocks[1]], strict=True):
        Image.fromarray(pixels.astype("u2")).save(file)
    for file in files:
        add_hot_pixel(file)
    _, crossing, _ = holdout.inspect({"a": files[:1]}, {"a": files[1:]})
    assert crossing == {files[1]}


@pytest.mark.release
def test_a_model_standardizes_other_folders_as_it_did_its_own(tmp_path, monkeypatch):
    monkeypatch.setattr(train_vision, "offer_devices", lambda config: None)  # tests have theirs
    write(tmp_path / "own")
    add_hot_pixel(tmp_path / "own/train/plain/0.png")
    darker = write(tmp_path / "darker", offset=-20)
    command = f"train vision --data {tmp_path}/own --model resnet6 --width 0.125 --learners 1 "
    command += (
        f"--data.batch-size 8 --statistics-images 16 --optimizer.steps 20 --run {tmp_path}/run"
    )
    assert main(command.split()) == 0
    model = vision.load(tmp_path / "run")
    assert model.scale == vision.open_data(str(tmp_path / "own")).scale
    assert experiment.score_model(tmp_path / "run").accuracy == 1

    mean, std = (65_535 * x[0] for x in (model.scale.mean, model.scale.std))
    inputs = np.float32((darker - mean) / std)[..., None].repeat(3, -1)
    expected = jax.nn.softmax(jax.jit(model.network.apply)(model.variables, inputs)).max(1)
    for images in list(darker), tmp_path / "darker/train":
        found = [x.probability for x in vision.classify(model, images)]
        np.testing.assert_allclose(found, expected, rtol=1e-5)  # inputs rounded otherwise
    by_folder = experiment.score_model(tmp_path / "run", tmp_path / "darker")
    assert classifier.evaluate(model, vision.open_data(str(tmp_path / "darker"))) == by_folder
    with logs.logs(r"brighter or darker.*the same sensor"):
        vision.classify(model, [np.uint8(darker[0] >> 1)])
