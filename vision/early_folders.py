"""The listings and splits of a folder that runs up to release 0.5.0 began with.

Such a run must find the same images again, or it would be scored on its training images. No new
run comes here. These listings take no subfolders, and split by a hash of the names.
"""

import hashlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path

from .holdout import TEST_SHARE

_SUFFIXES_UP_TO_0_4 = (".jpg", ".jpeg", ".png", ".bmp", ".webp")
_SUFFIXES_OF_0_5 = (*_SUFFIXES_UP_TO_0_4, ".gif", ".tif", ".tiff", ".avif")


def find_roots_up_to_0_4(path: Path) -> dict[str, Path]:
    """Finds the folder of classes of each split; only `train` and `test` together are splits."""
    roots = {split: path / split for split in ("train", "test")}
    return roots if all(root.is_dir() for root in roots.values()) else {"train": path}


def list_up_to_0_4(roots: Mapping[str, Path]) -> list[tuple[str, Path]]:
    """Lists the split and the file of each image of five formats, hidden ones too."""
    return [
        (split if "test" in roots else _choose_split(file), file)
        for split, root in roots.items()
        for file in sorted(root.glob("*/*"))
        if file.suffix.lower() in _SUFFIXES_UP_TO_0_4
    ]


def list_of_0_5(
    roots: Mapping[str, Path], find_visible: Callable[[Path], list[Path]]
) -> list[tuple[str, Path]]:
    """Lists the split and the file of each image of nine formats that is not hidden."""
    return [
        (split if "test" in roots else _choose_split(file), file)
        for split, root in roots.items()
        for file in find_visible(root)
        if file.parent.parent == root and file.suffix.lower() in _SUFFIXES_OF_0_5
    ]


def _choose_split(file: Path) -> str:
    """Chooses "test" or "train" by a hash of CLASS/NAME."""
    digest = hashlib.sha256(os.fsencode(f"{file.parent.name}/{file.name}")).digest()
    return "test" if int.from_bytes(digest[:8], "big") < TEST_SHARE * 2**64 else "train"
