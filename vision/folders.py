"""The images in a user's folder, with their classes and splits.

    PATH/train/CLASS/*  and  PATH/test/CLASS/*     or `val`, `valid`, `validation` for `test`
    PATH/Training/CLASS/*  and  PATH/Testing/CLASS/*      these and the others in any case
    PATH/train/CLASS/*  or   PATH/CLASS/*          a tenth of each class is held out, see `holdout`

Images may lie at any depth below their class. Hidden files and folders, such as macOS and Jupyter
leave, do not count; all else that is left out is counted in a warning. Runs of earlier releases
keep the images and splits that they began with, see `early_folders`.
"""

import os
import pathlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from ..core.files.folder_walk import count_by_suffix
from ..core.guards import user_warnings
from . import copies, early_folders, holdout
from .image_files.image_rules import CURRENT_RULES, ImageRules
from .image_files.images import SUFFIXES

_HELD_OUT = ("test", "val", "valid", "validation")  # The first that exists is taken.
# Either may name a class too, so these count only as a pair, but in any case.
_SPELLINGS = {"train": ("train", "training"), "test": ("test", "testing", *_HELD_OUT[1:])}
# What Windows, macOS's archives and Synology's servers add to folders, thumbnails among it.
_OF_SYSTEMS = frozenset(("Thumbs.db", "desktop.ini", "__MACOSX", "@eaDir"))
# What phones and cameras save, and Pillow does not read.
_UNREAD_SUFFIXES = (".heic", ".heif", ".jxl", ".dng", ".cr2", ".cr3", ".nef", ".arw", ".raf")


class Row(NamedTuple):
    """One image of a folder."""

    split: str  # "train" or "test"
    label: str
    path: pathlib.Path


def list_images(
    path: pathlib.Path, rules: ImageRules = CURRENT_RULES, held_out: Sequence[str] | None = None
) -> list[Row]:
    """Lists the images of a folder for training, in the order of their names.

    `held_out` are the keys that a `survey` gave. Without them, a folder is split here.

    Raises:
        ValueError: if there is none, a class has only test images, or `held_out` are not found.
    """
    if rules < ImageRules.V0_6:
        roots = _find_roots(path, rules)
        if rules == ImageRules.V0_5:
            listed = early_folders.list_of_0_5(roots, _find_files)
        else:
            listed = early_folders.list_up_to_0_4(roots)
        return _check_classes(path, [Row(split, _name_class(x.parent), x) for split, x in listed])
    rows = _list_as_laid_out(path, rules)
    train, test = by_class(rows, "train"), by_class(rows, "test")
    if has_test_set(path, rules):
        if held_out is None and (same := copies.find_identical(train, test)):
            total = sum(map(len, test.values()))
            user_warnings.warn(copies.word_warning(len(same), total, min(same)))
        return rows
    keys = held_out
    if keys is None:
        keys = holdout.draw(train).keys
        # Through the log, since nothing is wrong for a program that trains on this split.
        user_warnings.log(
            "the folder has no test set, so a tenth of each class is drawn. A stored "
            "model may have been trained on these images. To score one, give `open_data` "
            "rules=model.config.data.image_rules and held_out=model.config.data.held_out."
        )
    tested = holdout.recall((row.path for row in rows), keys)
    if 2 * len(tested) < len(keys):
        raise ValueError(
            f"{path}: has only {len(tested)} of the {len(keys)} images that the run held out; put "
            "them back as they were, or train anew in another folder with --run."
        )
    return [row._replace(split="test") if row.path in tested else row for row in rows]


def survey(
    path: pathlib.Path, embed: copies.Embed | None = None, rules: ImageRules = CURRENT_RULES
) -> holdout.Holdout:
    """Splits a folder unless it has a test set, and finds the copies of its held-out images."""
    rows = _list_as_laid_out(path, rules)
    train, test = by_class(rows, "train"), by_class(rows, "test")
    if has_test_set(path, rules):
        return holdout.inspect(train, test, embed)
    return holdout.draw(train, embed)


