"""Finds and opens the sets of labeled images that tensorflow-datasets has prepared.

A set lies in NAME/VERSION or NAME/CONFIG/VERSION of a data folder, and is named ``name``,
``name/config``, or either with ``:version``. Only that folder is read; nothing is downloaded.
"""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ..core.files import data_folder, tf_example
from ..core.files.tf_record import TFRecords

_NAME = re.compile(r"(\w+(?:/\w[\w.+-]*)?)(?::([\d*]+\.[\d*]+\.[\d*]+))?")
_FORMATS = "array_record", "tfrecord"


class Examples(Sequence[dict[str, Any]]):
    """The "image" and the "label" of serialized examples, whatever their features are called."""

    def __init__(self, messages: Any, image: str, label: str):
        self._messages, self._image, self._label = messages, image, label

    def __len__(self) -> int:
        return len(self._messages)

    def __getitem__(self, index: Any) -> Any:
        record = tf_example.parse(self._messages[index], (self._image, self._label))
        return {"image": record[self._image], "label": record[self._label]}


class PreparedSet(NamedTuple):
    """What the folder of a set says of it."""

    folder: Path
    splits: Any  # a `tfds.core.SplitDict`
    image: str  # the name of this feature
    label: str
    num_channels: int  # 1 for gray images, else 3
    class_names: tuple[str, ...]

    def open(self, split: str) -> Examples:
        """Returns the examples of a split; raises a ValueError if its files are not whole."""
        # Late, since some systems have no wheel of it.
        from array_record.python.array_record_data_source import ArrayRecordDataSource

        info = self.splits[split]
        files = [self.folder / name for name in info.filenames]
        is_tf_record = info.filename_template.filetype_suffix == "tfrecord"
        try:
            messages = TFRecords(files) if is_tf_record else ArrayRecordDataSource(files)
            if len(messages) != info.num_examples:
                raise ValueError(f"{split} has {len(messages)} of its {info.num_examples} records")
        except (FileNotFoundError, RuntimeError, ValueError) as error:
            raise ValueError(
                f"{self.folder}: cannot be read ({error}); prepare or copy this set again."
            ) from error
        return Examples(messages, self.image, self.label)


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
            parent /= json.loads(defaults.read_bytes())["default_config_name"]
        folders = [x.parent for x in parent.glob(f"{match[2] or '*'}/features.json")]
        if versions := [x for x in folders if re.fullmatch(r"\d+\.\d+\.\d+", x.name)]:
            return max(versions, key=lambda x: list(map(int, x.name.split("."))))
    return None


def read(folder: Path) -> PreparedSet:
    """Reads the description of a set; raises a ValueError unless it has images and labels."""
    tfds = data_folder.import_tfds()
    with data_folder.quiet():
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
    num_channels = 1 if features[image].shape[-1] == 1 else 3
    return PreparedSet(folder, info.splits, image, label, num_channels, (*features[label].names,))
