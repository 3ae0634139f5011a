"""The iterator of `speech.batches` and `vision.batches`: sharded over hosts, and resumable.

A batch depends only on the loader's arguments and on its number, and a row not on the other rows
that are read with it. So the state is the same in all processes, and suits any number of them.

A row is one example of a batch. A `Share` names the shards of a batch that this process reads:
those on its devices. A whole batch is the full, unsharded one.
"""

import functools
import json
import sys
import zlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from .. import processes
from ..guards import user_warnings
from .host_shares import Share
from .readers import ReadAhead

Batch = dict[str, Any]
Load = Callable[[int, Share], dict[str, np.ndarray]]

_INT32_LIMIT = 2**31  # A state has only integers that every checkpoint format and JAX can hold.
_TRAINING_BATCHES = 10  # Fewer are drawn to initialize or calibrate a model.


class Loader(ReadAhead):
    """An iterator over numbered batches, of which each process reads the rows of its devices.

    Args:
        load: ``load(number, share)`` returns arrays ``[rows, ...]`` of only the rows
            ``share.select_rows(num_rows)`` of that batch. Threads call it at once.
        num_readers: see `ReadAhead`.
        num_devices: size of a leading device axis; None adds no axis.
        sharding: of the first axis; batches are then global arrays. None gives whole NumPy batches.
        arguments: all that the batches depend on, by the names that the user knows: JSON values or
            NumPy arrays. A state with other values is refused.
        length: see `ReadAhead`.
        copies: see `ReadAhead`.
    """

    def __init__(
        self,
        load: Load,
        num_readers: int,
        *,
        num_devices: int | None = None,
        sharding: jax.NamedSharding | None = None,
        arguments: Mapping[str, Any] | None = None,
        length: int = sys.maxsize,
        copies: bool = True,
    ):
        """Sets up reading at batch 0; no batch is read before the first `next`."""
        self._load, self._num_devices = load, num_devices
        self._checksums = {name: _checksum(value) for name, value in (arguments or {}).items()}
        self._num_unsharded_batches = 0
        super().__init__(self._bind(Share()), num_readers, length=length, copies=copies)
        self.set_sharding(sharding)

    def __next__(self) -> Batch:
        batch = super().__next__()
        if self.sharding is None:
            self._count_unsharded_batch()
        return {name: self._arrange(rows) for name, rows in batch.items()}

    def set_sharding(self, sharding: jax.NamedSharding | None) -> None:
        """Changes the sharding of the batches that follow."""
        share = Share.of(sharding)
        if self._num_devices is not None and self._num_devices % share.num_shards:
            raise ValueError(
                f"`num_devices` must be a multiple of the {share.num_shards} shards of `sharding`, "
                f"got {self._num_devices}; it counts the devices of all hosts."
            )
        self.close()  # drops the batches that were read ahead with the old share
        self.sharding, self._share, self._read = sharding, share, self._bind(share)

    def get_state(self) -> dict[str, Any]:
        """Returns the position, and checksums of the arguments, for a checkpoint."""
        state = super().get_state()
        return state | {"arguments": dict(self._checksums)} if self._checksums else state

    def set_state(self, state: dict[str, Any]) -> None:
        """Seeks to a saved position, after checking that it was saved with the same arguments.

        States of releases up to 0.11.0 have no arguments to compare.
        """
        if "position" in state:  # the name in the checkpoints of hybrids that these releases began
            state = {"next_index": state["position"]}
        stored = state.get("arguments", self._checksums)  # a checksum for each argument's name
        names = sorted(stored.keys() | self._checksums.keys()) if self._checksums else []
        differing = [f"`{name}`" for name in names if stored.get(name) != self._checksums.get(name)]
        if differing:
            raise ValueError(
                f"`state` is of batches with another {', '.join(differing)}, so its position "
                "would repeat or skip examples here. Pass the same arguments and data as then, or "
                "start a new run. To go to that batch number anyway, pass "
                '`batches.get_state() | {"next_index": state["next_index"]}`.'
            )
        super().set_state(state)

    def _bind(self, share: Share) -> Callable[[int], dict[str, np.ndarray]]:
        """Returns a picklable ``load(number)`` that reads only the rows of `share`."""
        return functools.partial(_load_share, self._load, share)

    def _arrange(self, rows: np.ndarray) -> Any:
        """Adds the device axis to this process's rows; with a sharding, returns a global array.

        With ``num_devices=4``, a process that holds one of two shards turns its rows [16, ...] into
        [2, 8, ...], which is its part of the global array [4, 8, ...].
        """
        num_shards = self._share.num_shards
        num_local_shards = len(self._share.shards)
        if self._num_devices is not None:
            devices_per_shard = self._num_devices // num_shards
            local_devices = devices_per_shard * num_local_shards
            rows = rows.reshape(local_devices, len(rows) // local_devices, *rows.shape[1:])
        if self.sharding is None:
            return rows
        shard_length = len(rows) // num_local_shards
        global_shape = shard_length * num_shards, *rows.shape[1:]
        return jax.make_array_from_process_local_data(self.sharding, rows, global_shape)

    def _count_unsharded_batch(self) -> None:
        """Counts unsharded batches; logs a hint if several processes seem to train on them.

        The hint is logged once, and is no error, since the processes may be independent runs.
        """
        self._num_unsharded_batches += 1
        # Training draws many batches from an endless loader; initialization and evaluation do not.
        is_training = (
            self._num_unsharded_batches == _TRAINING_BATCHES and self._length == sys.maxsize
        )
        if is_training and jax.distributed.is_initialized() and processes.are_several():
            user_warnings.log(
                "every process reads whole batches, and with the same seed the same rows. If the "
                "processes train one model, pass `sharding` to `batches`, so that each reads its "
                "share."
            )


def _load_share(load: Load, share: Share, number: int) -> dict[str, np.ndarray]:
    return load(number, share)


def _checksum(value: Any) -> int:
    """Returns a CRC of a JSON value or a NumPy array, which is the same on every machine."""
    if isinstance(value, np.ndarray):
        content = value.astype("<f8").tobytes()
    else:
        content = json.dumps(value, sort_keys=True, default=lambda x: x.tolist()).encode()
    return zlib.crc32(content) % _INT32_LIMIT
