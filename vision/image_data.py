"""Labeled images in two splits, wherever they are stored.

Images are uint8 or uint16 ``[height, width, channels]``, read by random access; `loader` makes
batches of them. `rules` (`ImageRules`) is the version of the code that lists, splits and decodes
images; a training run stores its version, so that later releases give it the same pixels and the
same split.
"""

import os
import pathlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, Protocol, runtime_checkable

import numpy as np

from .image_files.image_rules import ImageRules, keeps_depth
from .scales import GRAY_SCALE, IMAGENET_SCALE, Scale


class Depth(NamedTuple):
    """The 16-bit files among a split's images."""

    share: float  # from 0 to 1
    scale: Scale | None  # of the images, if most of them have 16 bits


@runtime_checkable
class Decoder(Protocol):
    """An `Images.read` that decodes files. Any other one gives pixels, which no rules change."""

    def __call__(self, index: int, /) -> np.ndarray:
        """See `Images.read`."""
        ...

    def with_rules(self, rules: ImageRules, pixel_bits: int | None) -> "Decoder":
        """Returns a reader of the same files that decodes by `rules` and `pixel_bits`."""
        ...

    def measure_depth(self) -> Depth:
        """Measures the share of 16-bit files, and their scale, on a sample."""
        ...


@dataclass(frozen=True)
class Draw:
    """How held-out images were drawn from a folder without a test set."""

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
        if not isinstance(self.read, Decoder):
            return self
        return replace(self, read=self.read.with_rules(rules, pixel_bits))

    def measure_depth(self) -> Depth:
        """Finds the share of 16-bit files among the images, and the scale of a split of them."""
        return self.read.measure_depth() if isinstance(self.read, Decoder) else Depth(0, None)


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
            scale = get_usual_scale(self.num_channels)
        elif not scale.is_measured and keeps_depth(rules, pixel_bits):
            scale = train.measure_depth().scale or scale
        return replace(self, train=train, test=test, scale=scale)


def get_usual_scale(num_channels: int) -> Scale:
    """Returns the scale of 8-bit photographs, gray or in color."""
    return GRAY_SCALE if num_channels == 1 else IMAGENET_SCALE
