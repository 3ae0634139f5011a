"""The records that the rows of a folder of images become, and the pixels of a record."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from .folders import Row
from .image_files import images
from .image_files.image_rules import CURRENT_RULES, ImageRules

SPLITS = ("train", "test")  # of a folder


def class_names(rows: Sequence[Row]) -> tuple[str, ...]:
    """Returns the classes of a folder, in the order of their stored numbers."""
    return tuple(sorted({row.label for row in rows}))


def generate(
    rows: Sequence[Row], on_error: str, rules: ImageRules, split: str, skipped: list[str]
) -> Iterator[dict[str, Any]]:
    """Yields the records of a split; corrupt images are refused, or noted in `skipped`."""
    labels = {name: number for number, name in enumerate(class_names(rows))}
    is_empty = True
    for row in (row for row in rows if row.split == split):
        content = row.path.read_bytes()
        try:
            decode(content, 3, rules)  # only a check: the record keeps the file's compressed bytes
        except ValueError as error:
            if on_error == "raise":
                raise ValueError(
                    f"{row.path}: {error}; remove it, or leave such images out with "
                    "`--data.on-error skip`."
                ) from None
            skipped.append(f"{row.path}: {error}")
            continue
        yield {"image": content, "label": labels[row.label]}
        is_empty = False
    if is_empty and split in SPLITS:
        raise ValueError(
            f"`folder` must have images of both splits, got none for {split}"
            f"{', first reason: ' + skipped[0] if skipped else ''}; add some, or "
            "leave out the folders train and test to have them split."
        )


def decode(content: bytes, num_channels: int, rules: ImageRules = CURRENT_RULES) -> np.ndarray:
    """Decodes an image to ``[height, width, num_channels]``; ValueError if it is corrupt."""
    return images.to_pixels(images.decode(content, rules), num_channels)
