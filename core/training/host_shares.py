"""The rows of a batch that one process reads, when the batch is sharded over several.

Only the sharding that a step gives to its batch tells which rows a process needs. A loader must not
guess it: processes may run independently, or cut their rows from a NumPy batch. On a global array,
``batch[jax.process_index()]`` silently gives the sum of all processes' rows.

A row is one example of a batch. A process's share is the set of batch shards on its devices.
"""

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np


@dataclasses.dataclass(frozen=True)
class Share:
    """The shards of a batch that one process reads; by default the full batch.

    The batch's rows are split into `num_shards` equal, consecutive shards.
    """

    num_shards: int = 1
    shards: tuple[int, ...] = (0,)  # ascending

    @classmethod
    def of(cls, sharding: jax.NamedSharding | None) -> "Share":
        """Returns the shards that this process's devices hold.

        If a batch is sharded over 4 devices, and this process has the last two, the result is
        ``Share(num_shards=4, shards=(2, 3))``.
        """
        if sharding is None:
            return cls()
        if not isinstance(sharding, jax.NamedSharding) or any(sharding.spec[1:]):
            raise ValueError(
                "`sharding` must be a NamedSharding of the first axis alone, such as "
                f'`jax.NamedSharding(mesh, jax.P("data"))`, got {sharding}.'
            )
        if not sharding.addressable_devices:
            raise ValueError(
                f"`sharding` has no device of process {jax.process_index()}; use a mesh of all "
                "devices, or load no batches in this process."
            )
        # Shard a dummy axis, and see which of its slices are on this process's devices.
        length = sharding.num_devices  # which any number of shards divides
        first_axis = sharding.update(spec=jax.P(*sharding.spec[:1]))
        (shard_length,) = first_axis.shard_shape((length,))
        indices = first_axis.addressable_devices_indices_map((length,)).values()
        # Each index is a tuple of one slice, whose start is None if the axis is not divided.
        starts = [index[0].start or 0 for index in indices if index]
        shards = {start // shard_length for start in starts}
        return cls(num_shards=length // shard_length, shards=tuple(sorted(shards)))

    def select_rows(self, num_rows: int) -> np.ndarray:
        """Returns the ascending positions of this share's rows in a batch of `num_rows`."""
        if num_rows % self.num_shards:
            raise ValueError(
                f"`sharding` has {self.num_shards} shards, which must divide the rows of a batch, "
                f"got {num_rows}; change `batch_size`."
            )
        rows_by_shard = np.arange(num_rows).reshape(self.num_shards, -1)
        return rows_by_shard[list(self.shards)].ravel()


@contextlib.contextmanager
def reading_shares(batches: Any, sharding: jax.NamedSharding | None) -> Iterator[None]:
    """Lets one of our loaders read only this process's share, while a step consumes its batches.

    Nothing changes for a step on one process's devices, for other iterators, or for a loader that
    has a sharding.

    Args:
        batches: any iterator.
        sharding: the sharding that the step gives to each array of a batch, if it is known.
    """
    is_gossamer_loader = hasattr(batches, "set_sharding")  # a method of `loader.Loader`
    if (
        sharding is None
        or sharding.is_fully_addressable
        or not is_gossamer_loader
        or batches.sharding
    ):
        yield
        return
    batches.set_sharding(sharding)
    try:
        yield
    finally:
        batches.set_sharding(None)
