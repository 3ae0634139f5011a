"""Optimizers for float16 gradients, whose squares and sums need the range of float32.

The square of 256 overflows in float16, and Adam's default `eps` is zero there. bfloat16 has the
range of float32, and is left as it is.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax


def widened(transform: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """Runs a transform on float32 in place of float16, so its state and updates are float32."""
    inner = optax.with_extra_args_support(transform)

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        return inner.update(_widen(updates), state, _widen(params), **extra_args)

    return optax.GradientTransformationExtraArgs(lambda params: inner.init(_widen(params)), update)


def narrowed(
    transform: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Makes a transform return float16 updates for float16 gradients."""

    def narrow(gradient: Any, update: Any) -> Any:
        return update.astype(jnp.float16) if _is_float16(gradient) else update

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        results, state = transform.update(updates, state, params, **extra_args)
        # Match the trees by leaf order, since their sharding annotations may differ.
        leaves = map(narrow, jax.tree.leaves(updates), jax.tree.leaves(results))
        return jax.tree.structure(results).unflatten(leaves), state

    return optax.GradientTransformationExtraArgs(transform.init, update)


def _widen(tree: Any) -> Any:
    def widen(x: Any) -> Any:
        if not _is_float16(x):
            return x
        is_shape = isinstance(x, jax.ShapeDtypeStruct)
        return x.update(dtype=jnp.float32) if is_shape else x.astype(jnp.float32)

    return jax.tree.map(widen, tree)


def _is_float16(x: Any) -> bool:
    return getattr(x, "dtype", None) == jnp.float16
