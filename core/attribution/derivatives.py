"""Jacobian-vector products of functions that contain a `jax.custom_vjp`.

JAX cannot differentiate such a function in forward mode. But its backward pass is the map
u -> J^T u, so reverse mode applied to that pass gives v -> J v.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import optax

from ..jax_tools import jaxprs

Function = Callable[[Any], Any]


def has_custom_vjp(function: Callable[..., Any], *arguments: Any) -> bool:
    """Tells whether a function calls a `jax.custom_vjp`; `arguments` may be mere shapes."""
    # JAX needs a weak reference to what it traces, which a callable named tuple does not allow.
    equations = jaxprs.walk(jax.make_jaxpr(functools.partial(function))(*arguments))
    return any(equation.primitive.name == "custom_vjp_call" for equation in equations)


def jacobian_products(function: Function, point: Any) -> tuple[Function, Function]:
    """Returns the linear maps v -> J v and u -> J^T u, for a function's Jacobian J at `point`."""
    if not has_custom_vjp(function, point):
        return (
            lambda tangent: jax.jvp(function, (point,), (tangent,))[1],
            lambda cotangent: jax.vjp(function, point)[1](cotangent)[0],
        )
    outputs, backward = jax.vjp(function, point)
    # A backward pass that clips gradients is linear only near zero, and solvers need linear maps.
    _, push = jax.vjp(backward, optax.tree.zeros_like(outputs))
    _, pull = jax.vjp(push, (optax.tree.zeros_like(point),))
    return lambda tangent: push((tangent,))[0], lambda cotangent: pull((cotangent,))[0][0]
