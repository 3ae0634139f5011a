"""Batches of images for training and evaluation, on grain.

Batch ``i`` is a pure function of the seed, so the iterator's state is one index.  An epoch drops
the images that fill no batch.  Images are loaded and augmented in the background.  All that is
random is drawn for the whole batch beforehand, so a host can read any of the rows.

A batch is a dict with

    images    [batch, size, size, channels] float32 of zero mean and unit variance
    targets   [batch, classes] float32, the probability of each class

and, with ``num_learners``, a leading axis that gives every learner its own shard of the rows.
"""

import dataclasses
import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal

import jax
import numpy as np

from ..core.guards import extras
from ..core.training import row_reader
from ..core.training.host_shares import Share
from ..core.training.loader import Load, Loader
from ..core.training.numbered_batches import LearnerRows
from . import augmentation, cropping, records
from .config import Changes
from .image_data import ImageData, Images

with extras.needed("datasets"):
    import grain

Batch = dict[str, np.ndarray]


@dataclasses.dataclass(frozen=True)
class _Draw:
    """How one row of a batch is augmented."""

    offset: tuple[int, int]  # of an image that is not cropped, in pixels
    flips: bool
    crop: np.ndarray  # uniform numbers, see `cropping.choose_box`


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
    sharding: jax.NamedSharding | None = None,
    arguments: Mapping[str, Any] | None = None,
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
        sharding: see `Loader`.
        arguments: see `Loader`; a run folder checks them itself.

    Example:
        >>> from gossamer.vision import open_data
        >>> from gossamer.vision.loader import batches
        >>> stream = batches(open_data("fashion"), batch_size=128, num_learners=4)
        >>> next(stream)["images"].shape
        (4, 32, 32, 32, 1)
    """
    load = _prepare(
        data,
        batch_size=batch_size,
        size=size,
        num_learners=num_learners,
        changes=changes,
        seed=seed,
        whole_images=whole_images,
        concurrent=num_threads > 0,
    )
    return Loader(
        load, num_threads, num_devices=num_learners, sharding=sharding, arguments=arguments
    )


def learner_batches(
    data: ImageData, *, num_learners: int, **options: Any
) -> Callable[[int, int], Batch]:
    """Training batches by random access, ``(learner, step) -> batch``; options as in `batches`."""
    load = _prepare(data, num_learners=num_learners, **options)
    return LearnerRows(lambda number: split_rows(load(number, Share()), num_learners))


def _prepare(
    data: ImageData,
    *,
    batch_size: int,
    size: int = 32,
    num_learners: int | None = None,
    changes: Changes | None = None,
    seed: int = 0,
    whole_images: bool = True,
    concurrent: bool = True,
) -> Load:
    """Checks the options; returns ``load(number, share)``, whose batches have no learner axis."""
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

    plan, source, scale = _Plan(len(data.train), batch_size, seed), data.train.read, data.scale
    dtype = np.float32 if scale.is_measured else np.uint8
    read_rows = row_reader.RowReader(concurrent)

    def augment(index: int, fetched: bytes | np.ndarray, draw: _Draw) -> np.ndarray:
        """Decodes a training image, shifts or crops it to `size`, and perhaps flips it."""
        needs_pixels = whole_images or scale.is_measured
        image = records.open_fetched(source, index, fetched, None if needs_pixels else size)
        if isinstance(image, np.ndarray):
            image = scale.before_framing(image)
        if whole_images:
            image = augmentation.shrink(np.asarray(image), size)
        height, width = cropping.sides(image)
        if max(height, width) <= size:
            pixels = augmentation.shift(np.asarray(image), size, draw.offset)
        else:
            box = cropping.choose_box(height, width, draw.crop.tolist())
            try:
                pixels = cropping.crop(image, box, size)
            except ValueError:
                source(index)  # Its error names the damaged set, and the remedy.
                raise
        return augmentation.flip(pixels) if draw.flips else pixels

    def load(number: int, share: Share) -> Batch:
        # Seeded by the batch's number, so that a resumed run augments its images alike.
        generator = np.random.default_rng([seed, 1, number])
        chosen = plan[number]
        crops = np.random.default_rng([seed, 2, number]).random((batch_size, cropping.NUM_DRAWS))
        draws = [_draw(changes, generator, crop) for crop in crops]

        def read(rows: np.ndarray) -> Batch:
            # Filled in place: memory that a list of images has freed is slow to get again.
            images = np.empty((len(rows), size, size, data.num_channels), dtype)
            # A few files at a time, since those of a whole batch may fill gigabytes.
            for start in range(0, len(rows), row_reader.NUM_THREADS):
                part = rows[start : start + row_reader.NUM_THREADS]
                files = read_rows(functools.partial(records.fetch, source), chosen[part].tolist())
                for place, (row, file) in enumerate(zip(part, files, strict=True), start):
                    np.copyto(images[place], augment(int(chosen[row]), file, draws[row]))
            return _finish(data, images, data.train.labels[chosen[rows]])

        rows = share.select_rows(batch_size)
        if not changes.mixup:
            return read(rows)
        # Partners come from the whole batch, so a host also reads those of its own rows.
        weight, partners = augmentation.draw_mixup(batch_size, changes.mixup, generator)
        needed = np.union1d(rows, partners[rows])
        own, other = np.searchsorted(needed, [rows, partners[rows]])
        return {
            name: augmentation.blend(x[own], x[other], weight) for name, x in read(needed).items()
        }

    return load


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
        pixels = (data.scale.before_framing(source.read(i)) for i in indices.tolist())
        images = np.stack([augmentation.place(x, size, whole=whole_images) for x in pixels])
        yield _finish(data, images, source.labels[indices]), valid


def _draw(changes: Changes, generator: np.random.Generator, crop: np.ndarray) -> _Draw:
    down = int(generator.integers(-changes.padding, changes.padding + 1))
    right = int(generator.integers(-changes.padding, changes.padding + 1))
    return _Draw((down, right), flips=changes.flip and generator.random() < 0.5, crop=crop)


def _finish(data: ImageData, images: np.ndarray, labels: np.ndarray) -> Batch:
    """A batch of standardized images and one-hot targets."""
    targets = np.zeros((len(labels), len(data.class_names)), np.float32)
    targets[np.arange(len(labels)), labels] = 1
    return {"images": data.scale.after_framing(images), "targets": targets}
