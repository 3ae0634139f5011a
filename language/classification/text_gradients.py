"""Norms and sketches of per-example gradients, without materializing the gradients.

For a text of T tokens the gradient of a dense layer is A^T D, with its inputs A [T, in] and the
gradient D [T, out] of its outputs; that of the embeddings has one-hot rows for A.  So

    ||A^T D||^2 = <A A^T, D D^T>,    P^T (A^T D) R = (A P)^T (D R),

and a text costs a forward and half a backward pass, however large the vocabulary.  The results are
those of `gradient_norms` and `sketch_gradients` in `gossamer.core.attribution`.

References:
    X. Li et al., "Large Language Models Can Be Strong Differentially Private Learners", 2021,
        arXiv:2110.05679 (ghost clipping).
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...core.attribution import Blocks
from ...core.attribution.blocks import describe
from ...core.attribution.directional import check_finite, fit_blocks
from ...core.attribution.sketches import TOGETHER, draw_projections
from ...core.jax_tools import varying
from ...core.jax_tools.trees import named_leaves
from .losses import Example, Margin, Nll, tapped_logits

TOKENS, POSITIONS = "encoder/tokens", "encoder/positions"


class _Factors(NamedTuple):
    """The gradient A^T D of one array of parameters, as a matrix."""

    inputs: jax.Array  # A: [T, in], or [T] int for one-hot rows
    deltas: jax.Array  # D: [T, out]

    def square(self) -> jax.Array:
        """The squared Frobenius norm of the gradient, <A A^T, D D^T>."""
        a, d = self
        return jnp.sum((a @ a.T if a.ndim == 2 else a[:, None] == a[None]) * (d @ d.T))

    def project(self, left: jax.Array, right: jax.Array) -> jax.Array:
        """The sketch P^T (A^T D) R of the gradient, for the projections `left` P and `right` R."""
        a, d = self
        return (a @ left if a.ndim == 2 else left[a]).T @ (d @ right)


def norms(loss: Nll | Margin, params: Any, examples: Example, blocks: Blocks) -> np.ndarray:
    """[N] per-example gradient norms; FloatingPointError if one is not finite."""
    label = f"{describe(loss)} norms"
    lengths = blocks.map(functools.partial(_norms, loss), examples, params, label=label)
    return check_finite(lengths, "norms of gradients")


def sketches(
    loss: Nll | Margin, params: Any, examples: Example, key: jax.Array, size: int, blocks: Blocks
) -> np.ndarray:
    """[N, D] gradient sketches as by `sketch_gradients`; FloatingPointError if not finite."""
    projections = draw_projections(params, key, size)
    sketched = fit_blocks(blocks, params, at_least=TOGETHER).map(
        lambda block, params, _: _sketches(loss, block, params, projections),
        examples,
        params,
        key,  # for the fingerprint
        label=f"{describe(loss)} {size}",
    )
    return check_finite(sketched, "sketches of gradients")


@functools.partial(jax.jit, static_argnums=0)
def _norms(loss: Nll | Margin, block: Example, params: Any) -> jax.Array:
    def square(example):
        return sum(factors.square() for factors in _factor(loss, params, example))

    return jnp.sqrt(jnp.maximum(jax.vmap(square)(block), 0))


@functools.partial(jax.jit, static_argnums=0)
def _sketches(loss: Nll | Margin, block: Example, params: Any, projections: Any) -> jax.Array:
    """The sketches [B, D] of a block: each example's gradient factors, projected and joined."""

    def sketch(example):
        pairs = zip(_factor(loss, params, example), projections, strict=True)
        return jnp.concatenate([factors.project(*sides).ravel() for factors, sides in pairs])

    return jax.vmap(sketch)(block)


def _factor(loss: Nll | Margin, params: Any, example: Example) -> list[_Factors]:
    """The gradient of one text, leaf by leaf; the compiler drops unused results."""

    def tapped(params, taps):
        logits, inputs = tapped_logits(loss.model, params, taps, example)
        return loss.of_logits(logits, example), inputs

    leaves = dict(named_leaves(params))
    taps = {
        name: jnp.zeros((len(x), len(leaves[f"{name}/bias"])), x.dtype)
        for name, x in jax.eval_shape(tapped, params, {})[1].items()
    }
    params, taps = varying.like_result(lambda point: tapped(*point), (params, taps))
    (whole, deltas), inputs = jax.grad(tapped, (0, 1), has_aux=True)(params, taps)
    gradients, ids = dict(named_leaves(whole)), example["ids"]
    embedded = gradients[POSITIONS][: len(ids)]  # a token is added to its position
    by_name = {TOKENS: _Factors(ids, embedded), POSITIONS: _Factors(jnp.arange(len(ids)), embedded)}
    by_name |= {f"{name}/kernel": _Factors(inputs[name], deltas[name]) for name in taps}
    only_row = jnp.zeros(1, int)  # of biases and scales
    return [by_name.get(name) or _Factors(only_row, x[None]) for name, x in gradients.items()]
