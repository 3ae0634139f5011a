"""Runs the forward pass of a function with a custom derivative once, and not twice.

Such a function's results come from its body, which the reader runs with codes. Its rule then
repeats the forward pass, to compute what the derivative needs. Under differentiation, the reader
therefore runs that forward rule in place of the body, also with codes, and the compiler drops the
body. The derivative is taken at the activations of the quantized pass, as without a custom rule.

This is right if rounding passes all gradients straight through, and if the forward rule multiplies
the weights as the body does. One that hides them in a kernel, say, is run beside the body.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import bind
from ...jax_tools.lasting_derivatives import lasting_jvp
from ..quantizer import Quantizer
from .operands import WeightView, is_tracked, list_views, map_views
from .products import Rounding, Use
from .stored import Stored

Rounder = Callable[[Use, Stored], Rounding]
Evaluate = Callable[[Any, Sequence[Any], dict[str, Stored], Rounder], list[Any]]
"""``(jaxpr, arguments, weights, rounding) -> outputs``, by a reader that holds no arrays."""


@dataclasses.dataclass
class Products:
    """The products with weights that a reader has met."""

    kinds: set[Any] = dataclasses.field(default_factory=set)
    quantizers: dict[str, Quantizer | None] = dataclasses.field(default_factory=dict)

    def record(self, rounding: Rounder) -> Rounder:
        """Returns a reader's `rounding` that also notes each product."""

        def recorded(use: Use, weight: Stored) -> Rounding:
            quantizer, clips = rounding(use, weight)
            self.kinds.add((use.name, use.view.start, use.view.shape, use.axes))
            self.quantizers[use.name] = quantizer
            return quantizer, clips

        return recorded


class Arrays(NamedTuple):
    """All arrays of a call. JAX runs a rule later, so the rule must close over none."""

    operands: list[Any]  # with weights dequantized; only these get gradients
    results: list[Any]  # of the body
    stored: dict[str, Stored]
    of_views: list[Any]  # for each view, its dynamic indices and its `gradient_source`


def differentiate_once(
    call: JaxprEqn,
    operands: Sequence[Any],
    arrays: list[Any],
    results: list[Any],
    stored: dict[str, Stored],
    of_body: Products,
    evaluate: Evaluate,
) -> list[Any]:
    """Gives the results of a call's body the derivative of its rule.

    Args:
        call: of a `jax.custom_jvp` or `jax.custom_vjp`.
        operands: arrays, and views of `stored` weights.
        arrays: the operands with their weights dequantized.
        results: arrays, without derivatives.
        stored: the weights, by name.
        of_body: the products of the body, all of which must pass gradients straight through.
        evaluate: runs the forward rule.
    """
    of_views = [
        ([x.indices for x in w.view.picks], w.gradient_source) for w in list_views(operands)
    ]
    bare = map_views(
        lambda x: _with_arrays(x, [None] * len(x.view.picks), None),
        [x if is_tracked(x) else None for x in operands],
    )
    is_vjp = call.primitive.name == "custom_vjp_call"

    def linearize(*operands: Any) -> tuple[list[Any], Any]:
        transform = jax.vjp if is_vjp else jax.linearize
        return transform(lambda *operands: [*bind(call, operands)], *operands)[:2]

    def round_as_body(use: Use, _: Stored) -> Rounding:
        return of_body.quantizers.get(use.name), {}

    def run_forward_rule(given: Arrays) -> tuple[list[Any], Any]:
        """Returns the results, and the derivative as a pytree of the residuals."""
        traced, shapes = jax.make_jaxpr(linearize, return_shape=True)(*given.operands)
        parts = iter(given.of_views)
        views = map_views(lambda x: _with_arrays(x, *next(parts)), bare)
        arguments = [x if w is None else w for w, x in zip(views, given.operands, strict=True)]
        of_rule = Products()
        outputs = evaluate(traced, arguments, given.stored, of_rule.record(round_as_body))
        if of_rule.kinds != of_body.kinds:
            # The body's results, with the rule's derivative in case of a second one.
            return function(given), linearize(*given.operands)[1]
        return jax.tree.unflatten(jax.tree.structure(shapes), outputs)

    def push_forward(primals: tuple[Arrays], tangents: tuple[Arrays]) -> tuple[Any, Any]:
        results, derivative = run_forward_rule(*primals)
        return results, derivative(*tangents[0].operands)

    def pull_back(derivative: Any, gradients: list[Any]) -> tuple[Any]:
        return (Arrays([*derivative(gradients)], None, None, None),)  # pyright: ignore

    def take_results(given: Arrays) -> list[Any]:
        return given.results

    if is_vjp:
        function: Any = jax.custom_vjp(take_results)
        function.defvjp(run_forward_rule, pull_back)
    else:
        function = lasting_jvp(take_results)
        function.defjvp(push_forward)
    return function(Arrays([*map(jnp.asarray, arrays)], results, stored, of_views))


def _with_arrays(weight: WeightView, indices: Sequence[Any], gradient_source: Any) -> WeightView:
    pairs = zip(weight.view.picks, indices, strict=True)
    view = weight.view._replace(picks=tuple(pick._replace(indices=x) for pick, x in pairs))
    return dataclasses.replace(weight, view=view, gradient_source=gradient_source)
