"""Parameters as attribution takes them: floating-point arrays alone."""

import sys
from typing import Any

import jax
import jax.numpy as jnp

MODULE = (
    "hand over its parameters and put it together again in `loss`: `equinox.partition(model, "
    "equinox.is_inexact_array)` and `equinox.combine`, or `flax.nnx.split(model, flax.nnx.Param, "
    "...)` and `flax.nnx.merge`"
)


def check_params(params: Any) -> None:
    """Refuses what has no gradient, with the remedy.

    Raises:
        ValueError: if `params` is a module, or a leaf is no array of floating-point numbers.
    """
    nnx = sys.modules.get("flax.nnx")
    if nnx is not None and isinstance(params, nnx.Module):
        raise ValueError(f"`params` must be arrays, got a {type(params).__name__}; {MODULE}.")
    for path, leaf in jax.tree.leaves_with_path(params):
        place = jax.tree_util.keystr(path)
        if not isinstance(leaf, float | int) and not hasattr(leaf, "dtype"):
            raise ValueError(
                f"`params` must be arrays, got a {type(leaf).__name__} at {place}; if this is a "
                f"module, {MODULE}."
            )
        if not jnp.issubdtype(jnp.result_type(leaf), jnp.inexact):
            raise ValueError(
                f"`params` must be floating-point arrays, got {jnp.result_type(leaf)} at {place}, "
                "which has no gradient; leave it out of them, and let `loss` hold it."
            )
