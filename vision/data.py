"""Image data sets: bundled, from tensorflow-datasets, or a folder of images.

    fashion        8,000 images of Fashion-MNIST, bundled (MIT license, Zalando SE)
    fashion_mnist, cifar10, cifar100, imagenet2012      which tensorflow-datasets can prepare
    any other name of tensorflow-datasets               if it is prepared, see `prepared_sets`
    any path       folders of images, one for each class, see `folders`

`image_data` defines the result, and `stored_sets` opens all but the bundled set.
"""

import os
import pathlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

import numpy as np

from ..core.guards import user_warnings
from .image_data import ImageData, Images
from .image_files.image_rules import CURRENT_RULES, ImageRules
from .scales import FASHION_SCALE

if TYPE_CHECKING:
    from .config import DataConfig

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
    if name == "fashion":
        return fashion()
    from . import stored_sets  # late: the bundled set needs no records and no decoders

    data = stored_sets.open_by_name(name, data_dir, on_error, rules, held_out)
    data = data.with_rules(rules, pixel_bits)
    if pixel_bits is None and rules >= ImageRules.V0_12 and data.train.paths:
        _check_depth(data, rules)
    return data


def _check_depth(data: ImageData, rules: ImageRules) -> None:
    """Reports a folder's 16-bit files if only the user can know which values are white."""
    share = data.train.measure_depth().share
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


def open_configured(options: "DataConfig") -> ImageData:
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
