"""Metagradients: the derivative of a query's loss through the whole training.

Training example n gets a weight w_n = 1 in the loss of every batch it is in,

    theta_{t+1} = theta_t + u( sum_{n in batch t} w_n g_n(theta_t) / B ),
    score[q, n] = - d l_q(theta_T) / d w_n,

and the derivative goes back through all steps, which are recomputed one by one on the way.  It is
exact for the training that took place, optimum or not; it costs a few trainings for each query and
holds the parameters and optimizer state of every step.

References:
    A. Ilyas, L. Engstrom, "MAGIC: Near-Optimal Data Attribution for Deep Learning", 2025,
        arXiv:2504.16430.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ..jax_tools import varying
from .blocks import count, is_traced
from .directional import Loss


def train_unrolled(
    loss: Loss,
    optimizer: optax.GradientTransformation,
    params: Any,
    train: Any,
    order: jax.Array,
    weights: jax.Array,
) -> Any:
    """Trains a small model in one function that is differentiable in the examples' weights.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        optimizer: an optax transform, smooth: Adam needs ``eps_root`` > 0.
        params: where training starts.
        train: training examples, pytree with a leading axis [N, ...].
        order: [T, B] int, the examples of each step.
        weights: [N] of each example in the loss; 0 leaves it out.

    Returns:
        The parameters after T steps.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> order = jnp.array([[0, 1], [0, 1]])  # two steps, each on both examples
        >>> weights = jnp.array([1.0, 0.0])  # leaves the second example out
        >>> attribution.train_unrolled(loss, optax.sgd(1.0), jnp.zeros(2), train, order, weights)
        Array([0.75, 0.  ], dtype=float32)
    """

    @jax.checkpoint
    def advance(carry, rows):
        params, state = carry
        batch = jax.tree.map(lambda leaf: leaf[rows], train)

        def mean(params):
            return jnp.mean(weights[rows] * jax.vmap(loss, (None, 0))(params, batch))

        gradients = jax.grad(mean)(varying.like_result(mean, params))
        updates, state = optimizer.update(gradients, state, params)
        return (optax.apply_updates(params, updates), state), None

    return varying.scan(advance, (params, optimizer.init(params)), order)[0][0]


def metagradient_scores(
    loss: Loss,
    optimizer: optax.GradientTransformation,
    params: Any,
    train: Any,
    queries: Any,
    order: Any,
    *,
    query_loss: Loss | None = None,
) -> np.ndarray:
    """Scores training examples by differentiating each query's loss through the whole training.

    The score is -d l_q / d w_n, for the loss l_q of query q after training and the weight w_n of
    example n in it.  It costs a few trainings for each query: a reference for small runs.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        optimizer: an optax transform, smooth: Adam needs ``eps_root`` > 0.
        params: where training started.
        train: training examples, pytree with a leading axis [N, ...].
        queries: what is to be explained, pytree with a leading axis [Q, ...].
        order: [T, B] int, the examples of each step.
        query_loss: the quantity of a query that is explained, which training would lower; `loss` by
            default.

    Returns:
        [Q, N] scores; each estimates the rise of the query's loss when n is left out.

    Raises:
        FloatingPointError: if a derivative is not finite, except under `jax.jit` and `jax.vmap`.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 0.0]]), "y": jnp.array([3.0])}
        >>> order = jnp.array([[0, 1], [0, 1]])  # two steps, each on both examples
        >>> start, optimizer = jnp.zeros(2), optax.sgd(1.0)
        >>> scores = attribution.metagradient_scores(loss, optimizer, start, train, queries, order)
        >>> float(scores[0, 0])
        1.125
    """
    train, queries = jax.tree.map(jnp.asarray, (train, queries))
    weights = jnp.ones(count(train))
    options = (query_loss or loss, loss, optimizer)
    scores = _backward(options, params, train, queries, jnp.asarray(order), weights)
    if is_traced(scores):
        return scores
    scores = np.asarray(scores)
    if not np.all(np.isfinite(scores)):
        raise FloatingPointError(
            "metagradients are not finite: give Adam `eps_root` > 0, whose square root has no "
            "derivative at zero, or lower the learning rate until training is smooth."
        )
    return scores


@functools.partial(jax.jit, static_argnums=0)
def _backward(options, params, train, queries, order, weights):
    """Scores [Q, N]: minus the derivative of each query's final loss by each example's weight."""
    query_loss, loss, optimizer = options

    def final(weights):
        return train_unrolled(loss, optimizer, params, train, order, weights)

    def query_losses(weights):
        return jax.vmap(query_loss, (None, 0))(final(weights), queries)

    weights = varying.like_result(query_losses, weights)
    # One training serves all queries; each then takes its own backward pass through it.
    trained, pull_back = jax.vjp(final, weights)
    return jax.lax.map(lambda query: -pull_back(jax.grad(query_loss)(trained, query))[0], queries)
