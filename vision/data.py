"""Image data sets: bundled, from tensorflow-datasets, or a folder of images.

    fashion        8,000 images of Fashion-MNIST, bundled (MIT license, Zalando SE)
    fashion_mnist, cifar10, cifar100, imagenet2012      which tensorflow-datasets can prepare
    any other name of tensorflow-datasets               if it is prepared, see `prepared_sets`
    any path       folders of images, one for each class, see `folders`

Images are uint8 or uint16 ``[height, width, channels]``, read by random access; `loader` makes
batches of them.

A *prepared* set is one that tensorflow-datasets has written to disk. `rules` (`ImageRules`) is the
version of the code that lists, splits and decodes images; a training run stores its version, so
that later releases give it the same pixels and the same split. A *row* is one image file of a
folder, with its split and class.
"""

import os
import pathlib
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from ..core.files.data_folder import default_data_dir
from ..core.guards import user_warnings
from . import folders, prepared_sets, records
from .config import DataConfig
from .image_files import images
from .image_files.image_rules import CURRENT_RULES, ImageRules, keeps_depth
from .scales import FASHION_SCALE, GRAY_SCALE, IMAGENET_SCALE, Scale

BUNDLED = pathlib.Path(__file__).parent / "bundled" / "fashion.npz"
ATTRIBUTION = (
    "Fashion-MNIST (a subset), Zalando SE, MIT license; Xiao, Rasul, Vollgraf 2017, "
    "arXiv:1708.07747"
)
FASHION_CLASSES = (
    "T-shirt/top",
    "trouser",
    "pullover",
    "dress",
    "coat",
    "sandal",
    "shirt",
    "sneaker",
    "bag",
    "ankle boot",
)


# Name, its test split, and the scale of its pixels, as commonly used.
NAMED = {
    "cifar10": ("test", Scale((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616))),
    "cifar100": ("test", Scale((0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762))),
    "fashion_mnist": ("test", FASHION_SCALE),
    "imagenet2012": ("validation", IMAGENET_SCALE),
}
BUILT_IN = ("fashion", *NAMED)


@dataclass(frozen=True)
class Draw:
    """How held-out images were drawn from a folder without a test set; see `folder`."""

    path: pathlib.Path
    data_dir: str | os.PathLike[str] | None
    on_error: Literal["raise", "skip"]
    rules: ImageRules
    held_out: Sequence[str] | None
    files: Sequence[pathlib.Path]  # that were drawn


@dataclass(frozen=True)
class Images:
    """Labeled images by random access."""

    read: Callable[[int], np.ndarray]
    """Gives the image of an index in ``0..len - 1``, ``[height, width, channels]``: uint8, or
    uint16 for a file of 16 bits."""
    labels: np.ndarray  # ``[len]`` int32
    paths: Sequence[pathlib.Path] = ()  # of each image, if they are a user's files
    draw: Draw | None = None  # of held-out images that the user has not chosen
    chosen_from: tuple[pathlib.Path, ImageRules] | None = None
    """For a test set that depends on the rules: the prepared set's folder, and the rules used."""

    def __len__(self) -> int:
        """Number of images."""
        return len(self.labels)

    def with_rules(self, rules: ImageRules, pixel_bits: int | None = None) -> "Images":
        """Returns the same images, decoded by this version of `rules` and these `pixel_bits`."""
        return replace(self, read=records.with_rules(self.read, rules, pixel_bits))


