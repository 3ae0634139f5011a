"""A run's own folder of images: where it lies, what was held out, and what a score of it is worth.

A new run surveys its folder once, and its configuration keeps the result. So the run finds the same
held-out images from any working folder, and the file of its model finds them in a given one.
"""

import contextlib
import json
import os
import sys
import warnings
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ..core import processes
from ..core.guards.texts import one_line, show
from ..core.runs import data_digest, data_paths
from . import copies, folders, holdout, origin
from .config import DataConfig
from .data import open_configured
from .image_data import ImageData, Images
from .image_files.image_rules import ImageRules
from .stored_sets import names_folder

DIGESTED = 100  # images of a split whose pixels enter its digest
_NAMED_CLASSES = 50  # in a terminal; the report has all
_OPTIMISTIC = (
    "The held-out images are a random tenth of the folder, which tends to be optimistic: they may "
    "share objects, places and cameras with the training images, and the interval does not allow "
    "for that. On new photographs the accuracy can be 20 points lower. Score images of another "
    "day or place by `gossamer evaluate RUN --data FOLDER`."
)


def survey(options: DataConfig, embed: copies.Embed | None) -> DataConfig:
    """Records where the folder of a new run lies, what it holds out, and copies across splits."""
    path = Path(options.name).resolve()
    if not (names_folder(options) and path.is_dir()):
        return options
    options = replace(options, location=str(path))
    if options.image_rules < ImageRules.V0_6:
        return options
    tell(f"{options.name}: looking for copies among the images.")
    keys, crossing, groups = folders.survey(path, embed, options.image_rules)
    copied = sorted(one_line(file.relative_to(path)) for file in crossing)
    return replace(options, held_out=keys, copies=tuple(copied), groups=groups)


def restore(options: DataConfig, stored: dict[str, Any], run: str | Path) -> DataConfig:
    """Takes over a run's choices from its `stored` options, and their name for the same folder."""
    keys, groups = stored.get("held_out"), stored.get("groups")
    options = replace(
        options,
        image_rules=ImageRules(stored["image_rules"]),
        pixel_bits=stored["pixel_bits"],
        whole_images=stored["whole_images"] if options.whole_images is None else not options.crops,
        location=stored.get("location"),
        held_out=None if keys is None else tuple(keys),
        copies=tuple(stored.get("copies", ())),
        groups=None if groups is None else tuple(map(tuple, groups)),
    )
    begun = replace(options, name=stored.get("name", options.name))
    are_folders = names_folder(options) and names_folder(begun)
    return begun if are_folders and _is_same(locate(begun, run).name, options.name) else options


def locate(options: DataConfig, model: str | Path) -> DataConfig:
    """Names the folder of a run, or of a model's file, by a path that is right from here."""
    if not names_folder(options):
        return options
    return replace(options, name=data_paths.find(options.name, model, options.location))


def open_own(options: DataConfig, model: str | Path) -> ImageData:
    """Opens the data of a run or of a model's file; ValueError if its folder is not found."""
    if options.name == origin.PRIVATE:
        raise ValueError(
            f"{model}: only its run knows its folder of images; give the run, or name the folder "
            "by `gossamer evaluate --data`."
        )
    located = locate(options, model)
    if names_folder(options) and not data_paths.may_be_data(located.name):
        raise ValueError(
            f"{model}: its folder of images, {options.location or options.name}, is not found; put "
            "it back, or name it by `gossamer evaluate --data`."
        )
    if names_folder(options) and (
        remark := data_paths.tell_apart(options.name, model, located.name)
    ):
        tell(remark)
    return open_configured(located)


def open_if_own(options: DataConfig, model: Path, folder: Path) -> ImageData | None:
    """Opens `folder` with the split of a model's file if it is the model's own, moved or copied."""
    if not (names_folder(options) and folder.is_dir()):
        return None
    own, there = locate(options, model).name, replace(options, name=str(folder.resolve()))
    if _is_same(own, folder):
        return open_configured(there)
    digests = model.with_name(data_digest.FILE)
    # Any other folder may well be refused, or warned of, when it is read as the model's own.
    with contextlib.suppress(ValueError), warnings.catch_warnings(action="ignore"):
        if folders.has_test_set(folder, options.image_rules):
            return None
        if options.held_out and not data_paths.may_be_data(own):
            return open_configured(there)  # which refuses a folder without the held-out images
        if digests.exists() and _has_size(there, digests):
            data = open_configured(there)
            return None if data_digest.changes(model.parent, digest(data)) else data
    return None


