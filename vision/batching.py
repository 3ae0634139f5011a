"""Batches of images for a user's own training loop, from the loader of the training command."""

from collections.abc import Iterator
from typing import Any, Literal

import jax
import numpy as np

from ..core.guards import extras
from ..core.training.readers import count_readers
from . import loader
from .config import Changes
from .image_data import ImageData
from .loader import Batch

with extras.needed("datasets"):
    import grain


def batches(
    data: ImageData,
    *,
    batch_size: int,
    num_devices: int | None = None,
    size: int = 32,
    shift: int = 4,
    flip: bool = False,
    crop: bool = False,
    mixup: float = 0.0,
    seed: int = 0,
    sharding: jax.NamedSharding | None = None,
    num_readers: int | None = None,
) -> grain.DatasetIterator[Batch]:
    """Returns endless, shuffled and augmented batches of the training images.

    The batches depend only on the data and the arguments, so ``get_state()`` and
    ``set_state(state)`` resume the iterator exactly, also with other `num_devices`, `sharding` and
    `num_readers`. Any other change is refused. An epoch drops the images that fill no batch.

    The defaults keep all of an image, and its orientation. ``flip=True, crop=True`` is the
    augmentation of the DPSGD and ScaleCom papers: for CIFAR-10 padding, cropping and flipping, and
    with ``size=224`` ImageNet's random resized crops.

    Args:
        data: the dataset, from `open_data`.
        batch_size: number of images in a batch, summed over all devices.
        num_devices: size of a leading axis for `jax.pmap` or `jax.shard_map`; None adds no axis.
        size: height and width of the result, in pixels. A smaller image is framed with black.
        shift: largest random shift of an image, in pixels; not applied to a crop.
        flip: whether to mirror half of the images from left to right. Use it only if no class
            depends on the direction, as those of arrows, letters and digits do.
        crop: whether an image that is larger than `size` gives a random crop of 8 to 100% of its
            area. By default the whole image is resized to the square.
        mixup: parameter of the beta distribution of mixup, such as 0.2; 0 disables mixup.
        seed: random seed of the order and the augmentation.
        sharding: of the first axis, such as ``jax.NamedSharding(mesh, jax.P("data"))``. The arrays
            are then global JAX arrays, of which each process reads only the rows of its devices.
            By default they are whole NumPy arrays. `training.fit` finds the sharding of a step of
            `parallelize` itself.
        num_readers: most threads or processes that load batches; by default one for each core.
            0 loads them in the calling thread.

    Returns:
        An iterator of dicts. ``images`` is float32 ``[num_devices, batch_size // num_devices, size,
        size, channels]``, standardized by ``data.scale``. ``targets`` has the probability of each
        class, ``[num_devices, batch_size // num_devices, classes]``.

    Example:
        >>> data = gossamer.vision.open_data("fashion")
        >>> stream = gossamer.vision.batches(data, batch_size=128, num_devices=4, flip=True)
        >>> jax.tree.map(np.shape, next(stream))
        {'images': (4, 32, 32, 32, 1), 'targets': (4, 32, 10)}
    """
    if shift < 0:
        raise ValueError(f"`shift` must be at least 0, got {shift}.")
    _check_devices(batch_size, num_devices)
    arguments: dict[str, Any] = {
        "batch_size": batch_size,
        "size": size,
        "shift": shift,
        "seed": seed,
    }
    arguments |= {"flip": bool(flip), "crop": bool(crop), "mixup": float(mixup)}
    return loader.batches(
        data,
        batch_size=batch_size,
        size=size,
        num_learners=num_devices,
        changes=Changes(padding=shift, flip=flip, mixup=mixup),
        seed=seed,
        whole_images=not crop,
        num_threads=count_readers(num_readers),
        sharding=sharding,
        arguments=arguments | {"data": np.asarray(data.train.labels)},
    )


def evaluation_batches(
    data: ImageData,
    split: Literal["train", "test"] = "test",
    *,
    batch_size: int,
    num_devices: int | None = None,
    size: int = 32,
    crop: bool = False,
) -> Iterator[Batch]:
    """Returns one pass over a split, in order and without augmentation.

    All batches have one shape. The rows that only fill the last batch have `targets` of zero, so
    they add nothing to a sum of cross-entropies or of correct predictions.

    Args:
        data: the dataset, from `open_data`.
        split: "test", or "train", for instance to estimate the statistics of batch normalization.
        batch_size: number of images in a batch, summed over all devices.
        num_devices: size of a leading axis for `jax.pmap` or `jax.shard_map`; None adds no axis.
        size: height and width of the result, in pixels, as in training.
        crop: whether training used crops. An image that is larger than `size` then gives its
            center, as is usual for ImageNet.

    Returns:
        An iterator of dicts with ``images`` and ``targets``, in the layout of `batches`.

    Example:
        >>> data = gossamer.vision.open_data("fashion")
        >>> stream = gossamer.vision.evaluation_batches(data, batch_size=300)
        >>> int(sum(batch["targets"].sum() for batch in stream)), len(data.test)
        (2000, 2000)
    """
    if split not in ("train", "test"):
        raise ValueError(f"`split` must be 'train' or 'test', got {split!r}.")
    _check_devices(batch_size, num_devices)

    def finish(batch: Batch, is_real: np.ndarray) -> Batch:
        batch["targets"][~is_real] = 0
        return loader.split_rows(batch, num_devices)

    pairs = loader.evaluation_batches(
        data, split, batch_size=batch_size, size=size, whole_images=not crop
    )
    return (finish(*pair) for pair in pairs)


def _check_devices(batch_size: int, num_devices: int | None) -> None:
    devices = 1 if num_devices is None else num_devices
    if devices < 1 or batch_size < 1 or batch_size % devices:
        raise ValueError(
            f"`batch_size` must be a positive multiple of `num_devices`, got {batch_size} and "
            f"{num_devices}."
        )
