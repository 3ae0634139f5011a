"""Noise on the weights (SSGD*), and slices of the loss through them.

Learners of decentralized SGD compute gradients away from their mean.  As a control for the role of
the landscape, SSGD* takes the gradients of synchronous SGD at weights with isotropic noise,

    w <- w - (a/n) sum_j g_j(w + s d_j),    d_j ~ N(0, I).

Slices of the loss landscape are comparable between networks:

    L(t) = loss(w + t d),    ||d_f|| = ||w_f|| for each filter f,

with a random direction d whose filters (the columns of a matrix, the kernels of an output channel)
have the lengths of the weights' own: networks with batch norm do not change when a filter is
scaled, so one length for all filters would be meaningless.  Vectors, such as biases, are not moved.

References:
    W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
        Stochastic Gradient Descent", 2021, arXiv:2112.01433 (SSGD*).
    H. Li et al., "Visualizing the Loss Landscape of Neural Nets", 2018, arXiv:1712.09913.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools.trees import normal_like
from .step import Loss


def perturb(loss: Loss, scale: float) -> Loss:
    """Evaluates a loss, and with it its gradient, at weights with fresh Gaussian noise.

    Args:
        loss: ``loss(params, batch, key) -> (scalar, metrics)``.
        scale: standard deviation s >= 0 of the noise of each weight.

    Returns:
        A loss of the same form.  Its noise comes from the key, so that learners of
        `training.train_step` draw independently; at s = 0 only the key of `loss` changes.

    Example:
        >>> from gossamer.core.training.weight_noise import perturb
        >>> loss = lambda weights, batch, key: (jnp.mean((batch @ weights - 1) ** 2), {})
        >>> step = gossamer.train_step(perturb(loss, 0.01), optax.sgd(0.1), axis_name="learner")
    """
    if scale < 0.0:
        raise ValueError(f"`scale` must be at least 0, got {scale}.")

    def perturbed(params, batch, key):
        noise_key, loss_key = jax.random.split(key)
        noise = normal_like(noise_key, params)
        params = jax.tree.map(lambda x, d: x + jnp.asarray(scale, x.dtype) * d, params, noise)
        return loss(params, batch, loss_key)

    return perturbed


def filter_direction(key: jax.Array, params: Any) -> Any:
    """A filter-normalized random direction like `params`; zero for arrays of under two axes."""
    noise = normal_like(key, params)

    def scale(x: jax.Array, d: jax.Array) -> jax.Array:
        if x.ndim < 2:
            return jnp.zeros_like(x)
        axes = tuple(range(x.ndim - 1))
        weight_norm, noise_norm = (
            jnp.sqrt(jnp.sum(y * y, axis=axes, keepdims=True)) for y in (x, d)
        )
        return d * (weight_norm / noise_norm)

    return jax.tree.map(scale, params, noise)


def slice_loss(
    loss: Callable[[Any], float], params: Any, direction: Any, positions: Sequence[float]
) -> np.ndarray:
    """The loss at w + t d for each position t, ``[positions]`` float64.

    Example:
        >>> from gossamer.core.training.weight_noise import slice_loss
        >>> slice_loss(lambda w: float(w @ w), jnp.ones(2), jnp.ones(2), [-1.0, 0.0])
        array([0., 2.])
    """
    move = jax.jit(lambda w, d, t: jax.tree.map(lambda w, d: w + (t * d).astype(w.dtype), w, d))
    return np.array([loss(move(params, direction, jnp.float32(t))) for t in positions])