@dataclass(frozen=True)
class ImageData:
    """A data set of two splits."""

    name: str
    train: Images
    test: Images
    class_names: tuple[str, ...]
    scale: Scale
    attribution: str = ""  # whom to name when results are shown

    @property
    def num_channels(self) -> int:
        """1 for gray images, 3 for those in color."""
        return len(self.scale.mean)

    def with_rules(self, rules: ImageRules, pixel_bits: int | None = None) -> "ImageData":
        """Returns the same splits, decoded by this version of `rules` and these `pixel_bits`."""
        train, test = (split.with_rules(rules, pixel_bits) for split in (self.train, self.test))
        scale = self.scale
        if scale.is_measured and not keeps_depth(rules, pixel_bits):
            scale = _get_usual_scale(self.num_channels)
        elif not scale.is_measured and keeps_depth(rules, pixel_bits):
            scale = records.measure_depth(train.read).scale or scale
        return replace(self, train=train, test=test, scale=scale)

    def with_split_of(self, options: DataConfig) -> "ImageData":
        """Splits the data as a run did, so that its training images are not scored.

        `options` is that run's data configuration. The data is opened again only if its test set
        was chosen automatically, and with other rules or held-out images than the run's: from the
        splits of a prepared set (`chosen_from`), or by sampling a folder (`draw`).
        """
        if self.test.chosen_from is not None:
            path, used_rules = self.test.chosen_from
            if used_rules != options.image_rules:
                resplit = _open_prepared(self.name, path, options.image_rules)
                return replace(self, train=resplit.train, test=resplit.test)
        draw = self.test.draw
        if draw is None or (draw.rules, draw.held_out) == (options.image_rules, options.held_out):
            return self
        return self._redraw_test_set(draw, options)

    def _redraw_test_set(self, draw: Draw, options: DataConfig) -> "ImageData":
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
            return self
        if resplit.test.paths == draw.files:
            # The same images are held out. Keep the splits, which the caller may have edited, and
            # update only the record.
            return replace(self, test=replace(self.test, draw=resplit.test.draw))
        if not self.scale.is_measured:  # A measured one belongs to other training images.
            resplit = replace(resplit, scale=self.scale)
        return resplit.with_rules(options.image_rules, options.pixel_bits)


def open_data(
    name: str,
    *,
    data_dir: str | os.PathLike[str] | None = None,
    on_error: Literal["raise", "skip"] = "raise",
    rules: ImageRules = CURRENT_RULES,
    held_out: Sequence[str] | None = None,
    pixel_bits: int | None = None,
) -> ImageData:
    """Opens a data set by its name, or a folder of images.

    A folder may hold JPEG (also ``.jfif``), JPEG 2000, PNG, TIFF, WebP, BMP, GIF, AVIF, TGA and
    Netpbm files. They are read as a viewer shows them: upright, CMYK by its color profile, and
    transparent parts on white. Only the first page of a file is read. Signed and 32-bit pixels
    raise an error; HEIC and raw files are skipped with a warning.

    16-bit PNG and TIFF files, and gray PGM and JPEG 2000 files, keep their values, as uint16. If
    most training images are such files, ``data.scale`` is the mean and standard deviation of up to
    1,000 of them, clipped to the 1st and 99th percentile. Batches are standardized by it; values
    beyond 8 deviations grow only logarithmically. To give a network the images of another folder,
    use the scale that it was trained with: ``dataclasses.replace(other, scale=data.scale)``.

    The training split of a prepared dataset is "train" or "training". Its test set is the first
    labeled split among "test", "validation", "val", "valid", "dev", "testing", "eval" and
    "evaluation", in any letter case; without one, every tenth image of each class is held out. EXIF
    orientation and color profiles are ignored there. Errors are raised for float32 images, a second
    or fourth channel that is not opaque, and damaged records or labels. TFRecords with zero
    checksums cannot be verified.

    Args:
        name: "fashion" (bundled), "cifar10", "cifar100", "fashion_mnist", "imagenet2012", any set
            of images and labels that tensorflow-datasets has prepared, or the path of a folder with
            images in ``train/CLASS/`` and ``test/CLASS/`` (or ``val``), or in ``CLASS/``.
        data_dir: folder of prepared data; by default in the cache.
        on_error: whether a corrupt image in a folder is an error, or is skipped with a warning.
        rules: how files are listed and decoded. For the images that a trained model expects, give
            its ``config.data.image_rules``.
        held_out: for the split of a trained model, its ``config.data.held_out``. By default a
            tenth of each class is drawn from a folder without a test set.
        pixel_bits: the number of bits that 16-bit files use, from 8 to 16, to reduce them to uint8.
            For a trained model, give its ``config.data.pixel_bits``.

    Raises:
        ValueError: if there is none of that name, or it is damaged, or cannot be prepared.

    Example:
        >>> from gossamer.vision import open_data
        >>> data = open_data("fashion")
        >>> data.train.read(0).shape, len(data.train), data.class_names[data.train.labels[0]]
        ((28, 28, 1), 6000, 'ankle boot')
    """
    if pixel_bits not in (None, *range(8, 17)):
        raise ValueError(f"`pixel_bits` must be in [8, 16], got {pixel_bits!r}; or leave it out.")
    data = _open(name, data_dir, on_error, rules, held_out).with_rules(rules, pixel_bits)
    if pixel_bits is None and rules >= ImageRules.V0_12 and data.train.paths:
        _check_depth(data, rules)
    return data


