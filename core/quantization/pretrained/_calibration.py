"""Calibration statistics of each weight: input Gram matrices and sensitivity to rounding."""

import functools
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ...trees import named_leaves
from .._tracing import products, weights
from .._tracing.layouts import Layout
from .._tracing.products import Use
from .._tracing.reader import Program
from .._tracing.stored import Stored, all_numbers, widen
from . import _divergence

Batch = tuple[Any, ...]  # the inputs of a function

_MIN_ELEMENTS = 1024  # elements of a matrix; with fewer, scales and padding would dominate
_MIN_TABLE_ROWS = 128  # of a table; fewer are the biases or gains of stacked layers
_MAX_GRAM_INPUTS = 16_384  # most inputs for which the Gram matrix (1 GB) is accumulated
_LEAST_ROOM = 2**30  # bytes of Gram matrices at a time, or a quarter of those of the weights


class Candidate(NamedTuple):
    """A parameter that can be quantized."""

    layout: Layout
    is_multiplied: bool

    @property
    def gram_shape(self) -> tuple[int, ...] | None:
        """The shape of its input Gram matrices; None if they are not accumulated."""
        *stack, inputs, _ = self.layout.matrices
        if not self.is_multiplied or inputs > _MAX_GRAM_INPUTS:
            return None
        return math.prod(stack), inputs, inputs


def find_candidates(apply: Callable[..., Any], params: Any, batch: Batch) -> dict[str, Candidate]:
    """The matrices and tables of a function, in order of first use; tied embeddings last."""
    leaves = dict(named_leaves(params))
    large = [
        name
        for name, x in leaves.items()
        if jnp.ndim(x) > 1 and x.size >= _MIN_ELEMENTS and jnp.issubdtype(x.dtype, jnp.floating)
    ]
    uses_by_name = Program.of(apply, params, batch).survey([*leaves.values()], batch, large)
    candidates, tied = {}, {}
    for name, uses in uses_by_name.items():
        layout = weights.layout_of(leaves[name].shape, uses)
        if layout is None:
            continue
        in_products = [use for use in uses if use.axes]
        # A weight has one set of codes, so all its products must take it the same way round.
        if not all(use.rows and layout.find(use.view, use.axes) for use in uses if use.axes):
            continue
        if in_products and not uses[0].axes:
            tied[name] = Candidate(layout, is_multiplied=True)
        elif in_products or leaves[name].shape[-2] >= _MIN_TABLE_ROWS:
            candidates[name] = Candidate(layout, bool(in_products))
    return candidates | tied


def stages(candidates: Mapping[str, Candidate]) -> Iterator[list[str]]:
    """Consecutive layers whose Gram matrices are held at once."""
    room = max(_LEAST_ROOM, sum(math.prod(each.layout.shape) for each in candidates.values()))
    names, taken = [], 0
    for name, candidate in candidates.items():
        size = 4 * math.prod(candidate.gram_shape or (0,))
        if names and taken + size > room:
            yield names
            names, taken = [], 0
        names, taken = [*names, name], taken + size
    yield names


def gather_grams(
    apply: Callable[..., Any],
    params: Any,
    batches: Iterator[Batch],
    candidates: Mapping[str, Candidate],
) -> dict[str, jax.Array]:
    """``X^T X`` of the inputs of some weights, ``[matrices, in, in]``; others may be codes."""
    shapes = {name: each.gram_shape for name, each in candidates.items() if each.gram_shape}

    def watch(use: Use, grams: dict[str, jax.Array]) -> dict[str, jax.Array]:
        places = products.places(candidates[use.name].layout, use)
        if use.rows is None or places is None:
            return grams
        before = grams[use.name]
        x = widen(use.rows().astype(jnp.float32), places[1], before.shape[-1])
        gram = jnp.matmul(x.mT, x, precision="highest")
        return grams | {use.name: before.at[places[0]].add(gram)}

    @functools.partial(jax.jit, donate_argnums=0)
    def add(grams: dict[str, jax.Array], params: Any, batch: Batch) -> dict[str, jax.Array]:
        # XLA eliminates everything after the last of these weights as dead code.
        leaves = jax.tree.leaves(params, is_leaf=lambda leaf: isinstance(leaf, Stored))
        program = Program.of(apply, params, batch)
        return program.run(leaves, batch, watched=shapes, watch=watch, notes=grams)[1]

    grams = {name: jnp.zeros(shape, jnp.float32) for name, shape in shapes.items()}
    for batch in batches:
        grams = jax.block_until_ready(add(grams, params, batch)) if grams else grams
    return grams


def measure_costs(
    apply: Callable[..., Any],
    params: Any,
    batches: Iterator[Batch],
    rounded: Mapping[str, Stored],
    *,
    logits: bool,
) -> dict[str, float]:
    """The divergence caused by rounding each weight alone, to second order.

    It is the mean of (G . E)^2 for the errors E and the gradients G of random output probes. Each
    column of a matrix is one sample, as their errors are independent. Without gradients, as through
    a `while_loop`, relative squared errors are used instead.
    """
    leaves, tree = dict(named_leaves(params)), jax.tree.structure(params)

    @jax.jit
    def differentiate(leaves: dict[str, Any], batch: Batch, key: jax.Array) -> dict[str, jax.Array]:
        def outputs(weights: dict[str, Any]) -> list[jax.Array]:
            changed = tree.unflatten([weights.get(name, leaves[name]) for name in names])
            return _divergence.compared(apply(changed, *batch), logits=logits)

        exact, pull_back = jax.vjp(outputs, {name: leaves[name] for name in rounded})
        return pull_back(_divergence.probe(exact, key, logits=logits))[0]

    names, of_batches = [*leaves], []
    for number, batch in enumerate(batches):
        try:
            gradients = differentiate(leaves, batch, jax.random.key(number))
        except (ValueError, NotImplementedError) as error:  # the forward pass has already run
            warnings.warn(
                f"`apply` has no gradients ({str(error).split('. ')[0]}), so the weights that get "
                "8 bits are chosen by their own errors, not by those of its outputs.",
                stacklevel=3,
            )
            return {name: float(_cost(each, leaves[name], None)) for name, each in rounded.items()}
        of_batches.append(
            [float(_cost(rounded[name], leaves[name], gradients.pop(name))) for name in rounded]
        )
    return {
        name: sum(costs) / len(of_batches)
        for name, *costs in zip(rounded, *of_batches, strict=True)
    }


@jax.jit
def _cost(stored: Stored, weight: jax.Array, gradient: jax.Array | None) -> jax.Array:
    is_explicit = jax.typeof(weight).sharding.mesh.explicit_axes
    cost: Any = jax.sharding.auto_axes(_squares, out_sharding=jax.P()) if is_explicit else _squares
    return cost(stored, weight, gradient)


def _squares(stored: Stored, weight: jax.Array, gradient: jax.Array | None) -> jax.Array:
    assert stored.layout is not None
    exact = stored.layout.arrange(weight).astype(jnp.float32)
    errors = all_numbers(stored) - exact
    if gradient is None:
        return jnp.sum(errors**2) / jnp.maximum(jnp.sum(exact**2), 1e-30)
    return jnp.sum(jnp.sum(errors * stored.layout.arrange(gradient), axis=-2) ** 2)
