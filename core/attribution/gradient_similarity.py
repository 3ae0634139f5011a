"""Attribution by gradient similarity at one set of parameters.

    gradient_dot[q, n]    = <g_q, g_n>
    gradient_cosine[q, n] = <g_q, g_n> / (||g_q|| ||g_n||)
    self_influence[n]     = ||g_n||^2

A positive score: a small step on training example n lowers the loss of query q.

References:
    G. Charpiat et al., "Input Similarity from the Neural Network Perspective", 2019,
        arXiv:2102.05262.
"""

from typing import Any

import jax.numpy as jnp
import numpy as np

from .blocks import Blocks, is_traced
from .directional import (
    Engine,
    Loss,
    directional_scores,
    example_gradients,
    gradient_norms,
    normalize,
)


def gradient_dot(
    loss: Loss,
    params: Any,
    train: Any,
    queries: Any,
    *,
    query_loss: Loss | None = None,
    engine: Engine = "auto",
    blocks: Blocks | None = None,
) -> np.ndarray:
    """Scores training examples by the inner product of their gradient with that of a query.

    To first order, this is how much a training step on the example lowers the query's loss.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        params: pytree of arrays.
        train: training examples, pytree with a leading axis [N, ...].
        queries: what is to be explained, pytree with a leading axis [Q, ...].
        query_loss: the quantity of a query that is explained, which training would lower; `loss` by
            default.
        engine: "forward" takes a Jacobian-vector product for each query, "gradient" forms the
            gradients of a block of examples; "auto" takes the first for up to three queries.
        blocks: block size, devices, journal, progress.

    Returns:
        [Q, N] scores; a positive one supports the query.

    Raises:
        FloatingPointError: if a score is not finite, except under `jax.jit` and `jax.vmap`.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[3.0, 4.0]]), "y": jnp.array([1.0])}
        >>> attribution.gradient_dot(loss, jnp.zeros(2), train, queries).tolist()
        [[3.0, 8.0]]
    """
    vectors = example_gradients(query_loss or loss, params, queries)
    return directional_scores(loss, params, vectors, train, engine=engine, blocks=blocks)


def gradient_cosine(
    loss: Loss,
    params: Any,
    train: Any,
    queries: Any,
    *,
    query_loss: Loss | None = None,
    engine: Engine = "auto",
    blocks: Blocks | None = None,
) -> np.ndarray:
    """Scores training examples by the cosine between their gradient and that of a query.

    Unlike `gradient_dot` it does not favor examples with large gradients.  It forms per-example
    gradients block by block, for their norms.  The score is 0 where a gradient is zero.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        params: pytree of arrays.
        train: training examples, pytree with a leading axis [N, ...].
        queries: what is to be explained, pytree with a leading axis [Q, ...].
        query_loss: the quantity of a query that is explained, which training would lower; `loss` by
            default.
        engine: "forward" takes a Jacobian-vector product for each query, "gradient" forms the
            gradients of a block of examples; "auto" takes the first for up to three queries.
        blocks: block size, devices, journal, progress.

    Returns:
        [Q, N] scores; a positive one supports the query.

    Raises:
        FloatingPointError: if a score is not finite.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[3.0, 4.0]]), "y": jnp.array([1.0])}
        >>> attribution.gradient_cosine(loss, jnp.zeros(2), train, queries).round(2)
        array([[0.6, 0.8]], dtype=float32)
    """
    units, _ = normalize(example_gradients(query_loss or loss, params, queries))
    dots = directional_scores(loss, params, units, train, engine=engine, blocks=blocks)
    # A journal holds one computation, and that was the one above.
    plain = None if blocks is None else Blocks(blocks.size, blocks.devices)
    norms = gradient_norms(loss, params, train, blocks=plain)[None]
    where: Any = jnp.where if is_traced(dots) else np.where
    return dots / where(norms > 0, norms, np.inf).astype(dots.dtype)


def self_influence(
    loss: Loss, params: Any, train: Any, *, blocks: Blocks | None = None
) -> np.ndarray:
    """The squared norm of each training example's gradient, [N].

    It is large where a label is at odds with the other examples, and so points to wrong labels.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        params: pytree of arrays.
        train: training examples, pytree with a leading axis [N, ...].
        blocks: block size, devices, journal, progress.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> attribution.self_influence(loss, jnp.zeros(2), train).tolist()
        [1.0, 4.0]
    """
    norms = gradient_norms(loss, params, train, blocks=blocks)
    return norms * norms
