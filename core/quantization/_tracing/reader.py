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
from ..native.packed_codes import PackedCodes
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

        Returning an argument unchanged does not count as a use of that weight.
        """
        argument_ids = {*map(id, arguments)}
        outputs = self.evaluate(closed, arguments)
        if self.survey is not None:
            # For the LoRA search, returning a matmul's result is a use of it, but returning a
            # weight is not.
            self.survey.adapter_search.consume(outputs)
            # A weight comes out of a checkpoint, loop or branch as a new object with the same view.
            returned = [
                x for x in outputs if isinstance(x, WeightView) and id(x) not in argument_ids
            ]
            for weight in returned:
                if any(weight.view is x.view for x in list_views(arguments)):
                    self.survey.adapter_search.note_return(weight.name)
        return [
            self._as_array_unobserved(x)
            if id(x) in argument_ids and self._tracks_indirectly(x)
            else self.as_array(x)
            for x in outputs
        ]

    def evaluate(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Evaluates a jaxpr; weights among its outputs stay `WeightView`s or `Concatenation`s."""
        if self.planner is not None:
            closed = self.planner.plan(closed)
        return self._interpret(closed, arguments)

    def _interpret(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Runs the equations of a jaxpr in order, without the rewrites of `planner`."""
        return interpret(closed, arguments, self._run_and_record)

    def _run_and_record(self, equation: Any, operands: list[Any]) -> Sequence[Any]:
        """Evaluates one equation, and records it in the survey of weight uses, if there is one."""
        # DropConnect first scales a weight and then masks it. A scaled weight is tracked further
        # only if this equation may apply the mask; otherwise it becomes an ordinary array.
        plain = dropconnect.forget_scaled(operands)
        results = self._run(equation, operands if dropconnect.may_mask(equation) else plain)
        if self.survey is not None:
            names = [x.name for x in plain if isinstance(x, WeightView)]
            self.survey.add_equation(equation, names, plain, dropconnect.forget_scaled(results))
        return results

    def _run(self, equation: JaxprEqn | AttentionStep, operands: list[Any]) -> Sequence[Any]:
        """Evaluates one equation by the first rule that applies to its primitive and operands."""
        # With a `planner`, attention and small LSTM layers run in native kernels.
        if isinstance(equation, AttentionStep):
            return self._attend(equation, operands)
        if self.planner and recurrence.suits_kernel(equation):
            return recurrence.run(*map(self.as_array, operands))
        name, options = equation.primitive.name, equation.params
        # Calls and control flow: enter their bodies, unless they have neither weights nor
        # attention.
        if name in _OPAQUE_IN_0_5:
            operands = [x if self._tracks_indirectly(x) else self.as_array(x) for x in operands]
        if name == CUSTOM_VMAP and not self._enters_custom_vmap(equation, operands):
            return bind(equation, [*map(self.as_array, operands)])
        has_tracked = any(map(is_tracked, operands))
        if name in _INLINED and self.survey is not None:
            # A survey also follows the rows of a lookup into calls, to see if their table is a
            # mask.
            has_tracked |= any(map(self.survey.find_table, operands))
        if not has_tracked and not (self.planner and self.planner.encloses_attention(equation)):
            # A `planner` also permits the faster primitive for depthwise convolutions.
            return bind(depthwise.specialize(equation) if self.planner else equation, operands)
        # Training must keep a custom derivative, unless the call is marked as a reference
        # implementation, whose body has the same derivative.
        if name in CUSTOM_DERIVATIVES and self._is_training_any(operands):
            if custom_derivatives.is_reference(equation) and self._must_inline_reference(operands):
                return self.evaluate(called_jaxpr(equation), operands)
            return self._run_custom_derivative(equation, operands)
        # Of a choice between a native kernel and plain JAX, only the latter shows its matmuls.
        if name == KERNEL_CHOICE and self.opens_kernels and self._needs_matmul_inputs(operands):
            return self.evaluate(options["plain"], operands)
        if name in _INLINED:
            self._warn_if_quantized_twice(equation, operands)
            return self.evaluate(called_jaxpr(equation), operands)
        control_flow: dict[str, Callable[..., Sequence[Any]]] = {
            "scan": self._scan,
            "while": self._while,
            "cond": self._cond,
            "remat2": self._remat,
            "shard_map": self._shard_map,
        }
        if name == "shard_map" and not has_tracked:
            return bind(equation, operands)
        if name in control_flow:
            # A weight that the body returns unchanged stays a view, instead of becoming an array.
            forwarded = {result: operands[n] for result, n in find_forwarded(equation).items()}
            unchanged = {
                n: x for n, x in forwarded.items() if is_tracked(x) and self._tracks_indirectly(x)
            }
            run = control_flow[name]
            is_loop = name in ("scan", "while")
            results = run(options, operands, unchanged) if is_loop else run(options, operands)
            return _replace(results, unchanged)
        # Single operations with a weight among their operands.
        if name in ("concatenate", "stack") and all(map(is_matrix, operands)):
            return [self._concatenate(equation, operands)]
        if any(isinstance(x, Concatenation) for x in operands):
            return self._use_concatenation(equation, operands)
        if self.adapters and (result := self._bypass_adapter(equation, operands)) is not None:
            return [result]
        weight = dropconnect.find_operand(equation, operands)
        # DropConnect's scaling or masking. A weight that is quantized already is tracked through
        # it, whatever its edition.
        if weight and (weight.floats is None or self._edition(weight).follows_dropconnect):
            (values,) = bind(equation, [*map(self.as_array, operands)])
            return [dropconnect.advance(weight, values)]
        if name in products.KINDS:
            return [self._product(equation, operands)]
        if isinstance(operands[0], WeightView):
            return self._move(equation, operands[0], [*map(self.as_array, operands[1:])])
        return bind(equation, [*map(self.as_array, operands)])

    def _bypass_adapter(self, equation: JaxprEqn, operands: list[Any]) -> Any:
        """Runs an equation of a merged LoRA adapter for its gradients; None for other equations.

        The base weight already holds W + s A B, so the branch x A B must add zero to the output. It
        still runs, because A and B get their gradients from it.
        """
        primitive, weights = equation.primitive.name, {x.name: x for x in list_views(operands)}
        for name, adapter in self.adapters.items():
            # The matmul with B (`up`) gives zeros, but keeps its derivative. A is `down`.
            if primitive == "dot_general" and adapter.up in weights:
                (branch,) = bind(equation, [*map(self._as_array_unobserved, operands)])
                return _with_derivative_of(jnp.zeros_like(branch), branch)
            if primitive == "dot_general" and adapter.down in weights:
                # The inputs get their whole gradient through the merged weight.
                stopped = [x if is_tracked(x) else jax.lax.stop_gradient(x) for x in operands]
                return bind(equation, [*map(self._as_array_unobserved, stopped)])[0]
            # In the form W + s A B, the sum stays the tracked weight. If that is quantized, it gets
            # its gradients through the sum alone.
            if primitive == "add" and name in weights:
                (total,) = bind(equation, [*map(self._as_array_unobserved, operands)])
                weight = dataclasses.replace(weights[name], like=equation.outvars[0].aval)
                if weight.floats is not None:
                    return dataclasses.replace(weight, floats=total)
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
        """Whether any weight among the operands is being trained, not packed for inference.

        A weight in training keeps floats for its gradients: in `Stored.numbers`, as float-typed
        quantized values, or in the factors of its LoRA adapter.
        """
        # A view without `floats` is of a quantized weight.
        stored = (self.stored[x.name] for x in list_views(operands) if x.floats is None)
        has_factors = bool(self.stored) and any(map(self._is_factor, list_views(operands)))
        return has_factors or any(
            x.numbers is not None or jnp.issubdtype(jax.tree.leaves(x.codes)[0].dtype, jnp.floating)
            for x in stored
        )

    def _needs_matmul_inputs(self, operands: Sequence[Any]) -> bool:
        """Whether the inputs of any weight among the operands must be quantized or observed."""
        return any(
            # A view with `floats` is being observed; a quantized weight may have an input
            # quantizer.
            x.floats is not None or self.stored[x.name].activation is not None
            for x in list_views(operands)
        )

    def _must_inline_reference(self, operands: Sequence[Any]) -> bool:
        """Whether to inline a reference implementation instead of using its custom derivative.

        That is needed if the custom rule would skip quantizing or observing the matmuls' inputs.
        """
        return self._needs_matmul_inputs(operands) and not self._may_run_forward_rule(operands)

    def _may_run_forward_rule(self, operands: Sequence[Any]) -> bool:
        """Whether a custom derivative's forward rule may run on the quantized weights.

        All weights among the operands must be quantized, in training with the straight-through
        estimator, and without a merged LoRA adapter.
        """
        views = list_views(operands)
        if any(x.floats is not None or x.name in self.adapters for x in views):
            return False
        weights = (self.stored[x.name] for x in views)
        passes = all(forward_rules.passes_gradients(x, x.activation) for x in weights)
        return passes and self._is_training_any(operands)

    def _is_factor(self, value: Any) -> bool:
        """Whether a value is the matrix A or B of a merged LoRA adapter."""
        return isinstance(value, WeightView) and value.name in list_factors(self.adapters)

    def _run_custom_derivative(self, equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """Evaluates a `custom_jvp` or `custom_vjp` call on quantized weights, keeping its rule.

        The values come from interpreting the body with quantized matmuls and stopped gradients. The
        derivatives come from the user's rule: applied to that same forward pass where possible, and
        otherwise to a second call on the dequantized weights.
        """
        stop = jax.lax.stop_gradient
        stored = {x.name: self.stored[x.name] for x in list_views(operands) if x.floats is None}

        def freeze(view: WeightView) -> WeightView:
            # After DropConnect, `gradient_source` holds the weight's values, so it cannot be
            # dropped.
            source = stop(view.gradient_source) if view.dropout else None
            return dataclasses.replace(view, floats=stop(view.floats), gradient_source=source)

        frozen = map_views(freeze, [x if is_tracked(x) else stop(x) for x in operands])
        arrays = [*map(self._as_array_unobserved, operands)]
        call = custom_derivatives.Call(called_jaxpr(equation), operands, arrays, self.rounding)
        # Collects the input quantizer of each weight that the body multiplies.
        body_matmuls = forward_rules.Products()
        reader = dataclasses.replace(
            self,
            stored=custom_derivatives.freeze_weights(stored),
            rounding=body_matmuls.record(call.rounding),
            float_weights=stop(self.float_weights),
        )
        # The values. One forward pass can serve the user's rule too, if all input quantizers pass
        # their gradients straight through and no output is a weight.
        values = reader.evaluate(call.body, frozen)
        if (
            self._may_run_forward_rule(operands)
            and all(
                forward_rules.passes_gradients(stored[n], x)
                for n, x in body_matmuls.quantizers.items()
            )
            and not any(map(is_tracked, values))
            and not equation.params["num_consts"]  # JAX refuses to differentiate a rule's closure
        ):
            self.notes = reader.notes
            evaluate = functools.partial(_evaluate_forward_rule, self.planner, self.opens_kernels)
            arrays = [*map(self._as_array_for_backward_pass, operands)]
            return forward_rules.differentiate_once(
                equation, operands, arrays, values, stored, body_matmuls, evaluate
            )
        # Otherwise, call the function a second time on dequantized weights, only for its tangents.
        names = [x.name if isinstance(x, WeightView) else None for x in operands]
        rule_outputs = bind_for_gradients(equation, call.arrays, names, self.adapters)

        def stays_weight(view: WeightView) -> bool:
            return view.floats is None and self._edition(view).follows_custom_derivatives

        def attach(value: Any, source: Any) -> Any:
            """Gives an output of the body the derivative of `source`, from the user's rule."""
            if self._is_factor(value):  # `_bypass_adapter` must still recognize it
                return dataclasses.replace(value, floats=_with_derivative_of(value.floats, source))
            if not is_tracked(value) or not all(map(stays_weight, list_views([value]))):
                array = reader.as_array(value)
                if call.differentiates_body and jnp.issubdtype(jnp.result_type(array), jnp.inexact):
                    source = source + array  # `array` has only the clips' tangent
                return _with_derivative_of(array, source)
            if isinstance(value, Concatenation):
                ends = [*itertools.accumulate(x.like.shape[value.axis] for x in value.parts)]
                parts = map(attach, value.parts, jnp.split(source, ends[:-1], value.axis))
                return dataclasses.replace(value, parts=tuple(parts))
            # The output is still a weight, so its later matmul takes the gradient from `source`.
            return dataclasses.replace(value, is_frozen=True, gradient_source=source)

        results = [*map(attach, values, rule_outputs)]
        self.notes = reader.notes
        return results

    def _attend(self, step: AttentionStep, operands: list[Any]) -> Sequence[Any]:
        """Computes attention in the native kernel, unless a query, key or value is a weight."""
        original = functools.partial(self._interpret, step.original)
        if any(map(is_tracked, step.factors(operands))):
            return original(operands)  # whose matmuls use the quantized weight
        return [step.run([*map(self.as_array, operands)], original)]

    def _move(self, equation: JaxprEqn, weight: WeightView, others: list[Any]) -> Sequence[Any]:
        """Applies a non-matmul operation whose first operand is a weight.

        If it only rearranges or selects elements, the results are again `WeightView`s. Otherwise
        the weight is dequantized, and the operation runs unchanged.
        """
        if equation.primitive.name == "all_gather" and self._edition(weight).follows_all_gather:
            like: Any = equation.outvars[0].aval
            results = [all_gathers.follow(weight.view, equation.params, like.shape)]
        elif weight.floats is None and views.gathers_any_number_of_rows(equation):
            results = [None]  # A view has a static shape, so the whole table is dequantized.
        else:
            results = views.follow(weight.view, equation, others)
        if any(view is None for view in results):
            return bind(equation, [self.as_array(weight), *others])
        # Apply the operation to the arrays that travel with the view too.
        floats, sources = (
            [None] * len(results) if array is None else bind(equation, [array, *others])
            for array in (weight.floats, weight.gradient_source)
        )
        is_frozen = weight.is_frozen or equation.primitive.name == "stop_gradient"
        moved = [
            WeightView(weight.name, view, result.aval, x, is_frozen, source, weight.dropout)
            for view, x, source, result in zip(
                results, floats, sources, equation.outvars, strict=True
            )
            if view is not None
        ]
        if equation.primitive.name != "gather":
            return moved
        # A gather may return a fill value for indices out of bounds; flag these in the view.
        view, (indices,) = moved[0].view, others
        marked = views.mark_fill(view, weight.view.shape, indices, equation.params)
        gathered = dataclasses.replace(moved[0], view=marked)
        # Gathered matrices may still be multiplied as weights; gathered rows are activations.
        sizes = [size for axis, size in enumerate(view.shape) if axis not in view.picked_axes]
        if sum(size > 1 for size in sizes) > 1:
            return [gathered]
        rows = self.as_array(gathered, is_looked_up=True)
        if self.survey is not None:
            self.survey.add_rows(rows, weight.name)
        return [rows]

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

        Casts, transposes and matmuls apply to each part separately. For any other operation, the
        parts are dequantized and concatenated.
        """
        name, options = equation.primitive.name, equation.params
        position = max(n for n, x in enumerate(operands) if isinstance(x, Concatenation))
        parts, axis = operands[position].parts, operands[position].axis
        if name in ("convert_element_type", "stop_gradient", "transpose", "pvary"):
            parts = tuple(self._call(lambda x: bind(equation, [x]), part) for part in parts)
            axis = options["permutation"].index(axis) if name == "transpose" else axis
            return [Concatenation(parts, axis, equation.outvars[0].aval)]
        if name == "dot_general" and not is_matrix(operands[1 - position]):
            multiply = functools.partial(multiply_parts, options, position, axis)
            return [self._call(multiply, self.as_array(operands[1 - position]), *parts)]
        operands = [self.as_array(x) if isinstance(x, Concatenation) else x for x in operands]
        return self._run(equation, operands)

    def _product(self, equation: JaxprEqn, operands: list[Any]) -> jax.Array:
        """Evaluates a matmul or convolution that has a weight as an operand.

        The use is reported to `watch`. A quantized weight is then multiplied in its quantized form,
        and a float weight by the original equation.

        `products.arrange` restates the equation as ``rows @ matrices``. It returns None for
        unsupported convolutions and ragged matmuls, which then run on the dequantized weight. It is
        called twice: first to describe the use, and then to compute the result inside
        `sharding.like_result`, which calls a function with explicit mesh axes made automatic, and
        gives its result the sharding of the equation's output.
        """
        weight_index = _find_weight(*operands[:2])
        weight = operands[weight_index]
        # If both operands are weights, the other one becomes a float array.
        resolved = [x if n == weight_index else self.as_array(x) for n, x in enumerate(operands)]
        if isinstance(weight, WeightView) and jnp.iscomplexobj(resolved[1 - weight_index]):
            return self._multiply_complex(equation, resolved, weight_index)
        arranged = None
        if isinstance(weight, WeightView):
            # `arrange` reshapes the activations to rows, which explicit sharding might reject. They
            # can be replicated, since only `watch` reads the rows of this first call.
            replicated = [
                x if n == weight_index else sharding.replicate(x) for n, x in enumerate(resolved)
            ]
            masked = weight.values if weight.dropout else None
            arranged = products.arrange(
                equation, replicated, weight_index, weight.name, weight.view, masked
            )
        if arranged is None:
            return bind(equation, [*map(self.as_array, resolved)])[0]
        if equation.primitive.name == "dot_general" and (
            cuts := self._find_split_points(weight, arranged)
        ):
            # The view joins several separately quantized matrices, so multiply them one by one.
            axis, starts = cuts

            def multiply_each_matrix(x: jax.Array, whole: jax.Array) -> jax.Array:
                parts = jnp.split(whole, starts, axis)
                return multiply_parts(equation.params, weight_index, axis, x, *parts)

            return self._call(multiply_each_matrix, resolved[1 - weight_index], weight)
        self.notes = self.watch(arranged.use, self.notes)
        if weight.floats is not None:
            return bind(
                equation, [*resolved[:weight_index], weight.floats, *resolved[weight_index + 1 :]]
            )[0]
        quantizer, clips = self.rounding(arranged.use, self.stored[weight.name])

        # `like_result` may trace this anew under another mesh, so it closes over no array.
        def multiply_quantized(
            view: View, others: list[Any], stored: Stored, clips: Params
        ) -> jax.Array:
            """Multiplies the activations in `others` by a view of the quantized weight."""
            retraced = products.arrange(
                equation, others, weight_index, weight.name, view, others[weight_index]
            )
            assert retraced is not None
            return retraced.run(stored, (quantizer, clips))

        # The weight's slot holds its values after DropConnect, or else None.
        others = _replace(resolved, {weight_index: weight.values if weight.dropout else None})
        like = equation.outvars[0].aval
        y = sharding.like_result(
            multiply_quantized, like, weight.view, others, self._stored(weight), clips
        )
        if weight.gradient_source is None or weight.dropout:
            return y
        # Keep the value of y, and add the gradient that must flow to `gradient_source`.
        gradient_operands = [
            weight.gradient_source if x is None else jax.lax.stop_gradient(x) for x in others
        ]
        return _with_derivative_of(y, y + bind(equation, gradient_operands)[0])

    def _multiply_complex(
        self, equation: JaxprEqn, operands: list[Any], weight_index: int
    ) -> jax.Array:
        """Multiplies complex inputs by a real weight W, as Re(x) W + i Im(x) W."""
        like: Any = equation.outvars[0].aval
        options = equation.params | {"preferred_element_type": jnp.finfo(like.dtype).dtype}
        real_equation = equation.replace(params=options)

        def multiply(*arrays: Any) -> jax.Array:
            """Runs the real equation on the real and imaginary parts, and joins the results."""
            parts = jnp.real(arrays[1 - weight_index]), jnp.imag(arrays[1 - weight_index])
            real, imaginary = (
                bind(real_equation, _replace(arrays, {1 - weight_index: x}))[0] for x in parts
            )
            return jax.lax.complex(real, imaginary)

        return self._call(multiply, *operands)

    def _find_split_points(
        self, weight: WeightView, product: Product
    ) -> tuple[int, list[int]] | None:
        """Returns the axis and indices at which to split a view into its matrices, or None.

        A weight that was trained in shards may be stored as a stack with one matrix per shard. A
        matmul with the full weight must then multiply these one by one; see `Layout.find_cuts`.
        None means that no split is needed or possible, that the weight is in float, or that its
        release did not split matmuls.
        """
        if weight.floats is not None or not self._edition(weight).splits_products:
            return None
        # Only a weight that is stored as a stack has several matrices that a view could join.
        layout, axes = self.stored[weight.name].layout, product.use.axes
        return (
            layout.find_cuts(weight.view, axes) if layout and axes and layout.axes.stack else None
        )

    def as_array(
        self, value: Any, *, is_looked_up: bool = False, for_gradients: bool = False
    ) -> Any:
        """Returns a weight as a float array, dequantized if need be; other values pass through.

        This serves every use but a matmul, and reports that use to `watch`. See `stored.read`.
        """
        if isinstance(value, Concatenation):
            parts = [self.as_array(part, for_gradients=for_gradients) for part in value.parts]
            return jnp.concatenate(parts, value.axis)
        if not isinstance(value, WeightView):
            return value
        if value.dropout:  # Scaling it has been noted as a use of its values.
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

    def _for_scan_body(self, constants: Sequence[Any]) -> "Reader":
        """Returns the reader for a scan's body, with loop-invariant weights unpacked beforehand.

        In training, this avoids unpacking the same weight in every iteration.
        """
        stored = dict(self.stored)
        for name in sorted({x.name for x in list_views(constants) if x.floats is None}):
            stored[name] = _with_unpacked_copy(stored[name])
        # The float originals, from which single layers may be quantized, become constants of the
        # loop.
        float_weights = layer_slices.as_loop_constants(self.float_weights)
        return dataclasses.replace(self, stored=stored, float_weights=float_weights)

    def _with_layers(self, layers: FloatWeights) -> "Reader":
        """Returns a reader in which freshly quantized layer slices replace their full weights."""
        stored = {**self.stored, **{name: layer.quantize() for name, layer in layers.items()}}
        return dataclasses.replace(self, stored=stored, float_weights=self.float_weights | layers)

    def _scan(
        self, options: dict[str, Any], operands: list[Any], unchanged: Mapping[int, Any]
    ) -> Sequence[Any]:
        """Rebuilds a `scan`, whose body sees a stacked weight as a view indexed by the iteration.

        `unchanged` maps result positions to the weights that the body returns as they came. These
        stay out of the carry.
        """
        none_for_unchanged = dict.fromkeys(unchanged)
        constants, state, scanned = split_scan(options, operands)
        state = [*map(self.as_array, _replace(state, none_for_unchanged))]
        # A weight whose slices no view can express is dequantized whole.
        scanned = [
            x if _slice_at_step(x, jnp.zeros((), int)) else self.as_array(x) for x in scanned
        ]
        # The types of one step's slices, which are the body's last arguments.
        types = options["jaxpr"].in_avals[len(constants) + len(state) :]
        invariants = [*constants, *unchanged.values()]
        # Of a weight that each step uses one layer of, the scan slices the floats (`stacks`),
        # and the step quantizes its layer. `views_of_layer` has the views into that layer, by
        # operand position.
        stacks, views_of_layer = layer_slices.for_scan(self.float_weights, scanned, invariants)
        body_reader = self._for_scan_body(invariants)

        def advance(carry: Any, step: Any) -> tuple[Any, list[Any]]:
            """Runs the body for one iteration; returns the next (state, notes) and the outputs."""
            (state, notes), (index, floats, sources, layers) = carry, step
            slices = [
                dataclasses.replace(
                    x,
                    view=_slice_at_step(x, index),
                    like=like,
                    floats=array,
                    gradient_source=source,
                )
                if isinstance(x, WeightView)
                else array
                for x, array, source, like in zip(scanned, floats, sources, types, strict=True)
            ]
            for place, view in views_of_layer.items():
                slices[place] = dataclasses.replace(slices[place], view=view)
            arguments = [*constants, *_replace(state, unchanged), *slices]
            reader = body_reader._with_layers(layers)
            outputs, notes = reader._within(options["jaxpr"], arguments, notes)
            outputs = _replace(outputs, none_for_unchanged)
            return (outputs[: len(state)], notes), outputs[len(state) :]

        # `scan` can slice only arrays, so `advance` rebuilds each view from its arrays and the
        # index.
        arrays = [x.floats if isinstance(x, WeightView) else x for x in scanned]
        sources = [x.gradient_source if isinstance(x, WeightView) else None for x in scanned]
        (state, self.notes), outputs = jax.lax.scan(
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
        """Rebuilds a `while_loop` with `notes` added to its carry; see `_scan` for `unchanged`."""
        none_for_unchanged = dict.fromkeys(unchanged)
        condition_constants, body_constants, state = split_while(options, operands)
        # A while loop has no backward pass, so nothing is gained by quantizing inside it.
        reader = dataclasses.replace(self, float_weights={})

        # The carry is (state, notes). The notes that the condition would add are dropped.
        def condition(carry: Any) -> jax.Array:
            arguments = condition_constants + _replace(carry[0], unchanged)
            return reader._within(options["cond_jaxpr"], arguments, carry[1])[0][0]

        def advance(carry: Any) -> Any:
            arguments = body_constants + _replace(carry[0], unchanged)
            state, notes = reader._within(options["body_jaxpr"], arguments, carry[1])
            return _replace(state, none_for_unchanged), notes

        def advance_unfinished(carry: Any) -> Any:
            """Updates only the examples whose condition holds; `vmap` gives each its own."""
            (state, notes), is_unfinished = advance(carry), condition(carry)

            def select(new: jax.Array, old: jax.Array) -> jax.Array:
                rows = jnp.expand_dims(is_unfinished, range(is_unfinished.ndim, new.ndim))
                return jnp.where(rows, new, old)

            return jax.tree.map(select, state, carry[0]), notes

        state = [*map(self.as_array, _replace(state, none_for_unchanged))]
        has_batched_condition = options["cond_jaxpr"].out_avals[0].shape != ()
        state, self.notes = jax.lax.while_loop(
            lambda carry: jnp.any(condition(carry)),
            advance_unfinished if has_batched_condition else advance,
            (state, self.notes),
        )
        return state

    def _cond(self, options: dict[str, Any], operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a `cond` or `platform_dependent`, whose branches see weights as views."""
        index, *arguments = operands
        platforms = options.get("branches_platforms")
        # Whether the default branch is marked as the reference implementation of the other
        # platforms' kernels.
        has_reference = platforms and custom_derivatives.calls_reference(options["branches"][-1])
        reader = dataclasses.replace(self, opens_kernels=True) if has_reference else self
        branches = [
            lambda notes, branch=branch: reader._within(branch, arguments, notes)
            for branch in options["branches"]
        ]
        if has_reference and self._must_inline_reference(arguments):
            # The kernel of another platform would hide the matmuls of the default, which is last.
            outputs, self.notes = branches[-1](self.notes)
        elif platforms:
            pairs = zip(platforms, branches, strict=True)
            chosen = {name: branch for names, branch in pairs for name in names or ["default"]}
            outputs, self.notes = jax.lax.platform_dependent(self.notes, **chosen)
        else:
            outputs, self.notes = jax.lax.switch(index, branches, self.notes)
        return outputs

    def _remat(self, options: dict[str, Any], operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a `jax.checkpoint` with its policy, and quantizes its layers inside it."""
        layers, operands = layer_slices.for_checkpoint(self.float_weights, operands)

        def run(arrays: list[Any], layers: FloatWeights, notes: Notes) -> Any:
            # `arrays` has None for each tracked weight, which is no JAX type and comes from the
            # closure.
            arguments = [x if n is None else n for x, n in zip(operands, arrays, strict=True)]
            return self._with_layers(layers)._within(options["jaxpr"], arguments, notes)

        arrays = [None if is_tracked(x) else x for x in operands]
        prevent_cse = options["prevent_cse"] is not False
        run = jax.checkpoint(run, prevent_cse=prevent_cse, policy=options["policy"])
        outputs, self.notes = run(arrays, layers, self.notes)
        return outputs

    def _shard_map(self, options: dict[str, Any], operands: list[Any]) -> Sequence[Any]:
        """Rebuilds a `jax.shard_map`, whose body sees each weight's shard as a view.

        A quantized weight is sharded if the mesh splits only its stack of matrices, and is
        replicated otherwise; see `shards`. The devices' `notes` are combined by `merge`.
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
        names = [x.name for x in weights.values()]
        stored, stored_specs = {}, {}
        for place, weight in weights.items():
            if weight.floats is None:
                full, is_passed_once = (self.stored[weight.name], names.count(weight.name) == 1)
                is_split = is_passed_once and shards.splits_stack(weight, full, specs[place], mesh)
                spec = PartitionSpec(specs[place][0]) if is_split else PartitionSpec()
                stored[weight.name] = shards.place(full, spec, mesh)
                stored_specs[weight.name] = spec

        def run(
            arguments: list[Any], sources: list[Any], stored: dict[str, Stored], notes: Notes
        ) -> Any:
            """Runs the body on one device's shards; returns its outputs and its notes."""
            for place, weight in weights.items():
                like = body.invars[place].aval
                # A device's part of a split stack is a whole weight of its own. Of a replicated
                # weight, the device views its shard.
                if stored_specs.get(weight.name):
                    stored[weight.name] = shards.describe_shard(stored[weight.name], like.shape)
                    view = View.whole(like.shape)
                else:
                    view = shards.view_shard(weight.view, specs[place])
                local = {"floats": arguments[place], "gradient_source": sources[place]}
                arguments[place] = dataclasses.replace(weight, view=view, like=like, **local)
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


def _evaluate_forward_rule(
    planner: Planner | None,
    opens_kernels: bool,
    closed: Any,
    arguments: Sequence[Any],
    stored: Mapping[str, Stored],
    rounding: forward_rules.Rounder,
) -> list[Any]:
    """Interprets a custom derivative's forward rule; returns its results and residuals."""
    reader = Reader(stored, rounding, planner=planner, opens_kernels=opens_kernels)
    # No result of such a call is a weight, so these are residuals.
    return [*map(reader._as_array_for_backward_pass, reader.evaluate(closed, arguments))]


def _with_unpacked_copy(weight: Stored) -> Stored:
    """Adds an unpacked int8 copy to a packed weight in training; deployed weights stay small."""
    packed = weight.codes.codes
    # Only a weight in training has `numbers`. The subclass of `PackedCodes` has a copy already.
    if weight.numbers is None or type(packed) is not PackedCodes:
        return weight
    like = jax.typeof(weight.numbers)
    unpacked = sharding.like_result(lambda _, x: x.unpack(), like, View.whole(like.shape), packed)
    codes: Any = packed.with_copy(unpacked)
    return dataclasses.replace(weight, codes=weight.codes.replace(codes))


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
    return int(not (isinstance(left, WeightView) and right.view.picks and not left.view.picks))


def _slice_at_step(value: Any, index: jax.Array) -> View | None:
    """Returns the view ``value[index]`` of a scanned weight; None if that is not expressible."""
    if not isinstance(value, WeightView):
        return None
    view = value.view.pick({0: index}, (1, *value.view.shape[1:]), mesh_axes=())
    return view and view.reshape(value.view.shape[1:])
