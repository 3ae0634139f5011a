"""Speech as a builder of tensorflow-datasets. Kept for programs of earlier releases."""

import functools
import os
from collections.abc import Sequence

import numpy as np

from ...core.files import data_folder
from ...core.files.record_builder import RecordBuilder, tfds
from ._rows import Reading, Row, folder_name, generate


class Recordings(RecordBuilder):
    """Recordings as 16-bit samples with their names and texts."""

    def __init__(
        self, name: str, rows: Sequence[Row], reading: Reading, data_dir: str | os.PathLike[str]
    ):
        features = {
            "name": tfds.features.Text(),
            "text": tfds.features.Text(),
            "waveform": tfds.features.Tensor(shape=(None,), dtype=np.int16, encoding="bytes"),
        }
        super().__init__(name, features, functools.partial(generate, rows, reading), data_dir)


def prepare(
    label: str, rows: Sequence[Row], reading: Reading, data_dir: str | os.PathLike[str]
) -> Recordings:
    """Does what `records.store` does, and returns a builder."""
    name = folder_name(label, rows, reading)
    return data_folder.prepare(lambda: Recordings(name, rows, reading, data_dir))
