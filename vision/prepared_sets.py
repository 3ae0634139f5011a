"""Finds and opens the sets of labeled images that tensorflow-datasets has prepared.

A set lies in NAME/VERSION or NAME/CONFIG/VERSION of a data folder, and is named ``name``,
``name/config``, or either with ``:version``. Only that folder is read; nothing is downloaded.
"""

import contextlib
import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from google.protobuf.message import DecodeError

from ..core.files import data_folder, tf_example, whole_file
from ..core.files.tf_record import TFRecords
from ..core.guards import extras
from .image_files import deep_pixels, images
from .image_files.image_rules import ImageRules

_NAME = re.compile(r"(\w+(?:/\w[\w.+-]*)?)(?::([\d*]+\.[\d*]+\.[\d*]+))?")
_FORMATS = "array_record", "tfrecord"
# Names of held-out splits, in order of preference.
_HELD_OUT_OF_0_7 = "test", "validation", "val", "valid", "dev"
_HELD_OUT = "test", "testing", "validation", "val", "valid", "dev", "eval", "evaluation"
_SAMPLED_IMAGES = 100  # of a split with unusual pixels; as many as a run's data digest reads
_CONVERT = "convert the set to uint8 images with 1 or 3 channels"


class Features(NamedTuple):
    """The image feature and the label feature of a set."""

    image: str  # the feature's name
    label: str
    dtype: np.dtype  # of the stored pixels
    stored_channels: int | None  # None if it varies


