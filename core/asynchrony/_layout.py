"""The arrays that peers share, taken out of a user's tree and put back into it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh

Description = dict[str, str]  # what peers must agree on, by its name
_MOST_NAMED = 3  # differences in one message


class Rest(NamedTuple):
    """A tree without its shared arrays."""

    structure: Any
    leaves: list[Any]  # None where a shared array belongs
    shared: dict[int, jax.ShapeDtypeStruct]  # by position, with the sharding of committed arrays

    def fill(self, arrays: Sequence[Any]) -> Any:
        """The tree with these arrays, each on the devices of the one that it replaces."""
        leaves = list(self.leaves)
        for (position, like), x in zip(self.shared.items(), arrays, strict=True):
            is_placed = isinstance(x, jax.Array) and like.sharding in (None, x.sharding)
            leaves[position] = x if is_placed else jax.device_put(x, like.sharding)
        return jax.tree.unflatten(self.structure, leaves)

    def types(self) -> list[tuple[tuple[int, ...], Any]]:
        """Shapes and dtypes of the shared arrays."""
        return [(like.shape, like.dtype) for like in self.shared.values()]

    def describe(self, name: str) -> Description:
        """Dtype and shape of each shared array by its path, in a tree that is called `name`."""
        paths = [path for path, _ in jax.tree.leaves_with_path(self._with_positions())]
        return {
            f"{name}{jax.tree_util.keystr(paths[position])}": f"{like.dtype}{list(like.shape)}"
            for position, like in self.shared.items()
        }

    def _with_positions(self) -> Any:
        return jax.tree.unflatten(self.structure, range(len(self.leaves)))


def is_weight(leaf: Any) -> bool:
    """Whether a leaf has a mean. Counters, random keys, functions and Python's numbers have not."""
    return _is_array(leaf) and jnp.issubdtype(leaf.dtype, jnp.inexact)


def is_state(leaf: Any) -> bool:
    """Whether a newcomer takes this leaf of an optimizer's state; it keeps its own random keys."""
    return _is_array(leaf) and not jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def split(tree: Any, is_shared: Callable[[Any], bool]) -> tuple[list[Any], Rest]:
    """The shared arrays of a tree, and the rest."""
    leaves, structure = jax.tree.flatten(tree)
    arrays, shared = [], {}
    for position, leaf in enumerate(leaves):
        if not is_shared(leaf):
            continue
        if isinstance(leaf, Tracer):
            raise TypeError("a peer takes arrays, not tracers; call it outside of `jax.jit`.")
        if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
            raise ValueError("a peer is one process, and takes no arrays of `jax.distributed`.")
        sharding = leaf.sharding if isinstance(leaf, jax.Array) and leaf.committed else None
        dtype = jax.dtypes.canonicalize_dtype(leaf.dtype)
        shared[position] = jax.ShapeDtypeStruct(leaf.shape, dtype, sharding=sharding)
        arrays.append(leaf)
        leaves[position] = None
    return arrays, Rest(structure, leaves, shared)


def gather(arrays: list[Any], rest: Rest) -> list[Any]:
    """The arrays of `split` on one device, where one program can take them all.

    Such a program must run under ``jax.set_mesh(None)``, since the user may have set a mesh.
    """
    shardings = {like.sharding for like in rest.shared.values()} - {None}
    devices = {device for sharding in shardings for device in sharding.device_set}
    if len(devices) < 2 and not any(isinstance(x, jax.NamedSharding) for x in shardings):
        return arrays
    first = Mesh([min(devices, key=lambda device: device.id)], ("peer",))
    return jax.device_put(arrays, jax.NamedSharding(first, jax.P()))


def differences(mine: Mapping[str, str], theirs: Mapping[str, str], where: str) -> str:
    """Names the first things in which two descriptions differ; empty if there are none."""
    names = [name for name in {**mine, **theirs} if mine.get(name) != theirs.get(name)]
    if not names and list(mine) != list(theirs):
        return f"the arrays have another order here than {where}"
    named = [
        f"{name} is {mine.get(name, 'absent')} here and {theirs.get(name, 'absent')} {where}"
        for name in names[:_MOST_NAMED]
    ]
    more = f" (and {len(names) - _MOST_NAMED} more)" if len(names) > _MOST_NAMED else ""
    return ", ".join(named) + more


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray | np.generic)
