"""A softmax that gives zeros in place of NaN, as one equation that a tracer can recognize.

"Guarded" refers to this replacement of NaN, and "weights" are the softmax's outputs.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn


@jax.custom_jvp
def softmax_or_zeros(scores: jax.Array) -> jax.Array:
    """Normalizes the last axis; a row of -inf alone, or with NaN or inf in it, gives zeros."""
    # Spelled out, since `is_guarded_softmax` reads the axis from the sum.
    exponentials = jnp.exp(scores - jnp.max(scores, -1, keepdims=True, initial=-jnp.inf))
    weights = exponentials / jax.lax.reduce_sum(exponentials, (scores.ndim - 1,))[..., None]
    return jnp.where(jnp.isnan(weights), 0, weights)


@softmax_or_zeros.defjvp
def _differentiate(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    """Takes the derivative from the weights, so that a row of zeros has none, rather than NaN."""
    weights = softmax_or_zeros(*primals)
    weighted = weights * tangents[0]
    return weights, weighted - weights * weighted.sum(-1, keepdims=True)


def is_guarded_softmax(equation: JaxprEqn) -> bool:
    """Tells whether a jaxpr equation is a call of `softmax_or_zeros` along its input's last axis.

    The rewrite that fuses attention needs a softmax over that axis. Under `vmap` the call may
    normalize another one, since the mapped axis can be the last, so its body is checked too.
    """
    if equation.primitive.name != "custom_jvp_call":
        return False
    body = equation.params["call_jaxpr"]
    # `softmax_or_zeros` is the only custom JVP that this file defines.
    if body.debug_info.func_filename != __file__:
        return False
    if any(inner.primitive.name == "transpose" for inner in body.eqns):
        return False
    sums = [inner for inner in body.eqns if inner.primitive.name == "reduce_sum"]
    last_axis = body.invars[0].aval.ndim - 1
    return len(sums) == 1 and sums[0].params["axes"] == (last_axis,)
