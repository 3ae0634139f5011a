"""Sets that are prepared here, with the descriptions that tensorflow-datasets writes."""

import io
import pickle
import socket
from pathlib import Path

import numpy as np
import pytest
import tensorflow_datasets as tfds
from array_record.python.array_record_module import ArrayRecordWriter
from PIL import Image

from gossamer.vision import data, stored_sets
from gossamer.vision.config import DataConfig

pytestmark = pytest.mark.slow
LABELS = [0, 1] * 10


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    """Writes splits with these labels, in two shards; image i has the gray value i."""
    monkeypatch.setattr(tfds.core.utils.gcs_utils, "_is_gcs_disabled", True)
    monkeypatch.delattr(socket, "getaddrinfo")
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))

    def write(name, form, **splits):
        builder = tfds.builder(name, data_dir=tmp_path, file_format=form)
        features, folder = builder.info.features, Path(builder.data_dir)
        folder.mkdir(parents=True)

        def serialize(gray, label):
            file, shape = io.BytesIO(), [side or 40 for side in features["image"].shape]
            Image.fromarray(np.full(shape, gray, np.uint8).squeeze()).save(file, "PNG")
            example = dict.fromkeys(features, "x") | {"image": file.getvalue(), "label": label}
            return features.serialize_example(example)

        for split, labels in splits.items():
            messages = [serialize(*pair) for pair in enumerate(labels)]
            for number, shard in enumerate([messages[:1], messages[1:]]):
                path = folder / f"{builder.name}-{split}.{form}-0000{number}-of-00002"
                if form == "tfrecord":  # with checksums of zero
                    parts = (len(x).to_bytes(12, "little") + x + bytes(4) for x in shard)
                    path.write_bytes(b"".join(parts))
                    continue
                writer = ArrayRecordWriter(str(path), "group_size:1")
                for message in shard:
                    writer.write(message)
                writer.close()
        infos = [tfds.core.SplitInfo(x, [1, len(labels) - 1], 1) for x, labels in splits.items()]
        builder.info.set_splits(tfds.core.SplitDict(infos))
        builder.info.write_to_directory(folder)
        return folder

    return write


def grays(split):
    return [split.read(index).max() for index in range(len(split))]


@pytest.mark.parametrize(
    ("name", "form", "shape"),
    [
        ("mnist", "array_record", (28, 28, 1)),
        ("cifar10", "tfrecord", (32, 32, 3)),
        ("imagenette/160px-v2", "tfrecord", (40, 40, 3)),
    ],
)
def test_a_prepared_set_opens_by_its_name(prepare, name, form, shape):
    prepare(name, form, train=LABELS, test=[1, 0, 2])
    found = pickle.loads(pickle.dumps(data.open_data(name)))
    assert (grays(found.train), found.train.labels.tolist()) == (list(range(20)), LABELS)
    assert found.test.labels.tolist() == [1, 0, 2]
    assert len(found.class_names) == 10
    assert found.test.read(0).shape == shape
    assert found.num_channels == shape[-1]
    assert not stored_sets.names_folder(DataConfig(name=name))


def test_held_out_images_have_labels(prepare):
    prepare("mnist", "tfrecord", train=LABELS, test=[-1, -1], validation=[1, 0])
    assert data.open_data("mnist").test.labels.tolist() == [1, 0]
    prepare("kmnist", "tfrecord", train=LABELS)
    found = data.open_data("kmnist")
    assert (grays(found.test), grays(found.train)) == ([0, 1], list(range(2, 20)))
    assert found.train.labels.tolist() == LABELS[2:]


def test_missing_and_damaged_sets_are_refused(prepare):
    shard = max(prepare("mnist", "tfrecord", train=LABELS).glob("*.tfrecord-*"))
    with pytest.raises(ValueError, match="must be prepared in"):
        data.open_data("mnist:9.0.0")
    for content, reason in (shard.read_bytes()[:-9], "ends inside"), (b"", "1 of its 20"):
        shard.write_bytes(content)
        with pytest.raises(ValueError, match=f"{reason}.*prepare or copy this set again"):
            data.open_data("mnist")
