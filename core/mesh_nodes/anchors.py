"""Avoids storing a second copy of the global parameters for optimizers such as `diloco`.

The outer optimizer (`replicas.lean_steps`) needs the global parameters, which it keeps in the state
field `anchor`, next to its outer momentum, `inertia`. Under `across_nodes`, the training script
already holds the global parameters between steps, and the optimizer state holds each node's offset
from them. The `anchor` field can therefore usually stay empty between steps (`leave_out` lists the
exceptions).

During a step, the model sees the node's local parameters, and the offset arrays are unused.
`own_weights` uses these arrays to pass the global parameters into the step and to get their new
values back. This module moves the global parameters from the offset arrays to the `anchor` field
before the optimizer update, and back afterwards.
"""

from collections.abc import Callable
from typing import Any

import jax

from ..jax_tools import annotations, paths, trees
from ..jax_tools.paths import Arrays, Path
from ..replicas.lean_steps import LeanState
from ..replicas.node_mark import PER_NODE, without_mark


def leave_out(state: Any, params: Any) -> Any:
    """Returns an optimizer's new state without its anchors, if the weights can stand for them all.

    They cannot in half precision, whose rounding would swallow outer steps, nor if the transform
    sees other arrays than the program's, as under ``optax.flatten``.
    """
    weights = paths.flatten(params)
    anchors = [paths.flatten(lean.anchor) for lean in trees.find(state, LeanState)]

    def is_like_weight(name: Path, anchor: jax.Array) -> bool:
        weight = weights.get(name)
        return weight is not None and (weight.shape, weight.dtype) == (anchor.shape, anchor.dtype)

    if not all(is_like_weight(*item) for each in anchors for item in each.items()):
        return state
    return _replace_anchors(state, lambda lean: None)


def find_inertia(state: Any) -> dict[Path, Path]:
    """Returns the names of the weights that serve as anchors, each with the path of its inertia."""
    return {
        name: (*paths.as_path(keys), "inertia", *name)
        for keys, lean in jax.tree.leaves_with_path(state, is_leaf=_is_lean)
        if _is_lean(lean) and lean.anchor is None
        for name in paths.flatten(lean.inertia)
    }


def put_in(state: Any, offsets: Any) -> Any:
    """Returns a state with the anchors that a step holds in place of the offsets."""
    held = {without_mark(path): array for path, array in paths.flatten(offsets).items()}

    def anchor_of(keys: Any, inertia: Any) -> Any:
        return {PER_NODE: held[paths.as_path(keys)]} if jax.tree.leaves(inertia) else None

    def anchors_of(lean: LeanState) -> Any:
        return jax.tree.map_with_path(anchor_of, lean.inertia, is_leaf=annotations.is_box)

    return _replace_anchors(state, anchors_of)


def take_out(state: Any, offsets: Any) -> tuple[Any, Any]:
    """Undoes `put_in`: returns a state without anchors, and these in place of the offsets."""
    new: Arrays = {
        without_mark(path): array
        for lean in trees.find(state, LeanState)
        for path, array in paths.flatten(lean.anchor).items()
    }
    held = {path: new.get(without_mark(path), x) for path, x in paths.flatten(offsets).items()}
    return _replace_anchors(state, lambda lean: None), paths.replace(offsets, held)


def _replace_anchors(state: Any, anchors_of: Callable[[LeanState], Any]) -> Any:
    def replace(node: Any) -> Any:
        return node._replace(anchor=anchors_of(node)) if _is_lean(node) else node

    return jax.tree.map(replace, state, is_leaf=_is_lean)


def _is_lean(node: Any) -> bool:
    return isinstance(node, LeanState)
