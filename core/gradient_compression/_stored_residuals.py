"""Migrates error-feedback states of release 0.1.0, which also have residuals for small arrays.

A residual is the part of an array's gradients that has not been sent yet; an uncompressed array has
an ``optax.MaskedNode`` instead. A state's `memory` is the state of its compressor. `template` is
the pytree into which the checkpoint `stored` is restored.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax


def add_residuals(template: optax.OptState, stored: optax.OptState, state_type: type) -> Any:
    """Returns `template` with a zero residual wherever only the checkpoint `stored` has one.

    Restoring drops the arrays that a template lacks. So if the checkpoint has a residual [32] for a
    bias, and the template a ``MaskedNode``, the result has zeros [32] there to receive it.
    `state_type` is the class of the error-feedback states, which may lie anywhere in `template`.
    """
    stored_leaves = {_name(path): leaf for path, leaf in jax.tree.leaves_with_path(stored)}

    def is_state(node: object) -> bool:
        return isinstance(node, state_type)

    def extend(path: jax.tree_util.KeyPath, node: Any) -> Any:
        return _extend_state(node, path, stored_leaves) if is_state(node) else node

    return jax.tree.map_with_path(extend, template, is_leaf=is_state)


def _extend_state(
    state: Any, state_path: jax.tree_util.KeyPath, stored_leaves: dict[str, Any]
) -> Any:
    """Adds zeros to one error-feedback state, for the arrays that only the checkpoint has.

    `state_path` is where the state lies in the template. `stored_leaves` has the checkpoint's
    leaves by their dotted paths, such as "0.residual.bias".
    """

    def zeros_like_stored(path_in_state: tuple[object, ...], default: object) -> object:
        """Returns zeros like the checkpoint's leaf at this path, or `default` if it has none."""
        stored_leaf = stored_leaves.get(_name((*state_path, *path_in_state)))
        if stored_leaf is None:
            return default
        zeros = jnp.zeros(stored_leaf.shape, stored_leaf.dtype)
        # Residuals must be sharded over the replica axis, so copy the step counter's sharding.
        is_committed = getattr(state.step, "committed", False)
        return jax.device_put(zeros, state.step.sharding) if is_committed else zeros

    def fill_if_masked(path: jax.tree_util.KeyPath, leaf: object) -> object:
        return zeros_like_stored(("residual", *path), default=leaf) if is_masked(leaf) else leaf

    residual = jax.tree.map_with_path(fill_if_masked, state.residual, is_leaf=is_masked)
    num_residuals = len(jax.tree.leaves(residual))
    memory = state.memory
    # A compressor's state that is a list has one entry per residual, and must grow with them.
    if isinstance(memory, list) and len(memory) < num_residuals:
        memory = [zeros_like_stored(("memory", i), default=None) for i in range(num_residuals)]
    return state._replace(residual=residual, memory=memory)


def is_masked(node: object) -> bool:
    """Tells whether a node of the residuals stands for an uncompressed array, which has none."""
    return isinstance(node, optax.MaskedNode)


def _name(path: jax.tree_util.KeyPath) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".")