def _check_depth(data: ImageData, rules: ImageRules) -> None:
    """Reports a folder's 16-bit files if only the user can know which values are white."""
    share = records.measure_depth(data.train.read).share
    if share and rules == ImageRules.V0_12:
        raise ValueError(
            f"{data.name}: has 16-bit files, for which these `rules` need `pixel_bits`; give the "
            "model's `config.data.pixel_bits`."
        )
    if 0 < share < 1:
        user_warnings.log(
            f"{data.name}: {share:.1%} of the training images have 16 bits, and the others 8. A "
            "value of 65,535 counts as 255, so the images of a 12-bit camera are 16 times darker; "
            "if these are, save all images in one depth."
        )


def _open(
    name: str,
    data_dir: str | os.PathLike[str] | None,
    on_error: Literal["raise", "skip"],
    rules: ImageRules,
    held_out: Sequence[str] | None,
) -> ImageData:
    """Opens what `open_data` does, with the scale of 8-bit images."""
    if name == "fashion":
        return fashion()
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


def open_configured(options: DataConfig) -> ImageData:
    """Opens the data of a run or a model, as it reads them."""
    return open_data(
        options.name,
        on_error=options.on_error,
        rules=options.image_rules,
        held_out=options.held_out,
        pixel_bits=options.pixel_bits,
    )


def fashion() -> ImageData:
    """The bundled subset of Fashion-MNIST: 6,000 training and 2,000 test images."""
    with np.load(BUNDLED, allow_pickle=False) as archive:
        arrays = {name: archive[name] for name in archive.files}

    def split(name: str) -> Images:
        pixels = arrays[f"{name}_images"][..., None]
        return Images(pixels.__getitem__, arrays[f"{name}_labels"].astype(np.int32))

    return ImageData(
        "Fashion-MNIST, the bundled subset",
        split("train"),
        split("test"),
        FASHION_CLASSES,
        FASHION_SCALE,
        ATTRIBUTION,
    )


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
    scale = _get_usual_scale(prepared.num_channels)
    data = _gather(name, records.open_prepared(prepared, rules), scale)
    if not records.split_depends_on_rules(prepared):
        return data
    return replace(data, test=replace(data.test, chosen_from=(path.absolute(), rules)))


def _get_usual_scale(num_channels: int) -> Scale:
    return GRAY_SCALE if num_channels == 1 else IMAGENET_SCALE


def _gather(
    name: str, opened: records.Opened, scale: Scale, rows: Sequence[folders.Row] = ()
) -> ImageData:
    """Builds `ImageData` from each split's reader and labels, and a folder's file paths, if any."""

    def make_split(split: str) -> Images:
        read, labels = opened.splits[split]
        paths = [row.path for row in rows if row.split == split]
        return Images(read, labels, paths)

    return ImageData(name, make_split("train"), make_split("test"), opened.class_names, scale)