class Examples(Sequence[dict[str, Any]]):
    """The "image" and the "label" of each example in a split; damage raises `ValueError`.

    Attributes:
        labels: ``[len]`` int32; -1 marks an unlabeled example.
    """

    def __init__(self, messages: Any, prepared: "PreparedSet", split: str):
        self._messages, self._folder, self._features = messages, prepared.folder, prepared.features
        self._cache = prepared.folder / f"labels-{split}.json"
        labels = self._load_labels(prepared.list_files(split))
        num_classes = len(prepared.class_names)
        if wrong := [label for label in labels if not -1 <= label < num_classes]:
            raise ValueError(
                f"{self._folder}: {split} has the label {wrong[0]}, but the set has {num_classes} "
                "classes; prepare or copy this set again."
            )
        self.labels = np.asarray(labels, np.int32)

    def __len__(self) -> int:
        return len(self._messages)

    def __getitem__(self, index: Any) -> Any:
        image, label = self._parse(index)
        if label != self.labels[index]:
            raise ValueError(f"{self._cache}: differs from the records; delete this cache file.")
        return {"image": image, "label": label}

    @property
    def is_deep(self) -> bool:
        """Whether the set declares its images as uint16."""
        return self._features.dtype == np.uint16

    def decode(
        self, content: bytes, rules: ImageRules, pixel_bits: int | None = None
    ) -> images.Decoded:
        """Decodes the "image" of an example to RGB; see `images.decode`."""
        with _reading(self._folder):
            if rules < ImageRules.V0_8:
                return images.decode(content, rules)
            keep_depth = self.is_deep and rules >= ImageRules.V0_13
            image, drops_alpha = images.decode_as_stored(content, keep_depth=keep_depth)
        if pixel_bits and isinstance(image, np.ndarray):
            image = deep_pixels.keep_upper_bits(image, pixel_bits)
        # If the feature declares 1 or 3 channels, TensorFlow drops a file's alpha channel too.
        if drops_alpha and self._features.stored_channels not in (1, 3):
            raise ValueError(
                f"{self._folder}: images with 2 or 4 channels are not supported unless the last "
                f"one is fully opaque; {_CONVERT}."
            )
        return image

    def check_pixels(self, rules: ImageRules) -> None:
        """Raises `ValueError` if a sample of the images has transparency, as `decode` does."""
        if self._features.stored_channels not in (1, 3):
            for index in range(0, len(self), max(1, len(self) // _SAMPLED_IMAGES)):
                self.decode(self[index]["image"], rules)

    def _parse(self, index: int) -> tuple[bytes, int]:
        """Returns the encoded image and the label of a record."""
        names = self._features.image, self._features.label
        with _reading(self._folder):
            image, label = map(tf_example.parse(self._messages[index], names).get, names)
            if not (isinstance(image, bytes) and isinstance(label, int)):
                raise ValueError(f"record {index} has no image or no label")
        return image, label

    def _load_labels(self, files: Sequence[Path]) -> list[int]:
        """Reads all labels; a cache file saves this pass until one of the `files` changes."""
        with contextlib.suppress(OSError, ValueError, TypeError):
            labels = [int(label) for label in json.loads(self._cache.read_bytes())]
            written = self._cache.stat().st_mtime_ns
            is_current = all(file.stat().st_mtime_ns <= written for file in files)
            if is_current and len(labels) == len(self):
                return labels
        labels = [self._parse(index)[1] for index in range(len(self))]
        with contextlib.suppress(OSError):  # The folder may be read-only.
            whole_file.write_text(self._cache, json.dumps(labels))
        return labels


class PreparedSet(NamedTuple):
    """What the folder of a set says of it."""

    folder: Path
    splits: Any  # a `tfds.core.SplitDict`
    features: Features
    num_channels: int  # 1 for gray images, else 3
    class_names: tuple[str, ...]

    def match_splits(self, names: Sequence[str]) -> list[str]:
        """Lists the splits with these names in any letter case, exact matches first."""
        present = sorted(self.splits)
        matches = [split for name in names for split in present if split.lower() == name.lower()]
        return sorted(matches, key=lambda split: split not in names)

    def list_held_out(self, rules: ImageRules) -> list[str]:
        """Lists the splits that may serve as the test set, in order of preference."""
        splits = [name for name in self.match_splits(_HELD_OUT) if self.splits[name].num_examples]
        # These come first, so that a set keeps the test split that release 0.7.0 chose.
        preferred = [split for split in splits if split in _HELD_OUT_OF_0_7]
        if rules < ImageRules.V0_8:
            return preferred
        return preferred + [split for split in splits if split not in preferred]

    def list_files(self, split: str) -> list[Path]:
        """Lists the shards of a split."""
        return [self.folder / name for name in self.splits[split].filenames]

    def open(self, split: str) -> Examples:
        """Returns the examples of a split; raises a ValueError if its files are damaged."""
        # Late, since some systems have no wheel of it.
        with extras.needed("datasets"):
            from array_record.python.array_record_data_source import ArrayRecordDataSource

        info, files = self.splits[split], self.list_files(split)
        is_tf_record = info.filename_template.filetype_suffix == "tfrecord"
        with _reading(self.folder):
            messages = TFRecords(files) if is_tf_record else ArrayRecordDataSource(files)
            if len(messages) != info.num_examples:
                raise ValueError(f"{split} has {len(messages)} of its {info.num_examples} records")
        return Examples(messages, self, split)


@contextlib.contextmanager
def _reading(folder: Path, *other_errors: type[Exception]) -> Iterator[None]:
    """Turns the errors that a damaged set causes into a one-line `ValueError`."""
    try:
        yield
    except (FileNotFoundError, RuntimeError, ValueError, DecodeError, *other_errors) as error:
        reason = str(error).strip().partition("\n")[0]
        raise ValueError(
            f"{folder}: cannot be read ({reason}); prepare or copy this set again."
        ) from error


def list_data_dirs(data_dir: str | os.PathLike[str] | None) -> list[Path]:
    """Returns the given folder, or else ours and the default one of tensorflow-datasets."""
    if data_dir or os.environ.get("TFDS_DATA_DIR"):
        return [Path(data_dir or data_folder.default_data_dir()).expanduser()]
    return [data_folder.default_data_dir(), Path.home() / "tensorflow_datasets"]


def find(name: str, data_dir: str | os.PathLike[str] | None = None) -> Path | None:
    """Returns the folder of a set's newest prepared version, or None."""
    if not (match := _NAME.fullmatch(name)):
        return None
    for root in list_data_dirs(data_dir):
        parent = root / match[1]
        if (defaults := parent / ".config/metadata.json").is_file():
            with _reading(parent, KeyError, TypeError):
                parent /= json.loads(defaults.read_bytes())["default_config_name"]
        folders = [x.parent for x in parent.glob(f"{match[2] or '*'}/features.json")]
        if versions := [x for x in folders if re.fullmatch(r"\d+\.\d+\.\d+", x.name)]:
            return max(versions, key=lambda x: list(map(int, x.name.split("."))))
    return None


def read(folder: Path) -> PreparedSet:
    """Reads the description of a set; raises a ValueError unless it has images and labels."""
    tfds = data_folder.import_tfds()
    # For damaged metadata, tensorflow-datasets raises errors of many unrelated classes.
    with data_folder.quiet(), _reading(folder, Exception):
        info = tfds.builder_from_directory(folder).info
    if info.file_format is not None and info.file_format.value not in _FORMATS:
        raise ValueError(
            f"{folder}: is prepared as {info.file_format.value}; prepare it with "
            "`file_format='array_record'`, or as TFRecord."
        )
    features = info.features if isinstance(info.features, tfds.features.FeaturesDict) else {}

    def choose(kind: type, usual: str) -> str:
        names = [name for name, feature in features.items() if isinstance(feature, kind)]
        supervised = [name for name in names if name in (info.supervised_keys or ())]
        chosen = supervised or [name for name in names if name == usual] or names
        if len(chosen) != 1:
            raise ValueError(
                f"{folder}: must have one {usual} for each example, got the features "
                f"{sorted(features.keys())}; take a set for classification, or a folder of images."
            )
        return chosen[0]

    image, label = choose(tfds.features.Image, "image"), choose(tfds.features.ClassLabel, "label")
    stored = Features(image, label, np.dtype(features[image].np_dtype), features[image].shape[-1])
    if stored.dtype not in (np.uint8, np.uint16):  # Floats have no fixed range to scale from.
        raise ValueError(f"{folder}: {stored.dtype} images are not supported; {_CONVERT}.")
    if len(features[image].shape) > 3:  # an animation
        raise ValueError(
            f"{folder}: images must be [height, width, channels], got {features[image].shape}; "
            f"{_CONVERT}."
        )
    if not features[label].num_classes:
        raise ValueError(f"{folder}: {label} has no classes; prepare the set with `num_classes`.")
    num_channels = 1 if stored.stored_channels == 1 else 3
    return PreparedSet(folder, info.splits, stored, num_channels, (*features[label].names,))
