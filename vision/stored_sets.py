"""Opens the image sets on the user's disk: folders of images, and sets of tensorflow-datasets.

A *prepared* set is one that tensorflow-datasets has written to disk. A *row* is one image file of a
folder, with its split and class.
"""

import os
import pathlib
import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

import numpy as np

from ..core.files.data_folder import default_data_dir
from . import folders, prepared_sets, records
from .config import DataConfig
from .image_data import Draw, ImageData, Images, get_usual_scale
from .image_files import images
from .image_files.image_rules import CURRENT_RULES, ImageRules
from .scales import FASHION_SCALE, IMAGENET_SCALE, Scale

# Name, its test split, and the scale of its pixels, as commonly used.
NAMED = {
    "cifar10": ("test", Scale((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616))),
    "cifar100": ("test", Scale((0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762))),
    "fashion_mnist": ("test", FASHION_SCALE),
    "imagenet2012": ("validation", IMAGENET_SCALE),
}
BUILT_IN = ("fashion", *NAMED)


def open_by_name(
    name: str,
    data_dir: str | os.PathLike[str] | None,
    on_error: Literal["raise", "skip"],
    rules: ImageRules,
    held_out: Sequence[str] | None,
) -> ImageData:
    """Opens a prepared set or a folder for `open_data`, with the scale of 8-bit images."""
    if name in NAMED:
        test, scale = NAMED[name]
        splits = {"train": "train", "test": test}
        if found := prepared_sets.find(name, data_dir):
            opened = records.open_prepared(prepared_sets.read(found), rules, splits)
        else:
            opened = records.open_named(name, splits, data_dir or default_data_dir(), rules)
        return _gather(name, opened, scale)
    if pathlib.Path(name).is_dir():
        return folder(name, data_dir=data_dir, on_error=on_error, rules=rules, held_out=held_out)
    if found := prepared_sets.find(name, data_dir):
        return _open_prepared(name, found, rules)
    searched = " or ".join(map(str, prepared_sets.list_data_dirs(data_dir)))
    raise ValueError(
        f"`data` must be fashion, {', '.join(NAMED)} or the path of a folder, got {name!r}. Any "
        f"other NAME or NAME/CONFIG of tensorflow-datasets must be prepared in {searched}, or in "
        "a folder that TFDS_DATA_DIR names."
    )


def names_folder(options: DataConfig) -> bool:
    """Tells whether the data are a user's folder, and not a data set by its name."""
    if options.name in BUILT_IN:
        return False
    return os.path.isdir(options.name) or prepared_sets.find(options.name) is None


def folder(
    path: str | os.PathLike[str],
    *,
    data_dir: str | os.PathLike[str] | None = None,
    on_error: Literal["raise", "skip"] = "raise",
    rules: ImageRules = CURRENT_RULES,
    held_out: Sequence[str] | None = None,
) -> ImageData:
    """The user's own images, in color: ``path/train/CLASS/*`` and ``path/test/CLASS/*``.

    `folders` has the other layouts. Images are verified once and kept as they are. The scale is
    that of 8-bit images, until `ImageData.with_rules` measures one.

    Args:
        path: the folder.
        data_dir: folder of prepared data; see `open_data`.
        on_error: raise an error at the first corrupt image, or leave those out with a warning.
        rules: how files are listed and decoded.
        held_out: the images that a run has drawn for tests; see `open_data`.

    Raises:
        ValueError: if there is no image, an image is corrupt (with ``on_error="raise"``), or a
            class is in the test only.
    """
    if on_error not in ("raise", "skip"):
        raise ValueError(f"`on_error` must be 'raise' or 'skip', got {on_error!r}.")
    path, cache_dir = pathlib.Path(path).resolve(), data_dir or default_data_dir()
    opened, rows = records.open_with_rows(path, cache_dir, on_error, rules, held_out)
    data = _gather(path.name, opened, IMAGENET_SCALE, rows)
    if folders.has_test_set(path, rules):
        return data
    draw = Draw(path, data_dir, on_error, rules, held_out, data.test.paths)
    return replace(data, test=replace(data.test, draw=draw))


def for_scoring(
    path: pathlib.Path, class_names: Sequence[str], num_channels: int, options: DataConfig
) -> Images:
    """Opens the held-out images of a folder, or all if it has no splits, for a trained model.

    Raises:
        ValueError: if there is no image, or a class that is not among `class_names`.
    """
    rows = folders.list_for_scoring(path)
    if unknown := sorted({row.label for row in rows} - set(class_names)):
        raise ValueError(
            f"{path}: has classes that the model lacks, such as {unknown[:3]}; name the folders "
            f"as its classes, which begin with {list(class_names[:5])}."
        )

    def read(index: int) -> np.ndarray:
        image = images.read(rows[index].path, options.image_rules, options.pixel_bits)
        return images.to_pixels(image, num_channels)

    labels = np.array([class_names.index(row.label) for row in rows], np.int32)
    return Images(read, labels, [row.path for row in rows])


def _open_prepared(name: str, path: pathlib.Path, rules: ImageRules) -> ImageData:
    """Opens a prepared set that is not in `NAMED`."""
    prepared = prepared_sets.read(path)
    scale = get_usual_scale(prepared.num_channels)
    data = _gather(name, records.open_prepared(prepared, rules), scale)
    if not records.split_depends_on_rules(prepared):
        return data
    return replace(data, test=replace(data.test, chosen_from=(path.absolute(), rules)))


def _gather(
    name: str, opened: records.Opened, scale: Scale, rows: Sequence[folders.Row] = ()
) -> ImageData:
    """Builds `ImageData` from each split's reader and labels, and a folder's file paths, if any."""

    def make_split(split: str) -> Images:
        read, labels = opened.splits[split]
        paths = [row.path for row in rows if row.split == split]
        return Images(read, labels, paths)

    return ImageData(name, make_split("train"), make_split("test"), opened.class_names, scale)


def split_as_run(data: ImageData, options: DataConfig) -> ImageData:
    """Splits the data as a run did, so that its training images are not scored.

    `options` is that run's data configuration. The data is opened again only if its test set
    was chosen automatically, and with other rules or held-out images than the run's: from the
    splits of a prepared set (`chosen_from`), or by sampling a folder (`draw`).
    """
    if data.test.chosen_from is not None:
        path, used_rules = data.test.chosen_from
        if used_rules != options.image_rules:
            resplit = _open_prepared(data.name, path, options.image_rules)
            return replace(data, train=resplit.train, test=resplit.test)
    draw = data.test.draw
    if draw is None or (draw.rules, draw.held_out) == (options.image_rules, options.held_out):
        return data
    return _redraw_test_set(data, draw, options)


def _redraw_test_set(data: ImageData, draw: Draw, options: DataConfig) -> ImageData:
    """Opens a folder without a test set again, holding out the images that a run held out.

    `draw` records how the present test images were sampled from that folder, and `options` is
    the run's data configuration.
    """
    try:
        with warnings.catch_warnings(action="ignore"):  # The first opening has warned.
            resplit = folder(
                draw.path,
                data_dir=draw.data_dir,
                on_error=draw.on_error,
                rules=options.image_rules,
                held_out=options.held_out,
            )
    except ValueError:  # The run was trained on another folder, so its split does not apply.
        return data
    if resplit.test.paths == draw.files:
        # The same images are held out. Keep the splits, which the caller may have edited, and
        # update only the record.
        return replace(data, test=replace(data.test, draw=resplit.test.draw))
    if not data.scale.is_measured:  # A measured one belongs to other training images.
        resplit = replace(resplit, scale=data.scale)
    return resplit.with_rules(options.image_rules, options.pixel_bits)
