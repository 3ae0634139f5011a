"""The weights of a peer, between the user's loop and the exchanges that run beside it.

The loop's arrays stay on their devices. Exchanges read them, and leave their changes on the host,
where the next `update` picks them up. So an update for which nothing has come costs nothing, unless
the loop donates its arrays: then exchanges need a copy to read.
"""

import functools
import threading
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np


class _Entry(NamedTuple):
    """One array. Its value is the sum of the first three."""

    latest: jax.Array  # as the loop got it, or a copy
    remainder: jax.Array | None = None  # what a narrow dtype such as bfloat16 has rounded away
    change: np.ndarray | None = None  # from exchanges since the last update
    sign: int = 0  # 1 if the change must not make an element negative, -1 if not positive


class SharedWeights:
    """The arrays of one loop. `update` is for its thread, the other methods are for any."""

    def __init__(self, arrays: Sequence[jax.Array], *, loop_donates: bool = False):
        self.loop_donates = loop_donates
        self._lock = threading.Lock()
        self._entries = [_Entry(self._keep(x)) for x in arrays]

    def update(self, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        """Adds the changes that have come to a step's arrays; it does not wait for a device."""
        results = []
        with self._lock:
            # A deleted array shows that the step donates; from then on exchanges get copies.
            self.loop_donates |= any(entry.latest.is_deleted() for entry in self._entries)
            # One at a time, so that the memory of each change is free for the next result.
            for index, array in enumerate(arrays):
                _, remainder, change, sign = self._entries[index]
                if change is not None:
                    sharding = array.sharding if array.committed else None
                    change = jax.device_put(change, sharding)
                    array, remainder = _apply(array, remainder, change, sign)
                    if sharding not in (None, array.sharding):  # The same, but spelled otherwise.
                        array = jax.device_put(array, sharding)
                self._entries[index] = _Entry(self._keep(array), remainder)
                results.append(array)
        return results

    def read(self) -> list[np.ndarray] | None:
        """Reads the weights in float32 or better; None during the first step that donates."""
        with self._lock:
            # A snapshot, so that the loop does not wait for the transfers to the host.
            entries = self._entries[::-1]
        values = []
        while entries:
            latest, remainder, change, sign = entries.pop()
            try:
                value = np.asarray(latest).astype(wide(latest.dtype), copy=False)
            except RuntimeError:
                if latest.is_deleted():
                    return None
                raise
            if remainder is not None:
                change = np.asarray(remainder) + (0 if change is None else change)
            values.append(value if change is None else _add(value, change, sign, np))
        return values

    def add(self, index: int, change: np.ndarray, sign: int) -> None:
        """Leaves a change of an array for the next `update`; see `_Entry` for the sign."""
        with self._lock:
            entry = self._entries[index]
            if entry.change is not None:
                change += entry.change
            self._entries[index] = entry._replace(change=change, sign=sign)

    def _keep(self, array: jax.Array) -> jax.Array:
        return _copy(array) if self.loop_donates else array


def wide(dtype: Any) -> np.dtype:
    """Returns the dtype in which differences are taken."""
    return jnp.promote_types(dtype, jnp.float32)


def _add(weights: Any, change: Any, sign: Any, xp: Any) -> Any:
    """Returns the changed weights, by `xp`, which is NumPy or ``jax.numpy``."""
    changed = weights + change
    if not xp.iscomplexobj(changed):
        # A change is some steps old. A variance that has fallen since would turn negative, where
        # the mean with another variance is at least half of it.
        crosses_zero = (sign * xp.sign(changed) < 0) & (sign * xp.sign(weights) >= 0)
        changed = xp.where(crosses_zero, weights / 2, changed)
    return xp.where(change == 0, weights, changed)


@functools.partial(jax.jit, donate_argnames="change")
def _apply(
    array: jax.Array, remainder: jax.Array | None, change: jax.Array, sign: Any
) -> tuple[jax.Array, jax.Array | None]:
    """Returns the changed array, and the new remainder if its dtype is narrow."""
    total = change if remainder is None else change + remainder
    changed = _add(array.astype(change.dtype), total, sign, jnp)
    if array.dtype == change.dtype:
        return changed, None
    # Without the barrier XLA may skip the rounding.
    rounded = jax.lax.optimization_barrier(changed.astype(array.dtype))
    return rounded, jnp.where(total == 0, 0, changed - rounded.astype(change.dtype))


_copy = jax.jit(jnp.copy)
