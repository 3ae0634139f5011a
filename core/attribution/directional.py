"""Inner products <v_q, g_n> of query directions with gradients of training examples.

With g_n = grad l_n(params) for training example n, and v_q a direction in the space of parameters
for query q,

    score[q, n] = <v_q, g_n> = d/de l_n(params + e v_q)  at e = 0.

The right side is one forward-mode derivative of the vector of all losses of a block: no
per-example gradient ever exists, and every parameter counts, whatever layer it belongs to.  It
costs a forward pass for each query, so beyond a few queries it is cheaper to form the gradients of
a block one after another and multiply them with all directions at once.  Three engines:

    forward    one Jacobian-vector product for each query; memory of activations only
    gradient   per-example gradients of one block at a time, then a matrix product
    auto       forward up to `FORWARD_UP_TO` queries, else gradient

A loss with a `jax.custom_vjp` has no forward mode, and always uses the gradient engine.
Half precision is evaluated in float32, see `precision`.

A positive score means: training on n moves parameters so that what v_q is the gradient of falls.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ..jax_tools import trees, varying
from ..jax_tools.accelerators import precise
from .blocks import Blocks, count, describe, is_traced, take
from .derivatives import has_custom_vjp
from .parameters import check_params
from .precision import in_float32

Loss = Callable[[Any, Any], jax.Array]  # (params, one example) -> scalar
Engine = Literal["auto", "forward", "gradient"]
FORWARD_UP_TO = 3  # queries; measured on a Transformer, see docs/experiments/language.md
GRADIENT_BYTES = 2**28  # of the per-example gradients that may exist at once


def directional_scores(
    loss: Loss,
    params: Any,
    vectors: Any,
    train: Any,
    *,
    engine: Engine = "auto",
    blocks: Blocks | None = None,
) -> np.ndarray:
    """<v_q, g_n> for all queries and training examples.

    Args:
        loss: ``loss(params, example) -> scalar`` of one example, pure.
        params: pytree of arrays.
        vectors: directions, like `params` with a leading axis [Q, ...] on every leaf.
        train: pytree of arrays with a leading axis [N, ...].
        engine: the method, see the module; "auto" chooses by the number of queries.
        blocks: block size, devices, journal, progress.

    Returns:
        [Q, N] scores, on the host unless they are traced.

    Raises:
        FloatingPointError: if a score is not finite.

    Example:
        >>> from gossamer.core.attribution.directional import directional_scores
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> directional_scores(loss, jnp.zeros(2), jnp.ones((1, 2)), train)
        array([[-1., -2.]], dtype=float32)
    """
    check_params(params)
    number = check_vectors(params, vectors)
    blocks = blocks or Blocks()
    if engine not in ("auto", "forward", "gradient"):
        raise ValueError(f'`engine` must be "auto", "forward" or "gradient", got {engine!r}.')
    if engine == "auto":
        engine = "forward" if number <= FORWARD_UP_TO else "gradient"
    if engine == "forward" and has_custom_vjp(loss, params, _first_example(train)):
        engine = "gradient"
    if engine == "gradient":
        # Every block reads all directions, which are as large as the gradients of as many examples.
        blocks = fit_blocks(blocks, params, at_least=number)
    function = _forward if engine == "forward" else _gradient
    scores = blocks.map(
        functools.partial(function, loss),
        train,
        params,
        vectors,
        label=f"{describe(loss)} {engine}",
    )
    return check_finite(scores.T, "scores")


def example_gradients(loss: Loss, params: Any, examples: Any) -> Any:
    """The gradient of each example: like `params` with a leading axis [Q, ...].

    Meant for queries; those of training examples are better never stored.

    Raises:
        FloatingPointError: if one is not finite.
    """
    check_params(params)
    count(examples)
    gradients = _gradients(loss, params, jax.tree.map(jnp.asarray, examples))
    check_finite(jax.tree.map(jnp.sum, gradients), "gradients of the queries")
    return gradients


def gradient_norms(
    loss: Loss, params: Any, examples: Any, *, blocks: Blocks | None = None
) -> np.ndarray:
    """||g_n|| of every example [N]; its square is the self-influence of Hessian-free methods."""
    check_params(params)
    blocks = fit_blocks(blocks or Blocks(), params)
    norms = blocks.map(
        functools.partial(_norms, loss), examples, params, label=f"{describe(loss)} norms"
    )
    return check_finite(norms, "norms of gradients")


def fit_blocks(blocks: Blocks, params: Any, *, at_least: int = 1) -> Blocks:
    """Blocks so small that the gradients of their examples take `GRADIENT_BYTES` at most.

    Blocks of ``at_least`` examples may take more, unless smaller ones were asked for.
    """
    gradient_bytes = sum(x.size * trees.wide_dtype(x).itemsize for x in jax.tree.leaves(params))
    return dataclasses.replace(
        blocks, size=min(blocks.size, max(at_least, GRADIENT_BYTES // gradient_bytes))
    )


def check_vectors(params: Any, vectors: Any) -> int:
    """Returns the number Q of directions; ValueError unless they are `params` with an axis [Q]."""
    expected = jax.tree.map(jnp.shape, params)
    shapes = jax.tree.map(lambda leaf: jnp.shape(leaf)[1:], vectors)
    if jax.tree.structure(params) != jax.tree.structure(vectors) or expected != shapes:
        raise ValueError(
            "`vectors` must have the tree of `params` with a leading axis of queries on every "
            f"leaf, got {jax.tree.map(jnp.shape, vectors)} for {expected}."
        )
    return count(vectors)


def check_finite(values: Any, what: str) -> Any:
    """The values, or a FloatingPointError where one is not finite; traced ones pass unchecked."""
    are_finite = [jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(values)]
    if not is_traced(are_finite) and not all(are_finite):
        raise FloatingPointError(
            f"{what} are not finite: look for overflow in `loss` at these parameters, or for "
            "examples that make it infinite; more damping helps where a curvature is inverted."
        )
    return values


def _first_example(examples: Any) -> Any:
    """The shapes and dtypes of one example."""
    return jax.eval_shape(
        lambda block: jax.tree.map(lambda leaf: leaf[0], block), take(examples, 0, 1)
    )


@functools.partial(jax.jit, static_argnums=0)
def _forward(loss: Loss, block: Any, params: Any, vectors: Any) -> jax.Array:
    return in_float32(functools.partial(_push, loss))(block, params, vectors)


def _push(loss: Loss, block: Any, params: Any, vectors: Any) -> jax.Array:
    """The derivatives [B, Q] of a block's losses along the directions."""

    def losses(params):
        return jax.vmap(loss, (None, 0))(params, block)

    # A tangent must be traced in the dtype of its parameter; `in_float32` drops this cast again.
    params, vectors = varying.alike(params, optax.tree.cast_like(vectors, params))
    if count(vectors) == 1:  # nothing of the forward pass is kept
        direction = jax.tree.map(lambda leaf: leaf[0], vectors)
        return jax.jvp(losses, (params,), (direction,))[1][:, None]
    _, push = jax.linearize(losses, params)
    return jax.vmap(push)(vectors).T


