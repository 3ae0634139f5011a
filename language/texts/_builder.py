"""Texts as a builder of tensorflow-datasets. Kept for programs of earlier releases."""

import functools
import os
from collections.abc import Sequence

from ...core.files import data_folder
from ...core.files.record_builder import RecordBuilder, tfds
from ._rows import Row, folder_name, generate


class Texts(RecordBuilder):
    """Rows, each a dict of what its fields hold."""

    def __init__(self, name: str, rows: Sequence[Row], data_dir: str | os.PathLike[str]):
        features = {field: tfds.features.Text() for field in rows[0]._fields if field != "split"}
        super().__init__(name, features, functools.partial(generate, rows), data_dir)


def prepare(label: str, rows: Sequence[Row], data_dir: str | os.PathLike[str]) -> Texts:
    """Does what `records.store` does, and returns a builder."""
    name = folder_name(label, rows)
    return data_folder.prepare(lambda: Texts(name, rows, data_dir))
