"""Rebuilds loops, branches, checkpoints and `shard_map`, with their bodies interpreted.

JAX passes only arrays into and out of these. So tracked weights reach a body through its closure,
and the observer's state, `Tracker.notes`, is added to the carry or the operands.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec

from ....jax_tools import varying
from ....jax_tools.hoisting import hoisting_scan
from ....jax_tools.jaxprs import (
    split_scan,
    split_while,
)
from .. import (
    custom_derivatives,
    layer_slices,
    shards,
)
from ..float_weights import FloatWeights
from ..forwarding import find_forwarded
from ..operands import (
    WeightView,
    is_tracked,
    list_views,
    replace_at,
)
from ..stored import Stored
from ..views import View
from .tracker import Evaluate, Notes, Tracker


def run(
    equation: JaxprEqn, operands: list[Any], tracker: Tracker, evaluate: Evaluate
) -> Sequence[Any]:
    """Rebuilds a loop, branch, checkpoint or `shard_map`, with its body interpreted.

    JAX returns only arrays from these. A weight that the body returns unchanged is therefore
    put back among the results afterwards, so that it is still tracked to its later matmuls.
    """
    unchanged = {}  # by position among the results
    for result_position, operand_position in find_forwarded(equation).items():
        operand = operands[operand_position]
        if is_tracked(operand) and tracker.weights.tracks_indirectly(operand):
            unchanged[result_position] = operand
    match equation.primitive.name:
        case "scan":
            results = _scan(equation.params, operands, unchanged, tracker, evaluate)
        case "while":
            results = _while(equation.params, operands, unchanged, tracker, evaluate)
        case "cond":
            results = _cond(equation.params, operands, tracker, evaluate)
        case "remat2":
            results = _remat(equation.params, operands, tracker, evaluate)
        case _:
            results = _shard_map(equation.params, operands, tracker, evaluate)
    return replace_at(results, unchanged)


def _run_body(
    closed: Any, arguments: Sequence[Any], notes: Notes, tracker: Tracker, evaluate: Evaluate
) -> tuple[list[Any], Notes]:
    """Evaluates a body, starting from `notes`; returns its outputs as arrays, and the new notes."""
    tracker = dataclasses.replace(tracker, notes=notes)
    outputs = tracker.outputs_as_arrays(evaluate(tracker, closed, arguments), arguments)
    return outputs, tracker.notes


def _scan(
    options: dict[str, Any],
    operands: list[Any],
    unchanged: Mapping[int, Any],
    tracker: Tracker,
    evaluate: Evaluate,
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
    state = [*map(tracker.as_array, replace_at(state, none_for_unchanged))]
    # A weight whose slices no view can express is dequantized whole.
    scanned = [x if _slice_at_step(x, jnp.zeros((), int)) else tracker.as_array(x) for x in scanned]
    slice_types = options["jaxpr"].in_avals[len(constants) + len(state) :]
    invariants = [*constants, *unchanged.values()]
    # To save memory in training, each step may quantize its own layer, sliced from the float
    # weights `stacks`. Its views then index that layer alone: `views_of_layer`, by position.
    stacks, views_of_layer = layer_slices.for_scan(
        tracker.weights.float_weights, scanned, invariants
    )
    # The float originals, from which single layers may be quantized, are constants of the loop.
    float_weights = layer_slices.as_loop_constants(tracker.weights.float_weights)
    weights = dataclasses.replace(tracker.weights, float_weights=float_weights)

    def advance(carry: Any, step: Any) -> tuple[Any, list[Any]]:
        """Runs the body for one iteration; returns the next (state, notes) and the outputs."""
        state, notes = carry
        index, arrays, sources, layers = step
        slices = _rebuild_slices(scanned, index, arrays, sources, slice_types)
        for position, view in views_of_layer.items():
            slices[position] = dataclasses.replace(slices[position], view=view)
        arguments = [*constants, *replace_at(state, unchanged), *slices]
        body_tracker = dataclasses.replace(tracker, weights=weights.with_layers(layers))
        results, notes = _run_body(options["jaxpr"], arguments, notes, body_tracker, evaluate)
        results = replace_at(results, none_for_unchanged)
        next_state, outputs = results[: len(state)], results[len(state) :]
        return (next_state, notes), outputs

    # `scan` can slice only arrays, so it gets those that the tracked weights carry.
    arrays = [x.floats if isinstance(x, WeightView) else x for x in scanned]
    sources = [x.gradient_source if isinstance(x, WeightView) else None for x in scanned]
    # A matmul rotates a weight after DropConnect, which must not be repeated in each step.
    has_masked_weight = any(view.dropout for view in list_views(invariants))
    scan = hoisting_scan if has_masked_weight and options["length"] else jax.lax.scan
    (state, tracker.notes), outputs = scan(
        advance,
        (state, tracker.notes),
        (jnp.arange(options["length"]), arrays, sources, stacks),
        reverse=options["reverse"],
        unroll=options["unroll"],
    )
    return [*state, *outputs]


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


def _while(
    options: dict[str, Any],
    operands: list[Any],
    unchanged: Mapping[int, Any],
    tracker: Tracker,
    evaluate: Evaluate,
) -> Sequence[Any]:
    """Rebuilds a `while_loop` with its body interpreted, and with `notes` added to its carry.

    `options` are the equation's params. `unchanged` maps positions in the state to the weights
    that the body returns as they came. A tracked weight is no JAX type, so None stands in for
    these in the carry, and the body takes them from its closure.
    """
    none_for_unchanged = dict.fromkeys(unchanged)
    condition_constants, body_constants, state = split_while(options, operands)
    # Quantizing a layer inside a loop only saves memory for a backward pass, and this has none.
    body_tracker = tracker.with_weights(float_weights={})

    def condition(carry: Any) -> jax.Array:
        state, notes = carry
        arguments = condition_constants + replace_at(state, unchanged)
        (is_unfinished,), _ = _run_body(
            options["cond_jaxpr"], arguments, notes, body_tracker, evaluate
        )
        return is_unfinished

    def advance(carry: Any) -> Any:
        state, notes = carry
        arguments = body_constants + replace_at(state, unchanged)
        state, notes = _run_body(options["body_jaxpr"], arguments, notes, body_tracker, evaluate)
        return replace_at(state, none_for_unchanged), notes

    def advance_unfinished(carry: Any) -> Any:
        """Updates only the examples whose condition holds; `vmap` gives each its own."""
        old_state, _ = carry
        new_state, notes = advance(carry)
        is_unfinished = condition(carry)

        def select(new: jax.Array, old: jax.Array) -> jax.Array:
            mask = jnp.expand_dims(is_unfinished, range(is_unfinished.ndim, new.ndim))
            return jnp.where(mask, new, old)

        return jax.tree.map(select, new_state, old_state), notes

    state = [*map(tracker.as_array, replace_at(state, none_for_unchanged))]
    has_batched_condition = options["cond_jaxpr"].out_avals[0].shape != ()
    state, tracker.notes = jax.lax.while_loop(
        lambda carry: jnp.any(condition(carry)),
        advance_unfinished if has_batched_condition else advance,
        (state, tracker.notes),
    )
    return state


def _cond(
    options: dict[str, Any], operands: list[Any], tracker: Tracker, evaluate: Evaluate
) -> Sequence[Any]:
    """Rebuilds a `cond` or `platform_dependent`, whose branches see weights as views.

    Both are one primitive, with the params `options`. `platform_dependent` often chooses
    between a GPU kernel and, as its default and last branch, a reference in plain JAX.
    """
    index, *arguments = operands
    platforms = options.get("branches_platforms")  # for each branch; None for an ordinary cond
    has_reference = platforms and custom_derivatives.calls_reference(options["branches"][-1])
    body_tracker = dataclasses.replace(tracker, opens_kernels=True) if has_reference else tracker
    # Each takes only the notes: tracked weights are no JAX types, and come from the closure.
    branches = [
        lambda notes, branch=branch: _run_body(branch, arguments, notes, body_tracker, evaluate)
        for branch in options["branches"]
    ]
    if has_reference and tracker.weights.must_inline_reference(arguments):
        # A kernel would hide the matmuls whose inputs are needed, so only the reference runs.
        reference = branches[-1]
        outputs, tracker.notes = reference(tracker.notes)
    elif platforms:
        by_platform = {}
        for names, branch in zip(platforms, branches, strict=True):
            by_platform |= dict.fromkeys(names or ["default"], branch)
        outputs, tracker.notes = jax.lax.platform_dependent(tracker.notes, **by_platform)
    else:
        outputs, tracker.notes = jax.lax.switch(index, branches, tracker.notes)
    return outputs


def _remat(
    options: dict[str, Any], operands: list[Any], tracker: Tracker, evaluate: Evaluate
) -> Sequence[Any]:
    """Rebuilds a `jax.checkpoint` with its body interpreted; `options` are its params.

    The float `layers` that the body uses are quantized inside it. The backward pass then
    recomputes their dequantized copies, instead of keeping these in memory.
    """
    layers, operands = layer_slices.for_checkpoint(tracker.weights.float_weights, operands)

    def run_body(arrays: list[Any], layers: FloatWeights, notes: Notes) -> Any:
        arguments = [
            operand if array is None else array
            for operand, array in zip(operands, arrays, strict=True)
        ]
        body_tracker = dataclasses.replace(tracker, weights=tracker.weights.with_layers(layers))
        return _run_body(options["jaxpr"], arguments, notes, body_tracker, evaluate)

    # A tracked weight is no JAX type, so `run_body` gets None and takes it from its closure.
    arrays = [None if is_tracked(x) else x for x in operands]
    prevent_cse = options["prevent_cse"] is not False
    checkpointed = jax.checkpoint(run_body, prevent_cse=prevent_cse, policy=options["policy"])
    outputs, tracker.notes = checkpointed(arrays, layers, tracker.notes)
    return outputs


def _shard_map(
    options: dict[str, Any], operands: list[Any], tracker: Tracker, evaluate: Evaluate
) -> Sequence[Any]:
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
    arrays = [x.floats if n in weights else tracker.as_array(x) for n, x in enumerate(operands)]
    sources = [weights[n].gradient_source if n in weights else None for n in range(len(arrays))]
    stored, stored_specs = _shard_stored(weights, specs, mesh, tracker.weights.stored)

    def run_on_device(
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
        body_tracker = tracker.with_weights(stored=stored, float_weights={})
        notes = varying.over(notes, axes)
        outputs, notes = _run_body(body, arguments, notes, body_tracker, evaluate)
        # The new axis stacks the notes of all devices, for `merge`.
        return outputs, jax.tree.map(lambda x: x[None], notes)

    outputs, device_notes = jax.shard_map(
        run_on_device,
        mesh=mesh,
        in_specs=([*specs], [*specs], stored_specs, PartitionSpec()),
        out_specs=([*options["out_specs"]], PartitionSpec(axes)),
        axis_names={*axes},
        check_vma=options["check_vma"],
    )(arrays, sources, stored, tracker.notes)
    if tracker.merge is not None:
        tracker.notes = jax.tree.map(tracker.merge, tracker.notes, device_notes)
    return outputs


def _shard_stored(
    weights: Mapping[int, WeightView],
    specs: Sequence[Any],
    mesh: Any,
    quantized: Mapping[str, Stored],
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
        full, user_spec = quantized[weight.name], specs[position]
        is_passed_once = names.count(weight.name) == 1  # or it might need two different specs
        is_split = is_passed_once and shards.splits_stack(weight, full, user_spec, mesh)
        spec = PartitionSpec(user_spec[0]) if is_split else PartitionSpec()
        stored[weight.name] = shards.place(full, spec, mesh)
        stored_specs[weight.name] = spec
    return stored, stored_specs
