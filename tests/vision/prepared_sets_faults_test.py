"""A prepared set gives the data that tensorflow-datasets gives, or a one-line error."""

import contextlib
import io
import os
import socket

import numpy as np
import pytest
import tensorflow_datasets as tfds
from array_record.python.array_record_module import ArrayRecordWriter
from PIL import ExifTags, Image
from tensorboardX.record_writer import masked_crc32c
from tensorflow_datasets.core.utils import gcs_utils

from gossamer import vision
from gossamer.core.files import tf_example
from gossamer.core.files.tf_record import TFRecords
from gossamer.vision.config import DataConfig
from gossamer.vision.data import open_configured, open_data
from gossamer.vision.image_files.image_rules import ImageRules
from gossamer.vision.stored_sets import split_as_run

pytestmark = pytest.mark.slow
RGBA = np.random.default_rng(0).integers(0, 256, (4, 6, 4), np.uint8)
RGB = RGBA[..., :3]
RUN_OF_0_7 = DataConfig(name="things", image_rules=ImageRules.V0_7)


def encode(pixels, form="PNG", **options):
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, form, **options)
    return file.getvalue()


def examples(labels, image=None):
    return [tf_example.serialize({"image": image or encode(RGB), "label": x}) for x in labels]


def frame(message):
    """A TFRecord with checksums from an independent implementation."""
    parts = len(message).to_bytes(8, "little"), message
    return b"".join(part + masked_crc32c(part).to_bytes(4, "little") for part in parts)


def flip_bit(file, position):
    content = bytearray(file.read_bytes())
    content[position] ^= 1
    file.write_bytes(content)


@contextlib.contextmanager
def refused(reason):
    with pytest.raises(ValueError, match=f"things.*{reason}") as caught:
        yield
    assert "\n" not in str(caught.value)


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    """Writes the set "things" from the messages of its splits; returns the first split's file."""
    monkeypatch.setattr(gcs_utils, "_is_gcs_disabled", True)
    monkeypatch.delattr(socket, "getaddrinfo")
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    folder = tmp_path / "things/1.0.0"
    folder.mkdir(parents=True)

    def write(form="tfrecord", channels=3, dtype=np.uint8, **splits):
        files = [folder / f"things-{split}.{form}-00000-of-00001" for split in splits]
        for file, messages in zip(files, splits.values(), strict=True):
            if form == "tfrecord":
                file.write_bytes(b"".join(map(frame, messages)))
                continue
            with contextlib.closing(ArrayRecordWriter(str(file), "group_size:1")) as writer:
                for message in messages:
                    writer.write(message)
        image = tfds.features.Image(shape=(None, None, channels), dtype=dtype)
        features = {"image": image, "label": tfds.features.ClassLabel(num_classes=2)}
        identity = tfds.core.DatasetIdentity("things", tfds.core.Version("1.0.0"), str(folder), "")
        info = tfds.core.DatasetInfo(
            builder=identity, features=tfds.features.FeaturesDict(features)
        )
        info.set_file_format(form)
        infos = [tfds.core.SplitInfo(name, [len(rows)], 1) for name, rows in splits.items()]
        info.set_splits(tfds.core.SplitDict(infos))
        info.write_to_directory(folder)
        return files[0]

    return write


def test_damage_to_any_byte_of_a_tfrecord_is_detected(tmp_path):
    file, content = tmp_path / "shard", frame(b"first") + frame(b"")
    file.write_bytes(content)
    assert list(TFRecords([file])) == [b"first", b""]
    for position in range(len(content)):
        file.write_bytes(content)
        flip_bit(file, position)
        with pytest.raises(ValueError, match=r"checksum|ends inside"):
            list(TFRecords([file]))
    file.write_bytes(bytes(32))
    with pytest.raises(ValueError, match="checksum"):
        list(TFRecords([file]))


@pytest.mark.parametrize(("form", "position"), [("tfrecord", -5), ("array_record", 180)])
def test_a_flipped_bit_is_refused_with_and_without_cached_labels(prepare, form, position):
    file = prepare(form, train=examples([0]), test=examples([0]))
    open_data("things")
    flip_bit(file, position)
    os.utime(file, (0, 0))
    with refused("cannot be read"):
        open_data("things").train.read(0)
    file.with_name("labels-train.json").unlink()
    with refused("cannot be read"):
        open_data("things")


def test_stale_cached_labels_are_not_used(prepare):
    cache = prepare(train=examples([0]), test=examples([0])).with_name("labels-train.json")
    cache.write_text("[1]")
    with refused("delete this cache"):
        open_data("things").train.read(0)
    os.utime(cache, (0, 0))
    assert open_data("things").train.labels.tolist() == [0]


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([b"\xff\xff"], "cannot be read"),
        ([tf_example.serialize({"label": 0})], "no image"),
        (examples(["1"]), "no label"),
        (examples([2]), "the label 2"),
        (examples([0], b"text"), "not a readable image"),
        ([], "is empty"),
    ],
)
def test_invalid_records_are_refused(prepare, messages, reason):
    prepare(train=messages, test=examples([0]))
    with refused(reason):
        open_data("things").train.read(0)


