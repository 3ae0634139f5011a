"""Keeps frozen arrays out of an exchange, wherever their mask stands in the optimizer.

A mask around a transform hides them from it anyway. For a mask before, after or inside it,
`across_nodes` names them here while it traces the update.

An exchange is the communication between replicas.
"""

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import annotations, trees

_NAMES = contextvars.ContextVar[frozenset[str]]("frozen_arrays", default=frozenset())


@contextlib.contextmanager
def declare(names: frozenset[str]) -> Iterator[None]:
    """Marks arrays as frozen, by their `list_names`, for the transforms traced in this block."""
    token = _NAMES.set(names)
    try:
        yield
    finally:
        _NAMES.reset(token)


def list_names(tree: Any) -> list[str]:
    """Returns the path of each leaf, the same with or without Flax's metadata wrappers."""
    nodes = trees.named_leaves(tree, annotations.is_box)
    return [name for name, node in nodes for _ in jax.tree.leaves(node)]


def find(tree: Any) -> list[bool]:
    """Returns, for each leaf of a tree like the parameters, whether `declare` has frozen it."""
    return [name in _NAMES.get() for name in list_names(tree)]


def where(if_frozen: Callable[[Any], Any], tree: Any) -> Any:
    """Applies a function to the frozen leaves of a tree."""
    leaves, structure = jax.tree.flatten(tree)
    pairs = zip(find(tree), leaves, strict=True)
    return structure.unflatten(if_frozen(leaf) if flag else leaf for flag, leaf in pairs)


def hide(tree: Any) -> Any:
    """Masks the frozen leaves of a tree, as ``optax.masked`` does."""
    return where(lambda _: optax.MaskedNode(), tree)


def put_back(trained: Any, whole: Any) -> Any:
    """Undoes `hide`: takes trainable leaves from `trained`, and frozen ones from `whole`."""
    leaves, structure = jax.tree.flatten(whole)
    return structure.unflatten(merge(find(whole), jax.tree.leaves(trained), leaves))


def select(is_frozen: list[bool], items: list[Any]) -> list[Any]:
    """Returns the items that are not frozen."""
    return [item for flag, item in zip(is_frozen, items, strict=True) if not flag]


def merge(is_frozen: list[bool], trained: list[Any], items: list[Any]) -> list[Any]:
    """Undoes `select`: takes trainable items from `trained`, and frozen ones from `items`."""
    new = iter(trained)
    return [item if flag else next(new) for flag, item in zip(is_frozen, items, strict=True)]


def with_zero_gradients(optimizer: Any) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer so that frozen arrays get zero gradients, and thus cost nothing.

    The optimizer must treat each array independently of the others.
    """

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        return optimizer.update(where(jnp.zeros_like, updates), state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(optimizer.init, update)
