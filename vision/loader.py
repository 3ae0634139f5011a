"""Batches of images for training and evaluation, on grain.

Batch ``i`` is a pure function of the seed, so the iterator's state is one index.  An epoch drops
the images that fill no batch.  Images are loaded and augmented in the background.

A batch is a dict with

    images    [batch, size, size, channels] float32 of zero mean and unit variance
    targets   [batch, classes] float32, the probability of each class

and, with ``num_learners``, a leading axis that gives every learner its own shard of the rows.
"""

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any, Literal

import numpy as np
from PIL import Image

from ..core.guards import extras
from ..core.training.numbered_batches import LearnerRows
from ..core.training.readers import ReadAhead
from . import augmentation, records
from .config import Changes
from .data import ImageData, Images

with extras.needed("datasets"):
    import grain

Batch = dict[str, np.ndarray]


class _Plan:
    """The images of each batch, by random access and without end."""

    def __init__(self, num_images: int, batch_size: int, seed: int):
        self._num_images, self._batch_size, self._seed = num_images, batch_size, seed
        self._order = functools.lru_cache(maxsize=2)(self._draw_order)

    def __reduce__(self) -> Any:  # for learners in other processes
        return _Plan, (self._num_images, self._batch_size, self._seed)

    def __len__(self) -> int:
        return sys.maxsize

    def __getitem__(self, index: int) -> np.ndarray:
        epoch, batch = divmod(index, self._num_images // self._batch_size)
        return self._order(epoch)[batch * self._batch_size :][: self._batch_size]

    def _draw_order(self, epoch: int) -> np.ndarray:
        return np.random.default_rng([self._seed, 0, epoch]).permutation(self._num_images)


def batches(
    data: ImageData,
    *,
    batch_size: int,
    size: int = 32,
    num_learners: int | None = None,
    changes: Changes | None = None,
    seed: int = 0,
    num_threads: int = 2,
    whole_images: bool = True,
) -> grain.DatasetIterator[Batch]:
    """Endless training batches, with ``get_state()`` and ``set_state(state)`` to resume.

    Args:
        data: the data set, whose training images are read.
        batch_size: rows of a batch, over all learners.
        size: sides of the images that the network sees.
        num_learners: adds the leading axis; must divide `batch_size`.
        changes: data augmentation; by default `Changes()`.
        seed: of the order and the augmentation.
        num_threads: background readers; 0 reads in the calling thread. More than four become
            processes, once four threads have proved too slow.
        whole_images: whether large images are scaled to `size` and shifted, instead of cropped.

    Example:
        >>> from gossamer.vision import open_data
        >>> from gossamer.vision.loader import batches
        >>> stream = batches(open_data("fashion"), batch_size=128, num_learners=4)
        >>> next(stream)["images"].shape
        (4, 32, 32, 32, 1)
    """
    plan, load = _prepare(
        data,
        batch_size=batch_size,
        size=size,
        num_learners=num_learners,
        changes=changes,
        seed=seed,
        whole_images=whole_images,
    )
    return ReadAhead(lambda number: load(number, plan[number]), num_threads)


def learner_batches(
    data: ImageData, *, num_learners: int, **options: Any
) -> Callable[[int, int], Batch]:
    """Training batches by random access, ``(learner, step) -> batch``; options as in `batches`."""
    plan, load = _prepare(data, num_learners=num_learners, **options)
    return LearnerRows(lambda number: load(number, plan[number]))


def _prepare(
    data: ImageData,
    *,
    batch_size: int,
    size: int = 32,
    num_learners: int | None = None,
    changes: Changes | None = None,
    seed: int = 0,
    whole_images: bool = True,
) -> tuple[_Plan, Callable[[int, np.ndarray], Batch]]:
    """Checks the options; returns which images each batch has, and ``load(index, images)``."""
    changes = changes or Changes()
    changes.check()
    if not 1 <= batch_size <= len(data.train):
        raise ValueError(
            f"`batch_size` must be in [1, {len(data.train)}], the number of images for training, "
            f"got {batch_size}."
        )
    if num_learners is not None and (num_learners < 1 or batch_size % num_learners):
        raise ValueError(
            f"`batch_size` must be divisible by the number of learners, got {batch_size} for "
            f"{num_learners}."
        )

    def load(index: int, chosen: np.ndarray) -> Batch:
        """Reads and augments the `chosen` training images as batch number `index`."""
        # Seeded by the batch's index, so that a resumed run augments its images alike.
        generator = np.random.default_rng([seed, 1, index])
        if whole_images:
            originals = (augmentation.shrink(data.train.read(i), size) for i in chosen)
        else:
            originals = map(records.for_cropping(data.train.read), chosen)
        images = np.stack([_change(image, size, changes, generator) for image in originals])
        batch = _finish(data, images, data.train.labels[chosen])
        if changes.mixup:
            batch["images"], batch["targets"] = augmentation.mixup(
                batch["images"], batch["targets"], changes.mixup, generator
            )
        return split_rows(batch, num_learners)

    return _Plan(len(data.train), batch_size, seed), load


def split_rows(batch: Batch, num_learners: int | None) -> Batch:
    """Gives each learner an equal part of the rows, along a new leading axis; None adds no axis."""
    if num_learners is None:
        return batch
    return {name: x.reshape(num_learners, -1, *x.shape[1:]) for name, x in batch.items()}


def evaluation_batches(
    data: ImageData,
    split: Literal["train", "test"] = "test",
    *,
    batch_size: int,
    size: int = 32,
    number: int | None = None,
    whole_images: bool = True,
) -> Iterator[tuple[Batch, np.ndarray]]:
    """One pass without augmentation, in the order of the split.

    Args:
        data: the data set.
        split: "train" or "test".
        batch_size: rows of a batch.
        size: sides of the images that the network sees.
        number: of images, from the first; None for all.
        whole_images: whether large images are scaled to `size`, instead of cropped.

    Yields:
        A batch, and ``[batch]`` bool: False marks rows that only fill the last batch.
    """
    source: Images = getattr(data, split)
    total = len(source) if number is None else min(number, len(source))
    for start in range(0, total, batch_size):
        indices = np.arange(start, start + batch_size)
        valid = indices < total
        indices = np.minimum(indices, total - 1)
        images = np.stack(
            [augmentation.place(source.read(i), size, whole=whole_images) for i in indices]
        )
        yield _finish(data, images, source.labels[indices]), valid


def _change(
    image: np.ndarray | Image.Image, size: int, changes: Changes, generator: np.random.Generator
) -> np.ndarray:
    """Augments a training image: a random shift or crop to `size`, and perhaps a flip."""
    if max(augmentation.sides(image)) <= size:
        image = augmentation.shift(np.asarray(image), size, changes.padding, generator)
    else:
        image = augmentation.random_part(image, size, generator)
    return augmentation.flip(image) if changes.flip and generator.random() < 0.5 else image


def _finish(data: ImageData, images: np.ndarray, labels: np.ndarray) -> Batch:
    """A batch of standardized images and one-hot targets."""
    targets = np.zeros((len(labels), len(data.class_names)), np.float32)
    targets[np.arange(len(labels)), labels] = 1
    return {
        "images": augmentation.normalize(images, data.scale.mean, data.scale.std),
        "targets": targets,
    }