def has_test_set(path: pathlib.Path, rules: ImageRules = CURRENT_RULES) -> bool:
    """Tells whether a folder has splits of its own."""
    return "test" in _find_roots(path, rules)


def by_class(rows: Sequence[Row], split: str) -> copies.Classes:
    """Gathers the files of a split by their classes."""
    classes: dict[str, list[pathlib.Path]] = {}
    for row in rows:
        if row.split == split:
            classes.setdefault(row.label, []).append(row.path)
    return classes


def _check_classes(path: pathlib.Path, rows: list[Row]) -> list[Row]:
    """Returns the rows if every class has training images."""
    labels = {
        split: {row.label for row in rows if row.split == split} for split in ("train", "test")
    }
    if not labels["train"]:
        raise ValueError(
            f"`folder` must hold images as CLASS/NAME{SUFFIXES[0]} or the like, perhaps in train "
            f"and test, got none in {path}."
        )
    if unknown := sorted(labels["test"] - labels["train"]):
        raise ValueError(
            f"`folder` must have images for training of every class, got none of {unknown[:3]} in "
            f"{path}; add some."
        )
    return rows


def list_for_scoring(path: pathlib.Path) -> list[Row]:
    """Lists the held-out images of a folder, or all if it has no splits; ValueError for none."""
    if not path.is_dir():
        raise ValueError(f"{path}: there is no such folder of images.")
    root = _find_held_out(path) or _find_spelled_roots(path).get("test", path)
    rows = _list_classes(root, "test")
    if not rows:
        raise ValueError(
            f"{path}: must hold images as CLASS/NAME{SUFFIXES[0]} or the like, perhaps in test; "
            "`gossamer classify` takes images without classes."
        )
    return rows


def find_images(root: pathlib.Path) -> list[pathlib.Path]:
    """Finds the images at any depth of a folder, and counts its other files in warnings."""
    files = _find_users_files(root)
    images = [file for file in files if _is_image(file)]
    unread = [file for file in files if file.suffix.lower() in _UNREAD_SUFFIXES]
    _warn_of(unread, "whose format is not read; save them as JPEG or PNG")
    others = sorted(set(files) - {*images, *unread})
    if images and others:  # Without images, the caller's error says it all.
        user_warnings.warn(
            f"Left out {len(others)} files such as {others[0]}, which are not named as images: "
            f"{count_by_suffix(others)}."
        )
    return images


def _find_roots(path: pathlib.Path, rules: ImageRules) -> dict[str, pathlib.Path]:
    """Finds the folder of classes of each split that the user has made; "train" is always there."""
    if rules < ImageRules.V0_5:
        return early_folders.find_roots_up_to_0_4(path)
    has_train = (path / "train").is_dir() and not _is_class(path / "train")
    if has_train and (held_out := _find_held_out(path)):
        return {"train": path / "train", "test": held_out}
    if rules >= ImageRules.V0_7 and (roots := _find_spelled_roots(path)):
        return roots
    return {"train": path / "train" if has_train else path}


def _find_spelled_roots(path: pathlib.Path) -> dict[str, pathlib.Path]:
    """Finds the folders of both splits under any of their names; empty unless there are both."""
    folders = [entry for entry in sorted(path.iterdir()) if entry.is_dir()]
    roots = {}
    for split, names in _SPELLINGS.items():
        named = (folder for name in names for folder in folders if folder.name.lower() == name)
        if root := next((folder for folder in named if not _is_class(folder)), None):
            roots[split] = root
    return roots if len(roots) == len(_SPELLINGS) else {}


def _list_as_laid_out(path: pathlib.Path, rules: ImageRules) -> list[Row]:
    """Lists a folder in the user's splits; without a test set, all images are for training."""
    roots = _find_roots(path, rules)
    rows = [row for split, root in roots.items() for row in _list_classes(root, split)]
    if roots["train"] != path:
        used = [root.name for root in roots.values()]
        images = filter(_is_image, _find_users_files(path))
        beside = [file for file in images if file.relative_to(path).parts[0] not in used]
        _warn_of(beside, f"since the classes are read from {' and '.join(used)} alone")
    _refuse_other_layouts(roots["train"], by_class(rows, "train"))
    return _check_classes(path, rows)


