"""Gradients of quantized activations inside functions with a `jax.custom_jvp` or `jax.custom_vjp`.

The rule of such a function knows its operands, but neither the quantizers of its products nor their
clips. The reader applies it to the dequantized weights. Where rounding passes all gradients
straight through, `forward_rules` does the rest. Else the reader treats activations in three ways:

    an operand that is only multiplied by one weight
        is quantized before the rule sees it, so all gradients are the rule's own;
    any other activation
        gets the rule's gradients as if it were not quantized, and its clips get theirs from the
        function's body;
    a `jaxprs.REFERENCE` call, whose rule is only faster than differentiating its body,
        is replaced by that body.
"""

import collections
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ...guards import user_warnings
from ...jax_tools import varying
from ...jax_tools.jaxprs import PLAIN_CALLS, REFERENCE, called_jaxpr, interpret
from ..granularity import TENSOR
from ..quantizer import Params
from . import products
from .operands import WeightView, is_tracked, list_views
from .products import Rounding, Use
from .stored import Stored, attach_clips, input_clips

# Quantizing with one scale before these operations is the same as quantizing after them.
_COMMUTING = ("reshape", "squeeze", "transpose", "broadcast_in_dim", "copy", "pvary")
_CAST = "convert_element_type"


def is_reference(equation: JaxprEqn) -> bool:
    """Tells whether an equation lies in the scope `REFERENCE`."""
    return REFERENCE in str(equation.source_info.name_stack)


def calls_reference(closed: Any) -> bool:
    """Tells whether a jaxpr has such an equation."""
    return any(map(is_reference, closed.eqns))


def freeze_weights(stored: Mapping[str, Stored]) -> dict[str, Stored]:
    """Stops the gradients of weights, which the rule gives, but not those of clips."""
    return {
        name: attach_clips(jax.lax.stop_gradient(weight), input_clips(weight))
        for name, weight in stored.items()
    }


@dataclasses.dataclass
class Call:
    """One call with a custom derivative, whose body the reader evaluates with `rounding`."""

    body: Any
    operands: Sequence[Any]
    arrays: list[Any]
    """The operands as the rule shall get them; `rounding` quantizes activations among them."""
    outer_rounding: Callable[[Use, Stored], Rounding]
    differentiates_body: bool = False
    """Whether the body's results have tangents of clips, which must be added to the rule's."""

    def __post_init__(self) -> None:
        self._direct_inputs = _find_direct_inputs(self.body, self.operands)

    def rounding(self, use: Use, weight: Stored) -> Rounding:
        """Returns the quantizer of a product's inputs; its clips get a gradient in one way only."""
        quantizer, clips = self.outer_rounding(use, weight)
        place = self._direct_inputs.get(use.name)
        if quantizer is not None and place is not None:
            x = jnp.asarray(self.operands[place])
            commutes = quantizer.blocks == TENSOR and weight.smoothing is None
            # The rule was traced for an operand that varies over certain mesh axes.
            if commutes and varying.axes_of(clips) <= varying.axes_of(x):
                self.arrays[place] = quantizer.apply(clips, x)
                return quantizer, jax.lax.stop_gradient(clips)
        is_learned = bool(clips) and getattr(quantizer, "gradient", None) != "none"
        return quantizer, self._for_body(use.name, clips) if is_learned else clips

    def _for_body(self, name: str, clips: Params) -> Params:
        if self.differentiates_body or self._can_differentiate_body():
            self.differentiates_body = True
            return clips
        user_warnings.warn(
            f"The clipping thresholds of the inputs of {name} cannot be learned, and keep their "
            "first values: the matmul lies inside a function with a custom derivative, whose body "
            "JAX cannot differentiate. Move the matmul out of that function, or give these inputs "
            "the quantizer `calibrated`."
        )
        return jax.lax.stop_gradient(clips)

    def _can_differentiate_body(self) -> bool:
        """Tries to backpropagate to the weights, which takes the same paths as to the clips."""

        def run(weights: dict[int, Any]) -> list[Any]:
            outputs = interpret(self.body, [weights.get(n, x) for n, x in enumerate(self.arrays)])
            return [y for y in outputs if jnp.issubdtype(jnp.result_type(y), jnp.inexact)]

        def backpropagate() -> Any:
            weights = {n: self.arrays[n] for n, x in enumerate(self.operands) if is_tracked(x)}
            outputs, pull_back = jax.vjp(run, weights)
            return pull_back(outputs)

        try:
            jax.make_jaxpr(backpropagate)()
        except (ValueError, TypeError, NotImplementedError):  # a while loop, a callback, a kernel
            return False
        return True


def _find_direct_inputs(body: Any, operands: Sequence[Any]) -> dict[str, int]:
    """Returns the places of the operands that are only multiplied by one weight, by its name."""
    # For each use of an operand, the operand that multiplies it there; None for any other use.
    partners: dict[int | None, list[int | None]] = collections.defaultdict(list)

    def follow(jaxpr: Any, places: Sequence[int | None]) -> list[int | None]:
        return interpret(jaxpr, places, run, lambda variable, value: None)

    def run(equation: JaxprEqn, places: list[int | None]) -> Sequence[int | None]:
        name = equation.primitive.name
        if name in PLAIN_CALLS:
            return follow(called_jaxpr(equation), places)
        is_float_cast = name == _CAST and jnp.issubdtype(equation.params["new_dtype"], jnp.floating)
        if (name in _COMMUTING or is_float_cast) and len(places) == 1:
            return places
        for position, place in enumerate(places):
            is_factor = name in products.KINDS and position < 2
            partners[place].append(places[1 - position] if is_factor else None)
        return [None] * len(equation.outvars)

    for place in follow(body, range(len(operands))):
        partners[place].append(None)

    names = collections.Counter(view.name for view in list_views(operands))
    direct = {}
    for place, weight in enumerate(operands):
        if isinstance(weight, WeightView) and names[weight.name] == len(partners[place]) == 1:
            (other,) = partners[place]
            if other is not None and partners[other] == [place] and _is_float(operands[other]):
                direct[weight.name] = other
    return direct


def _is_float(value: Any) -> bool:
    return not is_tracked(value) and jnp.issubdtype(jnp.result_type(value), jnp.floating)