@functools.partial(jax.jit, static_argnums=0)
def _gradient(loss: Loss, block: Any, params: Any, vectors: Any) -> jax.Array:
    return sum_products(_block_gradients(loss, block, params), vectors)


def _block_gradients(loss: Loss, block: Any, params: Any) -> Any:
    params = _own_params(loss, params, block)
    return jax.vmap(in_float32(jax.grad(loss)), (None, 0))(params, block)


def _own_params(loss: Loss, params: Any, examples: Any) -> Any:
    """Keeps `jax.shard_map` from summing the gradients of different devices' examples."""
    return varying.like_result(jax.vmap(loss, (None, 0)), params, examples)


@precise
def sum_products(left: Any, right: Any) -> jax.Array:
    """Inner products of all pairs from two stacks of trees: [B, ...], [Q, ...] -> [B, Q]."""
    products = jax.tree.map(
        lambda x, y: x.reshape(len(x), -1) @ y.reshape(len(y), -1).T, left, right
    )
    return functools.reduce(jnp.add, jax.tree.leaves(products))


@functools.partial(jax.jit, static_argnums=0)
def _gradients(loss: Loss, params: Any, examples: Any) -> Any:
    params = _own_params(loss, params, examples)
    # One after another: vectorized, embeddings alone would take their size for each query twice.
    gradient = functools.partial(in_float32(jax.grad(loss)), params)
    return jax.lax.map(gradient, examples, batch_size=8)


@functools.partial(jax.jit, static_argnums=0)
def _norms(loss: Loss, block: Any, params: Any) -> jax.Array:
    """The Euclidean norm [B] of each example's gradient, over all parameters."""
    return normalize(_block_gradients(loss, block, params))[1]


@jax.jit
def normalize(vectors: Any) -> tuple[Any, jax.Array]:
    """Splits a stack of trees [B, ...] into unit vectors and their norms [B]; zeros stay zeros."""

    def normalize_one(vector):
        # The squares of a confident example's gradient underflow even in float32.
        peaks = [jnp.max(jnp.abs(x), initial=0) for x in jax.tree.leaves(vector)]
        peak = functools.reduce(jnp.maximum, peaks)
        scaled = _divide(vector, peak)
        length = optax.tree.norm(scaled)
        return _divide(scaled, length), peak * length

    return jax.vmap(normalize_one)(vectors)


def _divide(vector: Any, divisor: jax.Array) -> Any:
    return jax.tree.map(lambda x: (x / jnp.where(divisor > 0, divisor, 1)).astype(x.dtype), vector)
