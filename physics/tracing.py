"""What lets a function keep its results and checks under `jax.jit`, `jax.vmap` and `jax.grad`.

Closed formulas compute with NumPy in float64 for concrete inputs, and with JAX for traced ones.
Their checks of traced values run with the compiled function, by a callback. Functions that cannot
be traced say so, with a remedy.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..core.guards import user_warnings
from ..core.jax_tools.jaxprs import has_cpu_backend


def is_traced(*trees: Any) -> bool:
    """Tells whether any leaf of some pytrees is a tracer of a JAX transformation."""
    return any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(trees))


def array_module(*trees: Any) -> Any:
    """Returns `jax.numpy` if any leaf is traced, and else `numpy`."""
    return jnp if is_traced(trees) else np


def as_floats(value: Any) -> Any:
    """Converts numbers to a float64 NumPy array, or to a JAX array if any of them is traced."""
    return array_module(value).asarray(value, float)


def require_concrete(name: str, *trees: Any, remedy: str) -> None:
    """Raises a `TypeError` with a `remedy` if an input of the function `name` is traced."""
    if is_traced(trees):
        raise TypeError(
            f"`{name}` needs concrete inputs, but got values traced by `jax.jit`, `jax.vmap` or "
            f"`jax.grad`. Call it outside the transformation. {remedy}"
        )


def warn_if(condition: Any, message: str, result: Any) -> Any:
    """Returns `result`, and warns if a scalar `condition` holds; at run time if that is traced.

    The caller must use the returned value, or the compiler removes the check.
    """

    def warn(conditions: Any) -> np.ndarray:
        if np.asarray(conditions).any():
            user_warnings.warn(message)
        return np.ones(np.shape(conditions), np.float32)

    if not is_traced(condition):
        warn(condition)
        return result
    if not has_cpu_backend():
        _log_unchecked()
        return result
    # One call serves a whole batch. As a factor, it stays in a function that returns only a
    # gradient.
    scalar = jax.ShapeDtypeStruct((), np.float32)
    one = jax.pure_callback(warn, scalar, condition, vmap_method="expand_dims")
    return result * one.astype(jnp.result_type(result))


def reject_if(condition: Any, message: str, result: Any) -> Any:
    """Returns `result`, or raises a `ValueError` if a scalar `condition` holds.

    A compiled function cannot raise, so a traced condition gives NaN and a warning instead.
    """
    if is_traced(condition):
        return warn_if(condition, message, result * jnp.where(condition, jnp.nan, 1.0))
    if condition:
        raise ValueError(message)
    return result


@functools.cache  # once in a process
def _log_unchecked() -> None:
    user_warnings.log(
        "without the CPU backend, compiled formulas cannot warn of unsuitable couplings; for that, "
        "let JAX_PLATFORMS name it too, as in cuda,cpu."
    )
