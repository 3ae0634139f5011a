"""Interprets a jaxpr equation by equation, and chooses the rule for each.

Calls are inlined; control flow and custom derivatives are preserved. On request, attention is
recognized and computed by a native kernel. The rules for control flow, custom derivatives and
convolutions are imported at the first equation that needs them.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import jax
from jax.extend.core import JaxprEqn

from ....guards import user_warnings
from ....jax_tools import call_rewrites
from ....jax_tools.jaxprs import (
    CALLS,
    CHECKPOINTS,
    CONTROL_FLOW,
    CONVOLUTIONS,
    CUSTOM_DERIVATIVES,
    CUSTOM_VMAP,
    KERNEL_CHOICE,
    PLAIN_CALLS,
    bind,
    called_jaxpr,
    interpret,
)
from .. import (
    dropconnect,
    products,
)
from ..cpu_rewrites.planner import Planner
from ..operands import (
    Concatenation,
    WeightView,
    is_tracked,
    list_views,
)
from . import operations
from .tracker import Tracker

if TYPE_CHECKING:
    from ..cpu_rewrites.attention import AttentionStep

# A checkpoint is rebuilt around its body; `custom_calls` handles custom derivatives.
_INLINED = CALLS - CHECKPOINTS
_QUANTIZING_CALLS = ("round_rotated", "_round_weight")  # jitted in `rotation` and in `weights`
# Release 0.5.0 took the values of the weights that enter these, and of those that a loop, a branch
# or a checkpoint carries or returns.
_OPAQUE_IN_0_5 = ("concatenate", "stack", "shard_map")


@dataclasses.dataclass(frozen=True)
class Reader:
    """Evaluates jaxprs whose operands are arrays or tracked weights; see `Program.run`."""

    tracker: Tracker
    planner: Planner | None = None
    """Rewrites attention into calls of the native CPU kernel; None leaves it alone."""

    def arrays_of(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Evaluates a jaxpr, and converts the weights among its outputs to float arrays."""
        return self.tracker.outputs_as_arrays(self.evaluate(closed, arguments), arguments)

    def evaluate(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Evaluates a jaxpr; weights among its outputs stay `WeightView`s or `Concatenation`s."""
        if self.planner is not None:
            closed = self.planner.plan(closed)
        return self._interpret(closed, arguments)

    def _interpret(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Runs the equations of a jaxpr in order, without the rewrites of `planner`."""
        return interpret(closed, arguments, self._run_and_record)

    def _call(self, function: Callable[..., Any], *operands: Any) -> Any:
        """Traces a function with one result, and interprets it on operands that may be weights."""
        types = [x.like if is_tracked(x) else x for x in operands]
        return self._interpret(jax.make_jaxpr(function)(*types), operands)[0]

    def _run_and_record(self, equation: Any, operands: list[Any]) -> Sequence[Any]:
        """Evaluates one equation, and records it in the survey of weight uses, if there is one.

        DropConnect, ``jnp.where(keep, w / p, 0)``, takes two equations. After the first, ``w / p``
        is tracked on trial: unless this equation may apply the mask, it becomes an ordinary array.
        """
        settled_operands = dropconnect.forget_scaled(operands)
        if dropconnect.may_mask(equation):
            results = self._run(equation, operands)
        else:
            results = self._run(equation, settled_operands)
        if (survey := self.tracker.survey) is not None:
            weight_names = [x.name for x in settled_operands if isinstance(x, WeightView)]
            settled_results = dropconnect.forget_scaled(results)
            survey.add_equation(equation, weight_names, settled_operands, settled_results)
        return results

    def _run(self, equation: "JaxprEqn | AttentionStep", operands: list[Any]) -> Sequence[Any]:
        """Evaluates one equation, by the first rule that applies to its primitive and operands.

        An equation without weights runs unchanged (`bind`), unless a native CPU kernel replaces it.
        Calls and control flow with weights are entered, to reach the matmuls inside them.
        """
        tracker, weights = self.tracker, self.tracker.weights
        # With a `planner`, attention and calls with a registered rewrite run in native kernels.
        if not isinstance(equation, JaxprEqn):
            return self._attend(equation, operands)
        if self.planner and (rewrite := call_rewrites.find(equation)):
            return rewrite.run(*map(tracker.as_array, operands))

        name = equation.primitive.name
        if name in _OPAQUE_IN_0_5:  # Weights under that release's rules are not tracked into these.
            operands = [
                x if weights.tracks_indirectly(x) else tracker.as_array(x) for x in operands
            ]
        if name == CUSTOM_VMAP and not self._enters_custom_vmap(equation, operands):
            return bind(equation, [*map(tracker.as_array, operands)])

        has_tracked = any(map(is_tracked, operands))
        if name in _INLINED and tracker.survey is not None:
            # A survey also follows looked-up rows into calls, to see if their table is a mask.
            has_tracked |= any(map(tracker.survey.find_table, operands))
        if not has_tracked and not (self.planner and self.planner.encloses_attention(equation)):
            # A `planner` also permits the faster primitive for depthwise convolutions.
            if self.planner and name in CONVOLUTIONS:
                from .... import depthwise

                equation = depthwise.specialize(equation)
            return bind(equation, operands)

        evaluate = functools.partial(_evaluate, self.planner)
        if name in CUSTOM_DERIVATIVES and weights.is_training_any(operands):
            from .. import custom_derivatives
            from . import custom_calls

            # Training must keep the custom derivative, except that of a reference implementation,
            # whose body has the same derivative.
            is_reference = custom_derivatives.is_reference(equation)
            if is_reference and weights.must_inline_reference(operands):
                return self.evaluate(called_jaxpr(equation), operands)
            return custom_calls.run(equation, operands, tracker, evaluate)
        # Of a choice between a native kernel and plain JAX, only the latter shows its matmuls.
        is_open_choice = name == KERNEL_CHOICE and tracker.opens_kernels
        if is_open_choice and weights.needs_matmul_inputs(operands):
            return self.evaluate(equation.params["xla"], operands)
        if name in _INLINED:
            _warn_if_quantized_twice(equation, operands)
            return self.evaluate(called_jaxpr(equation), operands)
        if name == "shard_map" and not has_tracked:
            return bind(equation, operands)
        if name in CONTROL_FLOW:
            from . import control_flow

            return control_flow.run(equation, operands, tracker, evaluate)
        if (results := operations.run(equation, operands, tracker, self._call)) is not None:
            return results
        # This operation needs its concatenated weights as one array.
        operands = [tracker.as_array(x) if isinstance(x, Concatenation) else x for x in operands]
        return self._run(equation, operands)

    def _attend(self, step: "AttentionStep", operands: list[Any]) -> Sequence[Any]:
        """Computes attention in the native kernel, unless a query, key or value is a weight.

        `step` stands for all equations of one attention, which its jaxpr `original` holds.
        """
        run_original = functools.partial(self._interpret, step.original)
        queries_keys_and_values = step.factors(operands)
        if any(map(is_tracked, queries_keys_and_values)):
            return run_original(operands)  # whose matmuls use the quantized weight
        return [step.run([*map(self.tracker.as_array, operands)], run_original)]

    def _enters_custom_vmap(self, equation: JaxprEqn, operands: list[Any]) -> bool:
        """Whether to inline a `custom_vmap` call, in order to quantize the matmuls inside it.

        Other calls stay whole: inlining loses the batching rule, which a callback, say, may need.
        """
        weights = self.tracker.weights
        is_followed = any(weights.edition(x).follows_custom_vmap for x in list_views(operands))
        return is_followed and _has_product(called_jaxpr(equation))


def _evaluate(
    planner: Planner | None, tracker: Tracker, closed: Any, arguments: Sequence[Any]
) -> list[Any]:
    """Evaluates a nested jaxpr with a tracker of its own; given `planner`, it is an `Evaluate`."""
    return Reader(tracker, planner).evaluate(closed, arguments)


def _warn_if_quantized_twice(call: JaxprEqn, operands: list[Any]) -> None:
    """Warns if an already quantized weight enters a call that would quantize it again."""
    names = [x.name for x in list_views(operands) if x.floats is None]
    if names and call.params.get("name") in _QUANTIZING_CALLS:
        user_warnings.warn(
            f"{names[0]} is quantized already, but the function quantizes it a second time, "
            "which changes the outputs. Inside `deployed`, call the original float function or "
            "module instead of the result of `quantize`."
        )


def _has_product(closed: Any) -> bool:
    """Whether a jaxpr has a matmul or convolution, directly or inside `jit` calls."""
    return any(
        equation.primitive.name in products.KINDS
        or (equation.primitive.name in PLAIN_CALLS and _has_product(called_jaxpr(equation)))
        for equation in closed.eqns
    )
