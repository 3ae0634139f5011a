"""The arrays that peers share, taken out of a user's tree and put back into it.

A module of nnx is a graph, whose variables may be tied to each other and held by views and cached
steps. So nnx itself takes it apart, and its variables change in place.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

Description = dict[str, str]  # what peers must agree on, by its name
Path = tuple[Any, ...]  # the keys of `jax.tree_util`
_MOST_NAMED = 3  # differences in one message
_OPT_STATE = "opt_state"  # the field of flax's TrainState and of nnx.Optimizer


class _Slot(NamedTuple):
    """Where a shared array belongs."""

    path: Path
    shape: tuple[int, ...]
    dtype: Any
    sharding: jax.sharding.Sharding | None  # of a committed array


class Rest(NamedTuple):
    """A tree without its shared arrays."""

    modules: dict[str, Any]  # of nnx, by their paths
    structure: Any  # of the tree, and of the state of its modules
    leaves: list[Any]  # None where a shared array belongs
    slots: dict[int, _Slot]  # by position among the leaves

    def fill(self, arrays: Sequence[jax.Array]) -> Any:
        """Puts arrays into the tree. Its modules of nnx are the user's own, which change."""
        return self._fill(arrays, self.modules)

    def fill_copy(self, arrays: Sequence[jax.Array]) -> Any:
        """Puts arrays into the tree, with new modules of nnx in place of the user's."""
        return self._fill(arrays, _nnx().clone(self.modules) if self.modules else {})

    def place(self, arrays: Sequence[Any]) -> list[jax.Array]:
        """Gives arrays from the host the dtypes and devices of the arrays that they replace."""
        return [
            jax.device_put(np.asarray(array, slot.dtype), slot.sharding)
            for array, slot in zip(arrays, self.slots.values(), strict=True)
        ]

    def types(self) -> list[tuple[tuple[int, ...], Any]]:
        """Lists the shapes and dtypes of the shared arrays."""
        return [(slot.shape, slot.dtype) for slot in self.slots.values()]

    def describe(self, name: str) -> Description:
        """Gives dtype and shape of each shared array by its path, in a tree called `name`."""
        return {
            name + _spell(slot.path): f"{slot.dtype}{list(slot.shape)}"
            for slot in self.slots.values()
        }

    def _fill(self, arrays: Sequence[jax.Array], modules: dict[str, Any]) -> Any:
        leaves = list(self.leaves)
        for position, array in zip(self.slots, arrays, strict=True):
            leaves[position] = array
        if modules:
            # The modules are leaves too: put their clones, if any, in their places.
            new_module = {id(self.modules[path]): module for path, module in modules.items()}
            leaves = [new_module.get(id(leaf), leaf) for leaf in leaves]
        tree, state = jax.tree.unflatten(self.structure, leaves)
        if modules:
            _nnx().update(modules, state)
        return tree


def split_weights(tree: Any) -> tuple[list[Any], Rest]:
    """Returns the arrays that are averaged, and the rest.

    Counters, random keys, functions and Python's numbers have no mean. Nor has an optimizer's
    state: noise in Adam's first moment, divided by a second moment near zero, is a huge step.
    """

    def is_weight(path: Path, array: Any) -> bool:
        names = (getattr(key, "name", None) or getattr(key, "key", None) for key in path)
        return jnp.issubdtype(array.dtype, jnp.inexact) and _OPT_STATE not in names

    return _split(tree, is_weight, lambda node: _is_module(node) or _is_of_optax(node))


def split_opt_state(tree: Any) -> tuple[list[Any], Rest]:
    """Splits off the arrays of an optimizer's state that a newcomer takes: all but random keys."""
    return _split(tree, lambda _, x: not jnp.issubdtype(x.dtype, jax.dtypes.prng_key), _is_module)


def differences(mine: Mapping[str, str], theirs: Mapping[str, str], where: str) -> str:
    """Names the first things in which two descriptions differ; empty if there are none."""
    names = [name for name in {**mine, **theirs} if mine.get(name) != theirs.get(name)]
    if not names and list(mine) != list(theirs):
        return f"the arrays are in a different order here than {where}"
    named = [
        f"{name} is {mine.get(name, 'absent')} here and {theirs.get(name, 'absent')} {where}"
        for name in names[:_MOST_NAMED]
    ]
    more = f" (and {len(names) - _MOST_NAMED} more)" if len(names) > _MOST_NAMED else ""
    return ", ".join(named) + more


def _split(
    tree: Any, is_shared: Callable[[Path, Any], bool], is_leaf: Callable[[Any], bool]
) -> tuple[list[Any], Rest]:
    outer = jax.tree.leaves_with_path(tree, is_leaf=is_leaf)
    modules = {jax.tree_util.keystr(path): leaf for path, leaf in outer if _is_module(leaf)}
    state = _nnx().state(modules) if modules else None  # which has a tied variable once
    found, structure = jax.tree.flatten_with_path((tree, state), is_leaf=is_leaf)

    arrays, leaves, slots = [], [], {}
    for path, leaf in found:
        if isinstance(leaf, jax.Array | np.ndarray | np.generic) and is_shared(path, leaf):
            slots[len(leaves)] = _slot_of(path, leaf)
            arrays.append(leaf)
            leaves.append(None)
        else:
            leaves.append(leaf)
    return arrays, Rest(modules, structure, leaves, slots)


def _slot_of(path: Path, array: Any) -> _Slot:
    if isinstance(array, Tracer):
        raise TypeError(
            "`Peer` methods need concrete arrays, not tracers. Call `mix` and `start` outside "
            "`jax.jit`."
        )
    if isinstance(array, jax.Array) and not array.is_fully_addressable:
        raise ValueError(
            "each peer is a single process, so it cannot use arrays that are sharded across "
            "processes with `jax.distributed`. Pass arrays that are stored only on this process's "
            "devices."
        )
    sharding = array.sharding if isinstance(array, jax.Array) and array.committed else None
    return _Slot(path, array.shape, jax.dtypes.canonicalize_dtype(array.dtype), sharding)


def _spell(path: Path) -> str:
    """Turns a path in the pair of tree and state into the path in the user's tree."""
    part, *keys = path
    if part.idx == 0:  # the tree; else the state of its modules, by their paths
        return jax.tree_util.keystr(tuple(keys))
    module, *inside = keys
    return f"{module.key}.{jax.tree_util.keystr(tuple(inside), simple=True, separator='.')}"


def _nnx() -> Any:
    """Returns the package flax.nnx, if the program has imported it."""
    return sys.modules.get("flax.nnx")


def _is_module(node: Any) -> bool:
    nnx = _nnx()
    return nnx is not None and isinstance(node, nnx.Pytree)


def _is_of_optax(node: Any) -> bool:
    """Returns whether a node is the state of a transform, all of which are named tuples."""
    return isinstance(node, tuple) and type(node).__module__.startswith("optax.")