@pytest.mark.parametrize("name", ["features.json", "dataset_info.json"])
def test_damaged_metadata_is_refused(prepare, name):
    prepare(train=examples([0])).with_name(name).write_text("{")
    with refused("cannot be read"):
        open_data("things")


@pytest.mark.parametrize(
    ("pixels", "channels", "dtype", "reason"),
    [
        (RGBA, 1, np.float32, "float32"),  # A float is stored as four channels.
        (RGBA, 4, np.uint8, "2 or 4 channels"),
        (RGBA, None, np.uint8, "2 or 4 channels"),
        (RGBA[..., :2], 2, np.uint8, "2 or 4 channels"),
    ],
)
def test_pixels_that_do_not_fit_8_bit_rgb_are_refused(prepare, pixels, channels, dtype, reason):
    prepare(channels=channels, dtype=dtype, train=examples([0, 1], encode(pixels)))
    with refused(reason):
        open_data("things")
    if dtype != np.float32:
        assert open_configured(RUN_OF_0_7).train.read(0).shape[:2] == (4, 6)


def test_12_bit_images_keep_their_depth_and_earlier_runs_their_upper_byte(prepare):
    dark, bright = (encode(np.full((4, 6), value, np.uint16)) for value in (1_000, 3_000))
    splits = {"train": examples([0], dark) + examples([1], bright), "test": examples([0], dark)}
    prepare(channels=1, dtype=np.uint16, **splits)
    data = open_data("things")
    np.testing.assert_array_equal(data.test.read(0), np.full((4, 6, 1), 1_000, "u2"), strict=True)
    assert (*data.scale.mean, *data.scale.std) == pytest.approx((2_000 / 65_535, 1_000 / 65_535))
    earlier = open_configured(DataConfig("things", image_rules=ImageRules.V0_12, pixel_bits=16))
    assert earlier.test.read(0).max() == 1_000 >> 8
    assert not earlier.scale.is_measured
    assert open_data("things", pixel_bits=12).test.read(0).max() == 1_000 >> 4


@pytest.mark.parametrize(
    ("pixels", "channels", "expected"),
    [
        (RGBA, 3, RGB),
        (np.dstack([RGB, np.full((4, 6), 255, np.uint8)]), 4, RGB),
        (RGB[..., 0].astype(np.uint16) * 257, 1, RGB[..., :1].astype(np.uint16) * 257),
    ],
)
def test_other_pixels_are_read_as_stored(prepare, pixels, channels, expected):
    prepare(channels=channels, dtype=pixels.dtype.type, train=examples([0, 1], encode(pixels)))
    np.testing.assert_array_equal(open_data("things").train.read(0), expected)


def test_exif_orientation_applies_only_to_earlier_runs(prepare):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 3
    image = encode(RGB, "JPEG", exif=exif)
    prepare(train=examples([0, 1], image))
    expected = tfds.features.Image().decode_example_np(image)
    np.testing.assert_array_equal(open_data("things").train.read(0), expected)
    np.testing.assert_array_equal(open_configured(RUN_OF_0_7).train.read(0), expected[::-1, ::-1])


@pytest.mark.parametrize(
    ("train", "test"), [("train", "eval"), ("TRAIN", "Test"), ("Training", "Validation")]
)
def test_split_names_match_in_any_letter_case(prepare, train, test):
    prepare(**{train: examples([0] * 5), test: examples([1, 1]), "dev": []})
    data = open_data("things")
    assert (data.train.labels.tolist(), data.test.labels.tolist()) == ([0] * 5, [1, 1])


def test_earlier_runs_keep_their_split(prepare):
    prepare(train=examples([0] * 5), eval=examples([1, 1]))
    for data in open_configured(RUN_OF_0_7), split_as_run(open_data("things"), RUN_OF_0_7):
        assert (len(data.train), data.test.labels.tolist()) == (4, [0])
        assert split_as_run(data, DataConfig(name="things")).test.labels.tolist() == [1, 1]


def test_new_split_names_do_not_displace_the_earlier_ones(prepare):
    prepare(train=examples([0]), Test=examples([0, 0]), dev=examples([1]))
    data = open_data("things")
    assert data.test.labels.tolist() == [1]
    assert split_as_run(data, RUN_OF_0_7) is data


def test_a_damaged_photograph_is_named_when_it_is_cropped(prepare, monkeypatch):
    monkeypatch.setattr("gossamer.vision.records.KEPT_BYTES", 0)
    whole = encode(np.tile(RGB, (16, 16, 1)), "JPEG")
    prepare(train=examples([0, 1], whole[:700]), test=examples([0, 1], whole))
    stream = vision.batches(open_data("things"), batch_size=2, size=16, crop=True, num_readers=0)
    with refused("not a readable image"):
        next(stream)
