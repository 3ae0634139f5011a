"""Simulated learners that compute their gradients one after the other.

Under ``vmap`` the convolutions of learners with weights of their own become one grouped
convolution, which takes a CPU several times as long as its groups one by one. Sequentially, only
one learner's activations are in memory, too.
"""

from typing import Any

import jax
import optax
from jax.custom_batching import sequential_vmap

from .step import Loss


def in_turns(loss: Loss) -> Loss:
    """Wraps a loss so that under ``vmap`` the learners compute their gradients one by one.

    Args:
        loss: ``loss(params, batch, key) -> (scalar, details)``, without collectives.

    Returns:
        A loss of which only the scalar has a gradient, and only by `params`.
    """
    value_and_gradient = jax.value_and_grad(loss, has_aux=True)
    gradient = jax.custom_jvp(sequential_vmap(value_and_gradient))

    @sequential_vmap
    def along(direction: Any, params: Any, *data: Any) -> Any:
        return jax.jvp(lambda params: value_and_gradient(params, *data), (params,), (direction,))

    # For curvature: JAX's own rule fails where learners share weights and differ in direction.
    gradient.defjvp(lambda primals, tangents: along(tangents[0], *primals))

    def backward(gradients: Any, cotangents: Any) -> tuple[Any, None, None]:
        return optax.tree.scale(cotangents[0], gradients), None, None

    wrapped = jax.custom_vjp(loss)
    wrapped.defvjp(gradient, backward)
    return wrapped
