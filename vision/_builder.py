"""Images as a builder of tensorflow-datasets. Kept for programs of earlier releases."""

import functools
from collections.abc import Sequence

from ..core.files.image_rules import CURRENT_RULES, ImageRules
from ..core.files.record_builder import RecordBuilder, tfds
from ._rows import class_names, generate
from .folders import Row


class Folder(RecordBuilder):
    """Images and their classes."""

    def __init__(
        self,
        name: str,
        rows: Sequence[Row],
        on_error: str,
        data_dir: str,
        rules: ImageRules = CURRENT_RULES,
    ):
        features = {
            "image": tfds.features.Image(shape=(None, None, 3)),
            "label": tfds.features.ClassLabel(names=class_names(rows)),
        }
        records = functools.partial(generate, rows, on_error, rules)
        super().__init__(name, features, records, data_dir)
