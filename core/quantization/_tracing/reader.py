"""Interprets a jaxpr equation by equation, and tracks each weight to its uses.

A weight travels as a `WeightView` instead of an array, so that it is still recognized after
transposes, reshapes and slices. "Codes" are a weight's quantized integer values.

A `Stored` weight has no float values: its products use its codes. A watched weight is only
observed. Loops, branches and checkpoints are preserved, and carry the observer's state, `Notes`.
On request, attention is recognized and computed by a native kernel.

Terms:

    view       a rearranged or sliced parameter, as indices into its flattened elements: `start`,
               plus static `offsets` for each axis, plus picks
    pick       a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
               position of a device
    tracked    represented by a `WeightView` (a weight's name and view) or a `Concatenation` of
               these, instead of an array
    use        one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
               convolution, and names its stack, input and output axes
    product    a matmul, ragged matmul or convolution
    survey     the record, from an abstract evaluation of a jaxpr, of how it uses each parameter
    edition    the quantization rules of one release, which models trained under it keep
    clips      clipping thresholds, which calibration sets and training may learn
    numbers    `Stored.numbers`, a dequantized copy that carries a packed weight's gradients in
               training
    adapter    a LoRA update s A B of a base weight W; its factors are A (`down`) and B (`up`), and
               merging replaces W by W + s A B
    like       an abstract value (shape, dtype and sharding) that an array must match
    reference  a plain JAX implementation that is marked as equivalent to a kernel or a custom
               derivative
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec

from ...guards import user_warnings
from ...jax_tools import varying
from ...jax_tools.hoisting import hoisting_scan
from ...jax_tools.jaxprs import (
    CALLS,
    CHECKPOINTS,
    CUSTOM_DERIVATIVES,
    CUSTOM_VMAP,
    KERNEL_CHOICE,
    PLAIN_CALLS,
    bind,
    called_jaxpr,
    interpret,
    open_jaxpr,
    split_scan,
    split_while,
)
from ...jax_tools.lasting_derivatives import lasting_jvp
from ...kernels import depthwise
from ..quantizer import Params
from . import (
    all_gathers,
    custom_derivatives,
    dropconnect,
    forward_rules,
    layer_slices,
    products,
    sharding,
    shards,
    views,
)
from .cpu_rewrites import attention, recurrence
from .cpu_rewrites.attention import AttentionStep, Planner
from .editions import CURRENT_EDITION, Edition
from .forwarding import find_forwarded
from .layer_slices import FloatWeights
from .lora import Adapters, bind_for_gradients, list_factors
from .operands import (
    Concatenation,
    WeightView,
    is_matrix,
    is_tracked,
    list_views,
    map_views,
    multiply_parts,
)
from .products import Product, Rounding, Use
from .stored import Stored, read
from .survey import Survey
from .views import View

Notes = dict[str, Any]

# A checkpoint is rebuilt around its body; `_run_custom_derivative` handles custom derivatives.
_INLINED = CALLS - CHECKPOINTS
_CONTROL_FLOW = ("scan", "while", "cond", "remat2", "shard_map")  # "remat2" is `jax.checkpoint`
_QUANTIZING_CALLS = ("round_rotated", "_round_weight")  # jitted in `rotation` and in `weights`
# Release 0.5.0 took the values of the weights that enter these, and of those that a loop, a branch
# or a checkpoint carries or returns.
_OPAQUE_IN_0_5 = ("concatenate", "stack", "shard_map")


def make_planner() -> Planner | None:
    """Returns a `Planner`, which finds attention in jaxprs; None without the native kernel."""
    return Planner() if attention.has_kernel() else None


def is_stored(leaf: Any) -> bool:
    """Whether a node of a tree is a `Stored` weight, for ``is_leaf``."""
    return isinstance(leaf, Stored)


@dataclasses.dataclass
class Reader:
    """Evaluates equations whose operands are arrays or views of weights; see `Program.run`.

    `stored` has the quantized weights by name; a `WeightView` of one has no `floats`. Its
    `gradient_source`, if set, is an array that must receive the weight's gradients, such as the
    output of a custom derivative. If `dropout` is set, `WeightView.values` are the weight's values
    after DropConnect.

    `rounding` returns a use's input quantizer and clips. `watch` is called at each use, and
    accumulates what it sees in the pytree `notes`; `merge` combines the notes of several devices.
    `planner` rewrites attention into calls of the native CPU kernel. `float_weights` are the float
    originals of stacked weights, from which a scan or checkpoint quantizes one layer at a time.
    `adapters` are the merged LoRA adapters by base weight. `bind` evaluates an equation unchanged,
    and an equation's `options` are its params.
    """

    stored: Mapping[str, Stored]
    rounding: Callable[[Use, Stored], Rounding] = lambda *_: (None, {})
    watch: Callable[[Use, Notes], Notes] = lambda use, notes: notes
    notes: Notes = dataclasses.field(default_factory=dict)
    planner: Planner | None = None  # finds attention, unless that is left alone
    merge: Callable[[Any, Any], Any] | None = None
    survey: Survey | None = None
    float_weights: FloatWeights = dataclasses.field(default_factory=dict)
    adapters: Adapters = dataclasses.field(default_factory=dict)
    # Inside an alternative to a reference: native kernels must not hide products with weights.
    opens_kernels: bool = False

    def arrays_of(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Evaluates a jaxpr, and converts the weights among its outputs to float arrays.

        A conversion normally counts as a use of the weight. Returning an argument unchanged does
        not, since Flax NNX returns the whole state of a module, whether it was used or not.
        """
        argument_ids = {*map(id, arguments)}
        outputs = self.evaluate(closed, arguments)
        if self.survey is not None:
            _report_outputs(self.survey, outputs, arguments)
        arrays = []
        for output in outputs:
            if id(output) in argument_ids and self._tracks_indirectly(output):
                arrays.append(self._as_array_unobserved(output))
            else:
                arrays.append(self.as_array(output))
        return arrays

    def evaluate(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Evaluates a jaxpr; weights among its outputs stay `WeightView`s or `Concatenation`s."""
        if self.planner is not None:
            closed = self.planner.plan(closed)
        return self._interpret(closed, arguments)

    def _interpret(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Runs the equations of a jaxpr in order, without the rewrites of `planner`."""
        return interpret(closed, arguments, self._run_and_record)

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
        if self.survey is not None:
            weight_names = [x.name for x in settled_operands if isinstance(x, WeightView)]
            settled_results = dropconnect.forget_scaled(results)
            self.survey.add_equation(equation, weight_names, settled_operands, settled_results)
        return results

    def _run(self, equation: JaxprEqn | AttentionStep, operands: list[Any]) -> Sequence[Any]:
        """Evaluates one equation, by the first rule that applies to its primitive and operands.

        An equation without weights runs unchanged (`bind`), unless a native CPU kernel replaces it.
        Calls and control flow with weights are entered, to reach the matmuls inside them.
        """
        # With a `planner`, attention and small LSTM layers run in native kernels.
        if isinstance(equation, AttentionStep):
            return self._attend(equation, operands)
        if self.planner and recurrence.suits_kernel(equation):
            return recurrence.run(*map(self.as_array, operands))

        name = equation.primitive.name
        if name in _OPAQUE_IN_0_5:  # Weights under that release's rules are not tracked into these.
            operands = [x if self._tracks_indirectly(x) else self.as_array(x) for x in operands]
        if name == CUSTOM_VMAP and not self._enters_custom_vmap(equation, operands):
            return bind(equation, [*map(self.as_array, operands)])

        has_tracked = any(map(is_tracked, operands))
        if name in _INLINED and self.survey is not None:
            # A survey also follows looked-up rows into calls, to see if their table is a mask.
            has_tracked |= any(map(self.survey.find_table, operands))
        if not has_tracked and not (self.planner and self.planner.encloses_attention(equation)):
            # A `planner` also permits the faster primitive for depthwise convolutions.
            return bind(depthwise.specialize(equation) if self.planner else equation, operands)

        if name in CUSTOM_DERIVATIVES and self._is_training_any(operands):
            # Training must keep the custom derivative, except that of a reference implementation,
            # whose body has the same derivative.
            if custom_derivatives.is_reference(equation) and self._must_inline_reference(operands):
                return self.evaluate(called_jaxpr(equation), operands)
            return self._run_custom_derivative(equation, operands)
        # Of a choice between a native kernel and plain JAX, only the latter shows its matmuls.
        if name == KERNEL_CHOICE and self.opens_kernels and self._needs_matmul_inputs(operands):
            return self.evaluate(equation.params["plain"], operands)
        if name in _INLINED:
            self._warn_if_quantized_twice(equation, operands)
            return self.evaluate(called_jaxpr(equation), operands)
        if name == "shard_map" and not has_tracked:
            return bind(equation, operands)
        if name in _CONTROL_FLOW:
            return self._run_control_flow(equation, operands)
        return self._run_on_weights(equation, operands)

    def _run_control_flow(self, equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a loop, branch, checkpoint or `shard_map`, with its body interpreted.

        JAX returns only arrays from these. A weight that the body returns unchanged is therefore
        put back among the results afterwards, so that it is still tracked to its later matmuls.
        """
        unchanged = {}  # by position among the results
        for result_position, operand_position in find_forwarded(equation).items():
            operand = operands[operand_position]
            if is_tracked(operand) and self._tracks_indirectly(operand):
                unchanged[result_position] = operand
        match equation.primitive.name:
            case "scan":
                results = self._scan(equation.params, operands, unchanged)
            case "while":
                results = self._while(equation.params, operands, unchanged)
            case "cond":
                results = self._cond(equation.params, operands)
            case "remat2":
                results = self._remat(equation.params, operands)
            case _:
                results = self._shard_map(equation.params, operands)
        return _replace(results, unchanged)

    def _run_on_weights(self, equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """Evaluates a single operation, not a call or a loop, with a weight among its operands.

        A matmul uses the quantized weight. Through concatenation, the sum with a LoRA update,
        DropConnect and rearrangements, the weight stays tracked. Anything else gets a float array.
        """
        name = equation.primitive.name
        if name in ("concatenate", "stack") and all(map(is_matrix, operands)):
            return [self._concatenate(equation, operands)]
        if any(isinstance(x, Concatenation) for x in operands):
            return self._use_concatenation(equation, operands)
        if self.adapters and (result := self._bypass_adapter(equation, operands)) is not None:
            return [result]
        # The weight that this equation scales or masks for DropConnect, if any.
        if weight := dropconnect.find_operand(equation, operands):
            is_quantized = weight.floats is None
            if is_quantized or self._edition(weight).follows_dropconnect:
                (values,) = bind(equation, [*map(self.as_array, operands)])
                return [dropconnect.advance(weight, values)]
        if name in products.KINDS:
            return [self._product(equation, operands)]
        if isinstance(operands[0], WeightView):
            return self._move(equation, operands[0], [*map(self.as_array, operands[1:])])
        return bind(equation, [*map(self.as_array, operands)])

    def _bypass_adapter(self, equation: JaxprEqn, operands: list[Any]) -> Any:
        """Evaluates an equation of a merged LoRA adapter so that the adapter is not added twice.

        The model computes x W + s (x A) B, or x (W + s A B), but its weight W already holds
        W + s A B. So the adapter's branch must add zero. It still runs, because A (`down`) and B
        (`up`) get their gradients from it. Returns the result, or None for an unrelated equation.
        """
        primitive = equation.primitive.name
        weights = {x.name: x for x in list_views(operands)}
        for base_name, adapter in self.adapters.items():
            if primitive == "dot_general" and adapter.up in weights:
                # The matmul with B gives zeros, but keeps its derivative.
                (branch,) = bind(equation, [*map(self._as_array_unobserved, operands)])
                return _with_derivative_of(jnp.zeros_like(branch), branch)
            if primitive == "dot_general" and adapter.down in weights:
                # In x A, x gets no gradient, since it gets all of it through the merged weight.
                stopped = [x if is_tracked(x) else jax.lax.stop_gradient(x) for x in operands]
                (projected,) = bind(equation, [*map(self._as_array_unobserved, stopped)])
                return projected
            if primitive == "add" and base_name in weights:
                # The sum W + s A B equals the merged weight, and is tracked as that.
                (total,) = bind(equation, [*map(self._as_array_unobserved, operands)])
                weight = dataclasses.replace(weights[base_name], like=equation.outvars[0].aval)
                if weight.floats is not None:
                    return dataclasses.replace(weight, floats=total)
                # Quantized: later matmuls use its codes, but pass their gradients only to the sum.
                return dataclasses.replace(weight, is_frozen=True, gradient_source=total)
        return None

    def _tracks_indirectly(self, value: Any) -> bool:
        """Whether a value is tracked through concatenation, `shard_map` and control flow.

        False only for weights under the rules of release 0.5.0; see `Edition`.
        """
        return not isinstance(value, WeightView) or self._edition(value).follows_indirect_uses

    def _edition(self, weight: WeightView) -> Edition:
        """Returns which release's quantization rules apply to a weight."""
        if weight.name in self.stored:
            return self.stored[weight.name].edition
        return CURRENT_EDITION if self.survey is None else self.survey.find_edition(weight.name)

    def _enters_custom_vmap(self, equation: JaxprEqn, operands: list[Any]) -> bool:
        """Whether to inline a `custom_vmap` call, in order to quantize the matmuls inside it.

        Other calls stay whole: inlining loses the batching rule, which a callback, say, may need.
        """
        is_followed = any(self._edition(x).follows_custom_vmap for x in list_views(operands))
        return is_followed and _has_product(called_jaxpr(equation))

    def _warn_if_quantized_twice(self, call: JaxprEqn, operands: list[Any]) -> None:
        """Warns if an already quantized weight enters a call that would quantize it again."""
        names = [x.name for x in list_views(operands) if x.floats is None]
        if names and call.params.get("name") in _QUANTIZING_CALLS:
            user_warnings.warn(
                f"{names[0]} is quantized already, but the function quantizes it a second time, "
                "which changes the outputs. Inside `deployed`, call the original float function or "
                "module instead of the result of `quantize`."
            )

    def _is_training_any(self, operands: Sequence[Any]) -> bool:
        """Whether the operands include a weight in quantization-aware training.

        Such a weight has floats that receive its gradients, while a deployed one has only integers.
        """
        weights = list_views(operands)
        if self.stored and any(map(self._is_factor, weights)):
            return True  # The LoRA factors of a quantized model are trained.
        for weight in weights:
            if weight.floats is not None:  # not quantized
                continue
            stored = self.stored[weight.name]
            if stored.numbers is not None:
                return True
            # Unpacked codes carry their own gradients in training, and so have a float dtype.
            codes = jax.tree.leaves(stored.codes)[0]
            if jnp.issubdtype(codes.dtype, jnp.floating):
                return True
        return False

    def _needs_matmul_inputs(self, operands: Sequence[Any]) -> bool:
        """Whether the inputs of any weight among the operands must be quantized or observed.

        If so, its matmul must not run inside an opaque kernel, which would hide these inputs.
        """
        for weight in list_views(operands):
            is_observed = weight.floats is not None  # a float weight is tracked only for `watch`
            if is_observed or self.stored[weight.name].activation is not None:
                return True
        return False

    def _must_inline_reference(self, operands: Sequence[Any]) -> bool:
        """Whether to inline a reference implementation instead of using its custom derivative.

        That is needed if the custom rule would skip quantizing or observing the matmuls' inputs.
        """
        return self._needs_matmul_inputs(operands) and not self._may_run_forward_rule(operands)

    def _may_run_forward_rule(self, operands: Sequence[Any]) -> bool:
        """Whether a custom derivative's forward rule may run on the quantized weights.

        That saves a second forward pass on dequantized weights. The user's backward rule knows
        nothing of quantization, so it is right only where quantizing has the identity as its
        derivative (the straight-through estimator). All weights among the operands must be
        quantized in that way and have no merged LoRA adapter, and one must be in training.
        """
        weights = list_views(operands)
        if any(x.floats is not None or x.name in self.adapters for x in weights):
            return False
        quantized = (self.stored[x.name] for x in weights)
        is_straight_through = all(
            forward_rules.passes_gradients(stored, stored.activation) for stored in quantized
        )
        return is_straight_through and self._is_training_any(operands)

    def _is_factor(self, value: Any) -> bool:
        """Whether a value is the matrix A or B of a merged LoRA adapter."""
        return isinstance(value, WeightView) and value.name in list_factors(self.adapters)

    def _run_custom_derivative(self, equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """Evaluates a `custom_jvp` or `custom_vjp` call on quantized weights, keeping its rule.

        Inlining the call would lose the user's rule, and running it unchanged would not quantize
        its matmuls. So the values come from interpreting the body, with stopped gradients, and the
        derivatives from the rule: applied to that same forward pass where possible, and otherwise
        to a second call on the dequantized weights.
        """
        stored = {x.name: self.stored[x.name] for x in list_views(operands) if x.floats is None}
        stopped_operands = _stop_gradients(operands)
        arrays = [*map(self._as_array_unobserved, operands)]
        call = custom_derivatives.Call(called_jaxpr(equation), operands, arrays, self.rounding)

        # The values. `body_matmuls` collects the input quantizer of each weight that is multiplied.
        body_matmuls = forward_rules.Products()
        body_reader = dataclasses.replace(
            self,
            stored=custom_derivatives.freeze_weights(stored),
            rounding=body_matmuls.record(call.rounding),
            float_weights=jax.lax.stop_gradient(self.float_weights),
        )
        values = body_reader.evaluate(call.body, stopped_operands)

        # The derivatives. The rule can share that forward pass if the input quantizers are all
        # straight-through, and no output is a weight.
        shares_forward_pass = (
            self._may_run_forward_rule(operands)
            and all(
                forward_rules.passes_gradients(stored[name], quantizer)
                for name, quantizer in body_matmuls.quantizers.items()
            )
            and not any(map(is_tracked, values))
            and not equation.params["num_consts"]  # JAX refuses to differentiate a rule's closure
        )
        if shares_forward_pass:
            self.notes = body_reader.notes
            evaluate = functools.partial(_evaluate_forward_rule, self.planner, self.opens_kernels)
            arrays = [*map(self._as_array_for_backward_pass, operands)]
            return forward_rules.differentiate_once(
                equation, operands, arrays, values, stored, body_matmuls, evaluate
            )
        weight_names = [x.name if isinstance(x, WeightView) else None for x in operands]
        second_outputs = bind_for_gradients(equation, call.arrays, weight_names, self.adapters)
        results = [
            self._attach_derivative(value, source, call, body_reader)
            for value, source in zip(values, second_outputs, strict=False)
        ]
        self.notes = body_reader.notes
        return results

    def _attach_derivative(
        self, value: Any, source: Any, call: custom_derivatives.Call, body_reader: "Reader"
    ) -> Any:
        """Gives one output of a `custom_jvp` or `custom_vjp` call the derivative of its rule.

        Args:
            value: the output as computed with quantized matmuls: an array, or a tracked weight.
            source: the same output of a second call on dequantized weights, which has the
                derivative of the user's rule.
            call: the call, which tells whether its body is differentiated too, for learned clips.
            body_reader: the reader that computed `value`, and records further uses of its weights.
        """

        def stays_tracked(weight: WeightView) -> bool:
            return weight.floats is None and self._edition(weight).follows_custom_derivatives

        if self._is_factor(value):  # A LoRA factor stays tracked, for `_bypass_adapter`.
            return dataclasses.replace(value, floats=_with_derivative_of(value.floats, source))
        if not is_tracked(value) or not all(map(stays_tracked, list_views([value]))):
            array = body_reader.as_array(value)
            if call.differentiates_body and jnp.issubdtype(jnp.result_type(array), jnp.inexact):
                # The rule knows nothing of the clips. `array` has their derivative, and no other.
                source = source + array
            return _with_derivative_of(array, source)
        if isinstance(value, Concatenation):
            ends = [*itertools.accumulate(part.like.shape[value.axis] for part in value.parts)]
            part_sources = jnp.split(source, ends[:-1], value.axis)
            parts = tuple(
                self._attach_derivative(part, part_source, call, body_reader)
                for part, part_source in zip(value.parts, part_sources, strict=True)
            )
            return dataclasses.replace(value, parts=parts)
        # A quantized weight: later matmuls use its codes, but pass their gradients to `source`.
        return dataclasses.replace(value, is_frozen=True, gradient_source=source)

    def _attend(self, step: AttentionStep, operands: list[Any]) -> Sequence[Any]:
        """Computes attention in the native kernel, unless a query, key or value is a weight.

        `step` stands for all equations of one attention, which its jaxpr `original` holds.
        """
        run_original = functools.partial(self._interpret, step.original)
        queries_keys_and_values = step.factors(operands)
        if any(map(is_tracked, queries_keys_and_values)):
            return run_original(operands)  # whose matmuls use the quantized weight
        return [step.run([*map(self.as_array, operands)], run_original)]

    def _move(self, equation: JaxprEqn, weight: WeightView, others: list[Any]) -> Sequence[Any]:
        """Applies a non-matmul operation to a weight, its first operand; `others` are the rest.

        If it only rearranges or selects elements, as ``w.T`` and ``w[2]`` do, the results are again
        `WeightView`s. For any other, such as ``w + 1``, the weight is dequantized.
        """
        primitive = equation.primitive.name
        # The view of each result, or None if no view can express it.
        if primitive == "all_gather" and self._edition(weight).follows_all_gather:
            like: Any = equation.outvars[0].aval
            new_views = [all_gathers.follow(weight.view, equation.params, like.shape)]
        elif weight.floats is None and views.gathers_any_number_of_rows(equation):
            new_views = [None]  # A view cannot have the symbolic shape of this exported lookup.
        else:
            new_views = views.follow(weight.view, equation, others)
        if any(view is None for view in new_views):
            return bind(equation, [self.as_array(weight), *others])

        def apply_to(array: jax.Array | None) -> Sequence[Any]:
            return [None] * len(new_views) if array is None else bind(equation, [array, *others])

        # The arrays that a tracked weight carries are rearranged like its view.
        new_floats, new_sources = apply_to(weight.floats), apply_to(weight.gradient_source)
        is_frozen = weight.is_frozen or primitive == "stop_gradient"
        moved = []
        for view, floats, source, result in zip(
            new_views, new_floats, new_sources, equation.outvars, strict=True
        ):
            assert view is not None
            moved.append(
                WeightView(
                    weight.name, view, result.aval, floats, is_frozen, source, weight.dropout
                )
            )
        if primitive == "gather":
            (gathered,), (indices,) = moved, others
            return [self._finish_gather(equation, weight, gathered, indices)]
        return moved

    def _finish_gather(
        self, equation: JaxprEqn, table: WeightView, gathered: WeightView, indices: Any
    ) -> Any:
        """Returns the result of a gather from a weight: as a weight again, or as an array.

        Gathered matrices, as in ``experts[ids]``, stay tracked, since a matmul may use them.
        Gathered vectors, as in ``embeddings[tokens]``, are activations, and are dequantized.
        """
        view = gathered.view
        # A gather may return a fill value for indices out of bounds, which the view must record.
        with_fills = views.mark_fill(view, table.view.shape, indices, equation.params)
        gathered = dataclasses.replace(gathered, view=with_fills)
        item_shape = [size for axis, size in enumerate(view.shape) if axis not in view.picked_axes]
        item_rank = len([size for size in item_shape if size > 1])
        if item_rank > 1:
            return gathered
        rows = self.as_array(gathered, is_looked_up=True)
        if self.survey is not None:
            self.survey.add_rows(rows, table.name)
        return rows

    def _call(self, function: Callable[..., Any], *operands: Any) -> Any:
        """Traces a function with one result, and interprets it on operands that may be weights."""
        types = [x.like if is_tracked(x) else x for x in operands]
        return self._interpret(jax.make_jaxpr(function)(*types), operands)[0]

    def _concatenate(self, equation: JaxprEqn, parts: list[Any]) -> Any:
        """Defers a `concatenate` or `stack` of weights, since each part is quantized separately."""
        like: Any = equation.outvars[0].aval
        if any(like.sharding.spec):  # the products of the parts would need shardings of their own
            return bind(equation, [*map(self.as_array, parts)])[0]
        if equation.primitive.name == "concatenate":
            return Concatenation(tuple(parts), equation.params["dimension"], like)
        axis = equation.params["axis"]
        parts = [self._call(lambda x: jnp.expand_dims(x, axis), part) for part in parts]
        return Concatenation(tuple(parts), axis, like)

    def _use_concatenation(self, equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """Evaluates an equation that has a deferred `Concatenation` of weights as an operand.

        Its parts are quantized separately, so ``x @ concatenate([a, b], 1)`` is computed as
        ``concatenate([x @ a, x @ b], 1)``. Casts and transposes also apply to each part. For any
        other operation, the parts are dequantized and concatenated.
        """
        name, options = equation.primitive.name, equation.params
        position = max(n for n, x in enumerate(operands) if isinstance(x, Concatenation))
        parts, axis = operands[position].parts, operands[position].axis
        # "pvary" only marks an array as varying across the devices of a `shard_map`.
        if name in ("convert_element_type", "stop_gradient", "transpose", "pvary"):
            parts = tuple(self._call(lambda x: bind(equation, [x]), part) for part in parts)
            if name == "transpose":
                axis = options["permutation"].index(axis)
            return [Concatenation(parts, axis, equation.outvars[0].aval)]
        if name == "dot_general":
            other_operand = operands[1 - position]
            if not is_matrix(other_operand):  # not a weight matrix too
                multiply = functools.partial(multiply_parts, options, position, axis)
                return [self._call(multiply, self.as_array(other_operand), *parts)]
        operands = [self.as_array(x) if isinstance(x, Concatenation) else x for x in operands]
        return self._run(equation, operands)

    def _product(self, equation: JaxprEqn, operands: list[Any]) -> jax.Array:
        """Evaluates a matmul or convolution that has a weight as an operand.

        The use is reported to `watch`. A quantized weight is then multiplied in its quantized form,
        and a float weight by the original equation. Convolutions and ragged matmuls of unsupported
        forms run on the dequantized weight.
        """
        weight_index = _find_weight(*operands[:2])
        weight = operands[weight_index]
        # If both operands are weights, the other one becomes a float array.
        operands = [x if n == weight_index else self.as_array(x) for n, x in enumerate(operands)]
        inputs = operands[1 - weight_index]
        product = None
        if isinstance(weight, WeightView):
            if jnp.iscomplexobj(inputs):
                return self._multiply_complex(equation, operands, weight_index)
            product = _describe_product(equation, operands, weight_index)
        if product is None:
            return bind(equation, [*map(self.as_array, operands)])[0]

        is_dot = equation.primitive.name == "dot_general"
        if is_dot and (split_points := self._find_split_points(weight, product)):
            # The view joins several separately quantized matrices, so multiply them one by one.
            axis, starts = split_points

            def multiply_each_matrix(x: jax.Array, joined: jax.Array) -> jax.Array:
                parts = jnp.split(joined, starts, axis)
                return multiply_parts(equation.params, weight_index, axis, x, *parts)

            return self._call(multiply_each_matrix, inputs, weight)

        self.notes = self.watch(product.use, self.notes)
        if weight.floats is not None:
            return bind(equation, _replace(operands, {weight_index: weight.floats}))[0]
        return self._multiply_stored(equation, operands, weight_index, product.use)

    def _multiply_stored(
        self, equation: JaxprEqn, operands: list[Any], weight_index: int, use: Use
    ) -> jax.Array:
        """Computes a matmul or convolution whose operand at `weight_index` is a quantized weight.

        Explicit sharding rejects the reshapes that this needs. So it runs in `like_result`, which
        makes the mesh axes automatic, and shards the result like the equation's output.
        """
        weight = operands[weight_index]
        quantizer, clips = self.rounding(use, self.stored[weight.name])

        # `like_result` may trace this anew under another mesh, so it closes over no array.
        def multiply_quantized(
            view: View, arrays: list[Any], stored: Stored, clips: Params
        ) -> jax.Array:
            masked = arrays[weight_index]
            product = products.arrange(equation, arrays, weight_index, weight.name, view, masked)
            assert product is not None
            return product.run(stored, (quantizer, clips))

        # The weight's place among the arrays holds its values after DropConnect, or else None.
        masked = weight.values if weight.dropout else None
        arrays = _replace(operands, {weight_index: masked})
        like = equation.outvars[0].aval
        y = sharding.like_result(
            multiply_quantized, like, weight.view, arrays, self._stored(weight), clips
        )
        if weight.gradient_source is None or weight.dropout:
            return y
        # The weight came out of a custom derivative or a LoRA sum, whose result must receive its
        # gradient. A float matmul with that array adds this derivative, and leaves y's value alone.
        float_operands = [
            weight.gradient_source if x is None else jax.lax.stop_gradient(x) for x in arrays
        ]
        (float_product,) = bind(equation, float_operands)
        return _with_derivative_of(y, y + float_product)

    def _multiply_complex(
        self, equation: JaxprEqn, operands: list[Any], weight_index: int
    ) -> jax.Array:
        """Multiplies complex inputs by a real weight W, as Re(x) W + i Im(x) W."""
        like: Any = equation.outvars[0].aval
        real_dtype = jnp.finfo(like.dtype).dtype  # float32 for complex64
        options = equation.params | {"preferred_element_type": real_dtype}
        real_equation = equation.replace(params=options)

        def multiply(*arrays: Any) -> jax.Array:
            """Runs the real equation on the real and imaginary parts, and joins the results."""
            input_index = 1 - weight_index
            x_real, x_imaginary = jnp.real(arrays[input_index]), jnp.imag(arrays[input_index])
            (real,) = bind(real_equation, _replace(arrays, {input_index: x_real}))
            (imaginary,) = bind(real_equation, _replace(arrays, {input_index: x_imaginary}))
            return jax.lax.complex(real, imaginary)

        return self._call(multiply, *operands)

    def _find_split_points(
        self, weight: WeightView, product: Product
    ) -> tuple[int, list[int]] | None:
        """Returns the axis and indices at which to split a view into its stored matrices, or None.

        A weight [64, 16] trained in two shards of its inputs is stored as [2, 32, 16], each matrix
        with its own scales. ``x @ w`` must then be split at ``(0, [32])``, into two matmuls.
        None means that no split is needed or possible, that the weight is in float, or that its
        release did not split matmuls.
        """
        if weight.floats is not None or not self._edition(weight).splits_products:
            return None
        # Only a weight that is stored as a stack has several matrices that a view could join.
        layout, axes = self.stored[weight.name].layout, product.use.axes
        if layout and axes and layout.axes.stack:
            return layout.find_cuts(weight.view, axes)
        return None

    def as_array(
        self, value: Any, *, is_looked_up: bool = False, for_gradients: bool = False
    ) -> Any:
        """Returns a weight as a float array, dequantized if need be; other values pass through.

        This serves every use but a matmul, and reports that use to `watch`.

        Args:
            value: an array, a `WeightView` or a `Concatenation`.
            is_looked_up: whether the use is reported as an embedding lookup.
            for_gradients: whether only a backward pass needs the array. It may then come from
                `Stored.numbers`, which saves unpacking the codes.
        """
        if isinstance(value, Concatenation):
            parts = [self.as_array(part, for_gradients=for_gradients) for part in value.parts]
            return jnp.concatenate(parts, value.axis)
        if not isinstance(value, WeightView):
            return value
        if value.dropout:  # DropConnect has dequantized it already, and reported that use.
            return value.values
        use = Use(value.name, value.view, is_looked_up=is_looked_up)
        self.notes = self.watch(use, self.notes)
        if value.floats is not None:
            return value.floats
        dequantize = functools.partial(read, name=value.name, for_gradients=for_gradients)
        dequantized = sharding.like_result(dequantize, value.like, value.view, self._stored(value))
        # After a custom derivative or a LoRA sum, the gradients must flow to `gradient_source`.
        array, source = dequantized.astype(value.like.dtype), value.gradient_source
        return array if source is None else _with_derivative_of(array, source)

    def _as_array_unobserved(self, value: Any) -> Any:
        """Like `as_array`, but reports no use, for a weight that is only passed on."""
        return Reader(self.stored).as_array(value)

    def _as_array_for_backward_pass(self, value: Any) -> Any:
        """Like `_as_array_unobserved`, for values that only the backward pass multiplies."""
        return Reader(self.stored).as_array(value, for_gradients=True)

    def _stored(self, weight: WeightView) -> Stored:
        """Returns the quantized weight behind a view, with the view's `stop_gradient` applied.

        Under `shard_map`, its arrays are cast to vary over the same mesh axes as the view.
        """
        stored = varying.over(self.stored[weight.name], varying.axes_of_type(weight.like))
        return jax.lax.stop_gradient(stored) if weight.is_frozen else stored

    def _within(
        self, closed: Any, arguments: Sequence[Any], notes: Notes
    ) -> tuple[list[Any], Notes]:
        """Evaluates the body of a loop or branch; returns its outputs and the updated `notes`."""
        reader = dataclasses.replace(self, notes=notes)
        return reader.arrays_of(closed, arguments), reader.notes

    def _with_layers(self, layers: FloatWeights) -> "Reader":
        """Returns a reader in which freshly quantized layer slices replace their full weights."""
        stored = {**self.stored, **{name: layer.quantize() for name, layer in layers.items()}}
        return dataclasses.replace(self, stored=stored, float_weights=self.float_weights | layers)

    def _scan(
        self, options: dict[str, Any], operands: list[Any], unchanged: Mapping[int, Any]
    ) -> Sequence[Any]:
        """Rebuilds a `scan` with its body interpreted, and with `notes` added to its carry.

        In a scan over the layers of a weight [layers, in, out], the body gets the view
        ``weight[index]``, so its matmuls still use the quantized weight.

        `options` are the equation's params. `unchanged` maps result positions to the weights that
        the body returns as they came. A tracked weight is no JAX type, so None stands in for these
        in the carry and the outputs, and the body takes them from its closure.
        """
        none_for_unchanged = dict.fromkeys(unchanged)
        constants, state, scanned = split_scan(options, operands)
        state = [*map(self.as_array, _replace(state, none_for_unchanged))]
        # A weight whose slices no view can express is dequantized whole.
        scanned = [
            x if _slice_at_step(x, jnp.zeros((), int)) else self.as_array(x) for x in scanned
        ]
        slice_types = options["jaxpr"].in_avals[len(constants) + len(state) :]
        invariants = [*constants, *unchanged.values()]
        # To save memory in training, each step may quantize its own layer, sliced from the float
        # weights `stacks`. Its views then index that layer alone: `views_of_layer`, by position.
        stacks, views_of_layer = layer_slices.for_scan(self.float_weights, scanned, invariants)
        # The float originals, from which single layers may be quantized, are constants of the loop.
        float_weights = layer_slices.as_loop_constants(self.float_weights)
        body_reader = dataclasses.replace(self, float_weights=float_weights)

        def advance(carry: Any, step: Any) -> tuple[Any, list[Any]]:
            """Runs the body for one iteration; returns the next (state, notes) and the outputs."""
            state, notes = carry
            index, arrays, sources, layers = step
            slices = _rebuild_slices(scanned, index, arrays, sources, slice_types)
            for position, view in views_of_layer.items():
                slices[position] = dataclasses.replace(slices[position], view=view)
            arguments = [*constants, *_replace(state, unchanged), *slices]
            reader = body_reader._with_layers(layers)
            results, notes = reader._within(options["jaxpr"], arguments, notes)
            results = _replace(results, none_for_unchanged)
            next_state, outputs = results[: len(state)], results[len(state) :]
            return (next_state, notes), outputs

        # `scan` can slice only arrays, so it gets those that the tracked weights carry.
        arrays = [x.floats if isinstance(x, WeightView) else x for x in scanned]
        sources = [x.gradient_source if isinstance(x, WeightView) else None for x in scanned]
        # A matmul rotates a weight after DropConnect, which must not be repeated in each step.
        has_masked_weight = any(view.dropout for view in list_views(invariants))
        scan = hoisting_scan if has_masked_weight and options["length"] else jax.lax.scan
        (state, self.notes), outputs = scan(
            advance,
            (state, self.notes),
            (jnp.arange(options["length"]), arrays, sources, stacks),
            reverse=options["reverse"],
            unroll=options["unroll"],
        )
        return [*state, *outputs]

    def _while(
        self, options: dict[str, Any], operands: list[Any], unchanged: Mapping[int, Any]
    ) -> Sequence[Any]:
        """Rebuilds a `while_loop` with its body interpreted, and with `notes` added to its carry.

        `options` are the equation's params. `unchanged` maps positions in the state to the weights
        that the body returns as they came. A tracked weight is no JAX type, so None stands in for
        these in the carry, and the body takes them from its closure.
        """
        none_for_unchanged = dict.fromkeys(unchanged)
        condition_constants, body_constants, state = split_while(options, operands)
        # Quantizing a layer inside a loop only saves memory for a backward pass, and this has none.
        reader = dataclasses.replace(self, float_weights={})

        def condition(carry: Any) -> jax.Array:
            state, notes = carry
            arguments = condition_constants + _replace(state, unchanged)
            (is_unfinished,), _ = reader._within(options["cond_jaxpr"], arguments, notes)
            return is_unfinished

        def advance(carry: Any) -> Any:
            state, notes = carry
            arguments = body_constants + _replace(state, unchanged)
            state, notes = reader._within(options["body_jaxpr"], arguments, notes)
            return _replace(state, none_for_unchanged), notes

        def advance_unfinished(carry: Any) -> Any:
            """Updates only the examples whose condition holds; `vmap` gives each its own."""
            old_state, _ = carry
            new_state, notes = advance(carry)
            is_unfinished = condition(carry)

            def select(new: jax.Array, old: jax.Array) -> jax.Array:
                mask = jnp.expand_dims(is_unfinished, range(is_unfinished.ndim, new.ndim))
                return jnp.where(mask, new, old)

            return jax.tree.map(select, new_state, old_state), notes

        state = [*map(self.as_array, _replace(state, none_for_unchanged))]
        has_batched_condition = options["cond_jaxpr"].out_avals[0].shape != ()
        state, self.notes = jax.lax.while_loop(
            lambda carry: jnp.any(condition(carry)),
            advance_unfinished if has_batched_condition else advance,
            (state, self.notes),
        )
        return state

    def _cond(self, options: dict[str, Any], operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a `cond` or `platform_dependent`, whose branches see weights as views.

        Both are one primitive, with the params `options`. `platform_dependent` often chooses
        between a GPU kernel and, as its default and last branch, a reference in plain JAX.
        """
        index, *arguments = operands
        platforms = options.get("branches_platforms")  # for each branch; None for an ordinary cond
        has_reference = platforms and custom_derivatives.calls_reference(options["branches"][-1])
        reader = dataclasses.replace(self, opens_kernels=True) if has_reference else self
        # Each takes only the notes: tracked weights are no JAX types, and come from the closure.
        branches = [
            lambda notes, branch=branch: reader._within(branch, arguments, notes)
            for branch in options["branches"]
        ]
        if has_reference and self._must_inline_reference(arguments):
            # A kernel would hide the matmuls whose inputs are needed, so only the reference runs.
            reference = branches[-1]
            outputs, self.notes = reference(self.notes)
        elif platforms:
            by_platform = {}
            for names, branch in zip(platforms, branches, strict=True):
                by_platform |= dict.fromkeys(names or ["default"], branch)
            outputs, self.notes = jax.lax.platform_dependent(self.notes, **by_platform)
        else:
            outputs, self.notes = jax.lax.switch(index, branches, self.notes)
        return outputs

    def _remat(self, options: dict[str, Any], operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a `jax.checkpoint` with its body interpreted; `options` are its params.

        The float `layers` that the body uses are quantized inside it. The backward pass then
        recomputes their dequantized copies, instead of keeping these in memory.
        """
        layers, operands = layer_slices.for_checkpoint(self.float_weights, operands)

        def run(arrays: list[Any], layers: FloatWeights, notes: Notes) -> Any:
            arguments = [
                operand if array is None else array
                for operand, array in zip(operands, arrays, strict=True)
            ]
            return self._with_layers(layers)._within(options["jaxpr"], arguments, notes)

        # A tracked weight is no JAX type, so `run` gets None and takes it from its closure.
        arrays = [None if is_tracked(x) else x for x in operands]
        prevent_cse = options["prevent_cse"] is not False
        checkpointed = jax.checkpoint(run, prevent_cse=prevent_cse, policy=options["policy"])
        outputs, self.notes = checkpointed(arrays, layers, self.notes)
        return outputs

    def _shard_map(self, options: dict[str, Any], operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a `jax.shard_map`, whose body sees each weight's shard as a view.

        A tracked weight is no JAX type. So its arrays enter the `shard_map` separately (its floats,
        its `gradient_source` and its `Stored` form), and each device reassembles it. The devices'
        `notes` are combined by `merge`. `options` are the equation's params.
        """
        mesh, specs, body = options["mesh"], options["in_specs"], options["jaxpr"]
        axes = tuple(name for name in mesh.axis_names if name in options["newly_manual_axes"])
        # The weights whose shards a view can express; all others enter as float arrays.
        weights = {
            place: x
            for place, x in enumerate(operands)
            if isinstance(x, WeightView) and shards.view_shard(x.view, specs[place], mesh)
        }
        arrays = [x.floats if n in weights else self.as_array(x) for n, x in enumerate(operands)]
        sources = [weights[n].gradient_source if n in weights else None for n in range(len(arrays))]
        stored, stored_specs = self._shard_stored(weights, specs, mesh)

        def run(
            arguments: list[Any], sources: list[Any], stored: dict[str, Stored], notes: Notes
        ) -> Any:
            """Runs the body on one device's shards; returns its outputs and its notes."""
            for place, weight in weights.items():
                like = body.invars[place].aval
                is_split = bool(stored_specs.get(weight.name))
                if is_split:  # The device's matrices are a whole weight of their own.
                    stored[weight.name] = shards.describe_shard(stored[weight.name], like.shape)
                    view = View.whole(like.shape)
                else:  # The view selects the device's shard from the full weight.
                    view = shards.view_shard(weight.view, specs[place])
                floats, source = arguments[place], sources[place]
                arguments[place] = dataclasses.replace(
                    weight, view=view, like=like, floats=floats, gradient_source=source
                )
            reader = dataclasses.replace(
                self, stored=stored, notes=varying.over(notes, axes), float_weights={}
            )
            outputs = reader.arrays_of(body, arguments)
            # The new axis stacks the notes of all devices, for `merge`.
            return outputs, jax.tree.map(lambda x: x[None], reader.notes)

        outputs, device_notes = jax.shard_map(
            run,
            mesh=mesh,
            in_specs=([*specs], [*specs], stored_specs, PartitionSpec()),
            out_specs=([*options["out_specs"]], PartitionSpec(axes)),
            axis_names={*axes},
            check_vma=options["check_vma"],
        )(arrays, sources, stored, self.notes)
        if self.merge is not None:
            self.notes = jax.tree.map(self.merge, self.notes, device_notes)
        return outputs

    def _shard_stored(
        self, weights: Mapping[int, WeightView], specs: Sequence[Any], mesh: Any
    ) -> tuple[dict[str, Stored], dict[str, PartitionSpec]]:
        """Returns the quantized weights that enter a `shard_map` and their specs, both by name.

        `weights` and the user's `specs` are by operand position. Packed codes can be divided only
        between whole matrices: a stack [experts, in, out] that is sharded by experts is split, and
        any other weight is replicated.
        """
        names = [weight.name for weight in weights.values()]
        stored, stored_specs = {}, {}
        for position, weight in weights.items():
            if weight.floats is not None:  # not quantized
                continue
            full, user_spec = self.stored[weight.name], specs[position]
            is_passed_once = names.count(weight.name) == 1  # or it might need two different specs
            is_split = is_passed_once and shards.splits_stack(weight, full, user_spec, mesh)
            spec = PartitionSpec(user_spec[0]) if is_split else PartitionSpec()
            stored[weight.name] = shards.place(full, spec, mesh)
            stored_specs[weight.name] = spec
        return stored, stored_specs


def _report_outputs(survey: Survey, outputs: Sequence[Any], arguments: Sequence[Any]) -> None:
    """Tells the search for LoRA adapters what a jaxpr returns.

    For that search, returning a matmul's result is a use of it, but handing back a weight is not.
    """
    survey.adapter_search.consume(outputs)
    argument_ids = {*map(id, arguments)}
    for output in outputs:
        if not isinstance(output, WeightView) or id(output) in argument_ids:
            continue
        # A weight comes out of a checkpoint, loop or branch as a new object with the same view.
        if any(output.view is argument.view for argument in list_views(arguments)):
            survey.adapter_search.note_return(output.name)


def _stop_gradients(operands: Sequence[Any]) -> list[Any]:
    """Applies `stop_gradient` to arrays, and to the arrays that tracked weights carry."""

    def stop_weight(weight: WeightView) -> WeightView:
        # `gradient_source` only receives gradients and can be dropped, except after DropConnect,
        # when it holds the weight's values.
        source = jax.lax.stop_gradient(weight.gradient_source) if weight.dropout else None
        floats = jax.lax.stop_gradient(weight.floats)
        return dataclasses.replace(weight, floats=floats, gradient_source=source)

    with_stopped_arrays = [x if is_tracked(x) else jax.lax.stop_gradient(x) for x in operands]
    return map_views(stop_weight, with_stopped_arrays)


def _describe_product(
    equation: JaxprEqn, operands: Sequence[Any], weight_index: int
) -> Product | None:
    """Restates a matmul or convolution as ``rows @ matrices`` for `watch`; None if unsupported."""
    weight = operands[weight_index]
    # Explicit sharding might reject the reshape of the activations to rows. They can be
    # replicated, since these rows are only observed, and never multiplied.
    replicated = [x if n == weight_index else sharding.replicate(x) for n, x in enumerate(operands)]
    masked = weight.values if weight.dropout else None
    return products.arrange(equation, replicated, weight_index, weight.name, weight.view, masked)


def _evaluate_forward_rule(
    planner: Planner | None,
    opens_kernels: bool,
    closed: Any,
    arguments: Sequence[Any],
    stored: Mapping[str, Stored],
    rounding: forward_rules.Rounder,
) -> list[Any]:
    """Interprets the jaxpr `closed` of a custom derivative's forward rule, with quantized matmuls.

    Returns its results and residuals as arrays. The other arguments are fields of `Reader`.
    """
    reader = Reader(stored, rounding, planner=planner, opens_kernels=opens_kernels)
    outputs = reader.evaluate(closed, arguments)
    # The caller has ruled out weights as results, so any weight here is a residual.
    return [*map(reader._as_array_for_backward_pass, outputs)]


@lasting_jvp
def _with_derivative_of(value: Any, source: Any) -> Any:
    """Returns `value` with the derivative of `source`; a forward pass never computes `source`."""
    del source
    return value


_with_derivative_of.defjvp(lambda primals, tangents: (_with_derivative_of(*primals), tangents[1]))


def _replace(values: Sequence[Any], replacements: Mapping[int, Any]) -> list[Any]:
    """Returns a copy of a list with the entries at some positions replaced."""
    return [replacements.get(position, value) for position, value in enumerate(values)]


def _has_product(closed: Any) -> bool:
    """Whether a jaxpr has a matmul or convolution, directly or inside `jit` calls."""
    return any(
        equation.primitive.name in products.KINDS
        or (equation.primitive.name in PLAIN_CALLS and _has_product(called_jaxpr(equation)))
        for equation in open_jaxpr(closed)[0].eqns
    )


def _find_weight(left: Any, right: Any) -> int:
    """Returns which operand of a matmul counts as the weight, 0 or 1."""
    if not isinstance(right, WeightView):
        return 0
    # Of two weights, one that is indexed dynamically, as a lookup is, counts as the activation.
    if isinstance(left, WeightView) and right.view.picks and not left.view.picks:
        return 0
    return 1


def _slice_at_step(value: Any, index: jax.Array) -> View | None:
    """Returns the view ``value[index]`` of a scanned weight; None if that is not expressible."""
    if not isinstance(value, WeightView):
        return None
    slice_shape = value.view.shape[1:]
    # A dynamic slice of length 1 along axis 0. Its index is no device's position on a mesh axis.
    sliced = value.view.pick({0: index}, (1, *slice_shape), mesh_axes=())
    return None if sliced is None else sliced.reshape(slice_shape)


def _rebuild_slices(
    scanned: Sequence[Any],
    index: jax.Array,
    arrays: Sequence[Any],
    sources: Sequence[Any],
    types: Sequence[Any],
) -> list[Any]:
    """Returns ``operand[index]`` for each operand that a scan slices; weights stay tracked.

    `jax.lax.scan` slices only arrays. `arrays` has its slice of each plain operand, or of a tracked
    weight's `floats`, and `sources` that of a weight's `gradient_source`. `types` are the abstract
    values that the scan's body expects.
    """
    slices = []
    for operand, array, source, like in zip(scanned, arrays, sources, types, strict=True):
        if isinstance(operand, WeightView):
            view = _slice_at_step(operand, index)
            weight = dataclasses.replace(
                operand, view=view, like=like, floats=array, gradient_source=source
            )
            slices.append(weight)
        else:
            slices.append(array)
    return slices
