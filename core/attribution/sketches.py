"""Random projections of gradients, whose inner products estimate those of the gradients.

Of each matrix G of a gradient, both sides are projected at random,

    S = P^T G R,    E <S, S'> = <G, G'>,

with entries of P and R that are normal with variance 1 / k; sides of at most k stay as they are.
All parameters take part.  S is the gradient with respect to a small matrix added to the parameters,
W + P S R^T, at S = 0, so that the sketch needs no more than the loss itself.  Sketched once, a
training set answers any number of queries by one matrix product and a top-k.

References:
    S. Park et al., "TRAK: Attributing Model Behavior at Scale", 2023, arXiv:2303.14186.
    S. K. Choe et al., "What is Your Data Worth to GPT?", 2024, arXiv:2405.13954.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from ..jax_tools import varying
from .blocks import Blocks, describe
from .directional import Loss, check_finite, fit_blocks
from .parameters import check_params
from .precision import in_float32

TOGETHER = 8  # examples whose gradients may exist at once, however large


class Neighbors(NamedTuple):
    """The training examples with the largest scores for each query."""

    scores: np.ndarray  # [Q, k], falling
    indices: np.ndarray  # [Q, k] int


def sketch_gradients(
    loss: Loss,
    params: Any,
    examples: Any,
    key: jax.Array,
    *,
    size: int = 16,
    blocks: Blocks | None = None,
) -> np.ndarray:
    """Projects the gradient of each example at random to a short vector, its sketch.

    Inner products of sketches estimate those of the gradients.  Sketch a training set once, and
    `nearest` answers any number of queries from it.

    Args:
        loss: ``loss(params, example) -> scalar`` of one example, pure.
        params: pytree of arrays.
        examples: pytree with a leading axis [N, ...].
        key: typed random key of the projections: the same for training examples and queries.
        size: k, to which each side of a matrix is projected, >= 1.
        blocks: block size, devices, journal, progress.

    Returns:
        [N, D] sketches; D is at most k^2 for each matrix of the parameters.

    Raises:
        FloatingPointError: if a sketch is not finite.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> attribution.sketch_gradients(loss, jnp.zeros(2), train, jax.random.key(0)).shape
        (2, 2)
    """
    if size < 1:
        raise ValueError(f"`size` must be at least 1, got {size}.")
    check_params(params)
    sketches = fit_blocks(blocks or Blocks(), params, at_least=TOGETHER).map(
        functools.partial(_sketch, loss, size),
        examples,
        params,
        key,
        label=f"{describe(loss)} {size}",
    )
    return check_finite(sketches, "sketches of gradients")


def nearest(queries: np.ndarray, train: np.ndarray, k: int, *, block_size: int = 8192) -> Neighbors:
    """Finds for each query the k training examples whose sketches match its own best.

    Args:
        queries: [Q, D] sketches of the queries, see `sketch_gradients`.
        train: [N, D] sketches of the training examples, made with the same key.
        k: examples to return for each query, 1 <= k <= N.
        block_size: training sketches in a block; no more than [Q, k + block_size] scores are held.

    Returns:
        The largest inner products [Q, k] in falling order, and the indices of their examples.

    Example:
        >>> from gossamer.core import attribution
        >>> train = np.array([[1.0, 0.0], [0.0, 1.0], [2.0, 2.0]])
        >>> attribution.nearest(np.array([[0.0, 1.0]]), train, k=2).indices
        array([[2, 1]])
    """
    if not 1 <= k <= len(train):
        raise ValueError(f"`k` must be from 1 to {len(train)} training examples, got {k}.")
    queries = queries.astype(jnp.promote_types(queries.dtype, jnp.float32))  # if kept in float16
    best = Neighbors(
        np.full((len(queries), 0), -np.inf, queries.dtype), np.zeros((len(queries), 0), int)
    )
    for start in range(0, len(train), block_size):
        scores = queries @ train[start : start + block_size].T
        indices = np.broadcast_to(np.arange(start, start + scores.shape[1]), scores.shape)
        scores = np.concatenate([best.scores, scores], axis=1)
        indices = np.concatenate([best.indices, indices], axis=1)
        order = np.argsort(-scores, axis=1, kind="stable")[:, :k]
        best = Neighbors(
            np.take_along_axis(scores, order, 1), np.take_along_axis(indices, order, 1)
        )
    return best


def draw_projections(params: Any, key: jax.Array, size: int) -> list[tuple[jax.Array, ...]]:
    """P and R of each leaf of the parameters, [side, min(side, size)]."""
    leaves = jax.tree.leaves(params)
    return [
        tuple(
            _projection(key, side, size, leaf.dtype)
            for key, side in zip(pair, _sides(leaf.shape), strict=True)
        )
        for leaf, pair in zip(leaves, jax.random.split(key, (len(leaves), 2)), strict=True)
    ]


@functools.partial(jax.jit, static_argnums=(0, 1))
def _sketch(loss: Loss, size: int, block: Any, params: Any, key: jax.Array) -> jax.Array:
    """The sketches [B, D] of a block: P^T G R of each leaf G of a gradient, concatenated.

    P and R are random projections to `size` columns at most. By the chain rule, P^T G R is the
    gradient of the loss at W + P S R^T with respect to S, at S = 0.
    """
    leaves, structure = jax.tree.flatten(params)
    projections = draw_projections(params, key, size)
    zeros = [jnp.zeros((p.shape[1], r.shape[1]), p.dtype) for p, r in projections]

    def shifted(small, example):
        moved = [
            leaf + (p @ x @ r.T).reshape(leaf.shape)
            for leaf, x, (p, r) in zip(leaves, small, projections, strict=True)
        ]
        return loss(jax.tree.unflatten(structure, moved), example)

    zeros = varying.like_result(jax.vmap(shifted, (None, 0)), zeros, block)
    gradient = in_float32(jax.grad(shifted))
    return jax.vmap(lambda example: ravel_pytree(gradient(zeros, example))[0])(block)


def _sides(shape: tuple[int, ...]) -> tuple[int, int]:
    """The rows and columns of an array as a matrix: all axes but the last are merged."""
    return math.prod(shape[:-1]), shape[-1] if shape else 1


def _projection(key: jax.Array, side: int, size: int, dtype: Any) -> jax.Array:
    """[side, size], or the identity."""
    if side <= size:
        return jnp.eye(side, dtype=dtype)
    return jax.random.normal(key, (side, size), dtype) / jnp.sqrt(jnp.asarray(size, dtype))