def digest(data: ImageData) -> data_digest.Digests:
    """Digests a run's data: classes, labels, and some of the pixels."""
    parts: dict[str, Any] = {"classes": data.class_names}
    for name, images in (("training images", data.train), ("images for tests", data.test)):
        sampled = range(0, len(images), max(1, len(images) // DIGESTED))
        parts |= {f"labels of {name}": images.labels, name: map(images.read, sampled)}
    return data_digest.digest(parts)


def count_classes(data: ImageData) -> list[tuple[str, int, int]]:
    """Lists each class with its numbers of training and of held-out images."""
    trained, held_out = (
        np.bincount(split.labels, minlength=len(data.class_names)).tolist()
        for split in (data.train, data.test)
    )
    return list(zip(map(one_line, data.class_names), trained, held_out, strict=True))


def describe_classes(data: ImageData) -> str:
    """Names the classes with their sizes, in one line."""
    sizes = [f"{name} ({train:,} + {test:,})" for name, train, test in count_classes(data)]
    return (
        f"{len(data.train):,} training + {len(data.test):,} held-out images in {len(sizes):,} "
        f"classes: {', '.join(sizes[:_NAMED_CLASSES])}{', ..' * (len(sizes) > _NAMED_CLASSES)}."
    )


def list_caveats(options: DataConfig, data: ImageData) -> list[str]:
    """Lists why the accuracy on a run's own held-out images may not hold for new ones."""
    caveats = [] if data.test.draw is None else [_OPTIMISTIC]
    # The user may have removed some copies since.
    tested = [one_line(file) for file in data.test.paths]
    endings = tuple(os.sep + name for name in options.copies)
    if copied := [file for file in tested if file.endswith(endings)]:
        # From the folder's name on, since the report of the run has this too.
        name = next(name for name in options.copies if copied[0].endswith(os.sep + name))
        example = os.path.join(one_line(data.name), name)
        caveats.append(copies.word_warning(len(copied), len(tested), example))
    if unscored := [name for name, _, held_out in count_classes(data) if not held_out]:
        caveats.append(
            f"{len(unscored):,} of {len(data.class_names):,} classes have no held-out image, so "
            f"that the accuracy says nothing of them: {unscored!s:.200}. Add different images."
        )
    return caveats


def count_copies(options: DataConfig, data: ImageData) -> list[int]:
    """Counts the held-out images in each group of copies; most groups have one."""
    if not _has_files(data.test):
        return [1] * len(data.test)
    groups = options.groups
    if groups is None:  # The run has not recorded them.
        train, test = (_by_class(split, data.class_names) for split in (data.train, data.test))
        groups = holdout.inspect(train, test).groups
    return holdout.count_members(data.test.paths, groups)


def inspect_other(
    options: DataConfig, model: Path, images: Images, class_names: Sequence[str]
) -> tuple[list[int], list[str]]:
    """Compares the images of another folder with each other, and with those that a model learned.

    Returns:
        The number of images in each group of copies, and caveats.
    """
    train, caveats = {}, []
    if names_folder(options):
        own = Path(locate(options, model).name)
        try:
            with warnings.catch_warnings(action="ignore"):  # Training has given them.
                rows = folders.list_images(own, options.image_rules, options.held_out)
            train = folders.by_class(rows, "train")
        except (OSError, ValueError):
            lost = f"The model's own folder, {own}, is not found as it was"
            if options.name == origin.PRIVATE:
                lost = "The model's file does not name its own folder"
            caveats.append(
                f"All these images are scored. {lost}, so make sure yourself that it was trained "
                "on none of them."
            )
    _, crossing, groups = holdout.inspect(train, _by_class(images, class_names))
    if crossing:
        caveats.append(copies.word_warning(len(crossing), len(images), min(crossing)))
    return holdout.count_members(images.paths, groups), caveats


def tell(line: str) -> None:
    """Prints a line on standard error, once for all processes."""
    if processes.is_first():
        show(line, file=sys.stderr)


def _has_files(images: Images) -> bool:
    """Tells whether each image has its file; a program may have put others in their place."""
    return len(images.paths) == len(images)


def _by_class(images: Images, class_names: Sequence[str]) -> copies.Classes:
    classes: dict[str, list[Path]] = {}
    if _has_files(images):
        for file, label in zip(images.paths, images.labels, strict=True):
            classes.setdefault(class_names[int(label)], []).append(file)
    return classes


def _is_same(one: str | Path, other: str | Path) -> bool:
    return Path(one).resolve() == Path(other).resolve()


def _has_size(options: DataConfig, digests: Path) -> bool:
    """Tells whether a folder holds out as many images as a run did, without preparing it."""
    kept = json.loads(digests.read_text(encoding="utf-8"))
    if "labels of images for tests" not in kept:  # a user's file of that name
        return False
    rows = folders.list_images(Path(options.name), options.image_rules, options.held_out)
    return sum(row.split == "test" for row in rows) == kept["labels of images for tests"]["number"]
