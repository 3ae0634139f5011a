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
    """Adds zero residuals to each `state_type` in `template`, wherever `stored` has one more."""
    stored_leaves = {_name(path): leaf for path, leaf in jax.tree.leaves_with_path(stored)}

    def extend(start: jax.tree_util.KeyPath, state: Any) -> Any:
        """Returns one error-feedback state with zeros for the checkpoint's additional leaves."""

        # `start` is the path of `state` in `template`, and `path` continues it within the state.
        def as_stored(path: tuple[object, ...], default: object) -> object:
            """Returns zeros like the checkpoint's leaf at `path`, or `default` without one."""
            stored_leaf = stored_leaves.get(_name((*start, *path)))
            if stored_leaf is None:
                return default
            zeros = jnp.zeros(stored_leaf.shape, stored_leaf.dtype)
            # The step counter is sharded over the replica axis, as the residuals must be.
            is_committed = getattr(state.step, "committed", False)
            return jax.device_put(zeros, state.step.sharding) if is_committed else zeros

        def if_masked(path: jax.tree_util.KeyPath, leaf: object) -> object:
            return as_stored(("residual", *path), leaf) if is_masked(leaf) else leaf

        residual = jax.tree.map_with_path(if_masked, state.residual, is_leaf=is_masked)
        num_residuals, memory = len(jax.tree.leaves(residual)), state.memory
        # A list has one entry per residual.
        if isinstance(memory, list) and len(memory) < num_residuals:
            memory = [as_stored(("memory", index), None) for index in range(num_residuals)]
        return state._replace(residual=residual, memory=memory)

    return jax.tree.map_with_path(
        lambda path, node: extend(path, node) if isinstance(node, state_type) else node,
        template,
        is_leaf=lambda node: isinstance(node, state_type),
    )


def is_masked(node: object) -> bool:
    """Tells whether a node of the residuals stands for an uncompressed array, which has none."""
    return isinstance(node, optax.MaskedNode)


def _name(path: jax.tree_util.KeyPath) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".")
