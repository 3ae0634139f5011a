"""Texts as array_record files: rows of strings, and the translations of tensorflow-datasets.

A row is a NamedTuple of strings, one of which is "split".  The folder is written atomically, and
its name holds a digest of the rows, so changed texts are never mistaken for prepared ones.
"""

import functools
import importlib
import os
from collections.abc import Sequence
from typing import Any

from ...core.files import data_folder, record_folder
from ...core.guards import paths
from ._rows import Row, folder_name, generate

SPLITS = record_folder.SPLITS


def store(
    label: str, rows: Sequence[Row], data_dir: str | os.PathLike[str]
) -> record_folder.RecordFolder:
    """Writes array_record files, unless there, into a folder named by the label and the rows."""
    name = folder_name(label, rows)
    return record_folder.store(name, functools.partial(generate, rows), data_dir)


def decode(value: Any) -> str:
    """A string of an example, which may be stored as bytes."""
    return value.decode() if isinstance(value, bytes) else str(value)


def load_translations(config: str, split: str, data_dir: str | os.PathLike[str]) -> Any:
    """Sentence pairs such as ``wmt14_translate/de-en``, downloaded once; ValueError on failure."""
    tfds = data_folder.import_tfds()
    # The import makes the data set known: data sets are registered one by one.
    importlib.import_module("tensorflow_datasets.translate.wmt14")
    with data_folder.plain_failures(config, data_dir):
        options: Any = {"data_dir": paths.plain_path(data_dir), "file_format": "array_record"}
        builder: Any = data_folder.prepare(lambda: tfds.builder(config, **options))
        return builder.as_data_source(split=split)