def _refuse_other_layouts(root: pathlib.Path, classes: copies.Classes) -> None:
    """Refuses folders that hold folders alone, and are rather wrappers or splits than classes."""
    if any(file.parent.parent == root for files in classes.values() for file in files):
        return
    words = set(re.findall("[a-z]+", " ".join(classes).lower()))
    are_splits = words & {"train", "training"} and words & {"testing", "dev", "eval", *_HELD_OUT}
    if len(classes) == 1 or are_splits:
        raise ValueError(
            f"`folder` must hold a folder for each class, got {list(classes)[:5]} in {root}; give "
            "the folder that holds the classes, or name its splits `train` and `test`."
        )


def _is_image(file: pathlib.Path) -> bool:
    return file.suffix.lower() in SUFFIXES


def _is_plot_of_run(file: pathlib.Path) -> bool:
    return file.name == "curves.png" and file.with_name("versions.json").exists()


def _find_users_files(root: pathlib.Path) -> list[pathlib.Path]:
    return [x for x in _find_files(root) if _OF_SYSTEMS.isdisjoint(x.parts[len(root.parts) :])]


def _find_files(folder: pathlib.Path) -> list[pathlib.Path]:
    """Finds all files that are not hidden; links to folders are followed, but not in circles."""
    files = []
    for entry in sorted(folder.iterdir()):
        if entry.name.startswith("."):
            continue
        if not entry.is_dir():
            files.append(entry)
        elif entry.resolve() not in (above.resolve() for above in entry.parents):
            files += _find_files(entry)
    return files


def _find_held_out(path: pathlib.Path) -> pathlib.Path | None:
    folders = (path / name for name in _HELD_OUT)
    return next((x for x in folders if x.is_dir() and not _is_class(x)), None)


def _is_class(folder: pathlib.Path) -> bool:
    """Tells a class with the name of a split, as of trains or of valid parts, by its contents."""
    entries = [entry for entry in folder.iterdir() if not entry.name.startswith(".")]
    return bool(entries) and not any(entry.is_dir() for entry in entries)


def _list_classes(root: pathlib.Path, split: str) -> list[Row]:
    """Lists the images below each ``root/CLASS``, and warns of what is left out."""
    classes: dict[str, list[pathlib.Path]] = {
        entry.name: []
        for entry in sorted(root.iterdir())
        if entry.is_dir() and not entry.name.startswith(".") and entry.name not in _OF_SYSTEMS
    }
    loose = []
    for file in find_images(root):
        classes.get(file.parts[len(root.parts)], loose).append(file)
    if not any(classes.values()):  # The caller's error says it all.
        return []
    _warn_of(loose, "which lie in the folder of no class; move them into one")
    # The run may lie among the classes, as after `--data .`, and its plots are no class.
    for name, files in classes.items():
        classes[name] = [file for file in files if not _is_plot_of_run(file)]
    held_out = _find_held_out(root)
    if held_out is not None and any((held_out / name).is_dir() for name in classes):
        reason = "which seem to be a test set; to use it, move the classes into a folder `train`"
        _warn_of(classes.pop(held_out.name), reason)
    if empty := [name for name, files in classes.items() if not files]:
        user_warnings.warn(
            f"Left out {len(empty)} classes of {root}, in which no image is read: {empty!s:.200}."
        )
    labeled = {_name_class(root / name): files for name, files in classes.items()}
    return [Row(split, label, file) for label, files in labeled.items() for file in files]


def _name_class(folder: pathlib.Path) -> str:
    """Names a class by its folder, with escapes for bytes that are no UTF-8."""
    return os.fsencode(folder.name).decode(errors="backslashreplace")


def _warn_of(files: list[pathlib.Path], reason: str) -> None:
    if files:
        user_warnings.warn(f"Left out {len(files)} images such as {files[0]}, {reason}.")
