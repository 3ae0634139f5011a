"""Packs the float weights that an optimizer has trained.

A `Trainable` is quantized by a policy's quantizer, or on the fixed levels (`Grid`) of a packed
weight, times learned factors ("gains"). A `ModuleFunction` is an NNX or Equinox module as a
function of its arrays.
"""

import dataclasses
from typing import Any, overload

import jax
import jax.numpy as jnp

from ...jax_tools.trees import join
from ...replicas.copies import average_copies
from .. import qat_transform
from .._tracing import plan, weights
from .._tracing.traced import Clips, as_stored, has_weights, is_weight
from .._tracing.trainable import Grid, Recipe, is_trainable
from ..dequantization import as_floats, warn_of_split_groups
from ..in_layers.layer_variables import CLIPS
from ..modules import equinox_states, frameworks, marks, named_policies, seen_calls
from ..modules.frameworks import ModuleFunction, as_function
from ..policy import dequantize_tree
from ..qat import QuantizedNetwork, find_function
from . import batch_statistics
from .network import PretrainedNetwork, describe


@overload
def pack_model[Network: PretrainedNetwork](model: Network, params: Any = None) -> Network: ...
@overload
def pack_model(
    model: object,
    params: Any = None,
    clips: Clips | None = None,
    *,
    module: Any = None,
    variables: Any = None,
) -> PretrainedNetwork: ...
def pack_model(
    model: Any,
    params: Any = None,
    clips: Clips | None = None,
    *,
    module: Any = None,
    variables: Any = None,
) -> PretrainedNetwork:
    """Packs weights into low-bit storage for inference, after quantization-aware training.

    If the weights have a leading axis of replicas, call `average` first. If they have none, but
    differ between this process's devices, their mean is packed.

    Args:
        model: the result of `quantize` or `straight_through`. For parameters from `trainable`, pass
            the `PretrainedNetwork` or its float function.
        params: the trained variables. An NNX or Equinox module stores its weights itself, so pass
            only its ``equinox.nn.State``, if it has one. For `straight_through`, pass the optimizer
            state, or float parameters such as a moving average.
        clips: the clipping thresholds of a `QuantizedNetwork`, if its policy has any.
        module: the trained Linen, NNX or Equinox module, for `straight_through` only. The result
            then runs that module, and includes the arrays that the optimizer does not see. If you
            trained the state from ``nnx.split``, first put it back with ``nnx.update``.
        variables: the trained arrays that `module` does not store itself: Linen's other
            collections, such as ``{"batch_stats": ...}``, or an ``equinox.nn.State``. Requires
            `module`.

    Returns:
        A `PretrainedNetwork` that reproduces the trained model's outputs; an NNX or Equinox module
        runs in inference mode. If `model` is itself a `PretrainedNetwork`, the result has the same
        class as `model`.

    Raises:
        ValueError: if the model's batch statistics are not passed, or if an NNX or Equinox module
            would read running statistics whose updates training has dropped.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32)), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)  # train them as usual
        >>> small = gossamer.pack_model(model, variables)
        >>> small.apply(small.params, x).shape
        (2, 32)
        >>> small.save("small.safetensors")
    """
    is_network = isinstance(model, PretrainedNetwork)
    # How a `straight_through` optimizer quantizes each parameter; None for any other `model`.
    qat_record = qat_transform.find_rounding(model)
    has_stray_module = module is not None and qat_record is None
    has_stray_variables = variables is not None and module is None
    if has_stray_module or has_stray_variables:
        raise ValueError(
            "`module=` is valid only when `model` is a `straight_through` optimizer, and "
            "`variables=` is valid only together with `module=`. For other models, pass the "
            "variables positionally: `pack_model(model, variables)`."
        )
    if qat_record is None and params is not None:
        had_statistics = is_network and seen_calls.has_statistics(model.params)
        needs_statistics = had_statistics or seen_calls.needs_statistics(params)
        batch_statistics.check_linen_has_them(params, needs_statistics=needs_statistics)
    # A model whose own layers apply a named policy has its own packed form.
    if (packed_by_layers := _pack_if_named_policy(model, params, clips)) is not None:
        return packed_by_layers
    has_packed_params = is_network or has_weights(params)
    function, params = collect_trained_weights(model, params, clips)
    check_has_quantized_weights(params)
    params = jax.tree.map_with_path(_pack_leaf, params, is_leaf=is_weight)
    params = _restore_dtypes(model, params)
    if module is not None:
        function, params = frameworks.complete_variables(module, params, variables)
        params = average_copies(params)  # such as batch statistics
    if qat_record is not None:
        batch_statistics.check_linen_has_them(params, needs_statistics=bool(qat_record.linen_norms))
    # Packing switches an NNX or Equinox module to its running statistics, so these must be trained.
    if isinstance(function, ModuleFunction) and (module is not None or not has_packed_params):
        batch_statistics.check_has_state(function)
        batch_statistics.check_were_kept(function, params, qat_record)
    if module is not None:
        batch_statistics.log_if_initial(params)
    batch_statistics.log_extra_axis(params)
    if qat_record is not None and not isinstance(function, ModuleFunction) and variables is None:
        # Arrays that the function closes over, such as batch statistics, may be stale.
        qat_record.log_unseen_arrays()
    packed = describe(frameworks.for_inference(function), params)
    if not is_network:
        return packed
    # Keep the network's class and other fields, and its record of whether the outputs are logits.
    report = dataclasses.replace(packed.report, logits=model.report.logits)
    return dataclasses.replace(model, params=packed.params, report=report)


def round_weights(model: Any, params: Any = None, clips: Clips | None = None) -> Any:
    """Returns a model's quantized weights as float arrays, for use in the original float model.

    After training with `q4_0`, pass these weights to the standard llama.cpp or ONNX Runtime
    converter, which recovers the trained quantized values from them. Weights trained with other
    policies, and weights from `quantize_pretrained`, do not lie on those converters' quantization
    grid; export them with `quantized_weights`.

    Args:
        model: the trained model or optimizer, as for `pack_model`. A `PretrainedNetwork` can be
            passed without `params`.
        params: the trained variables or optimizer state, as for `pack_model`.
        clips: the clipping thresholds, as for `pack_model`.

    Returns:
        The parameters or variables with their original pytree structure, shapes and dtypes, without
        clipping thresholds. For NNX and Equinox, a float copy of the module. The float model does
        not quantize activations.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32), gossamer.q4_0()), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)  # train them as usual
        >>> rounded = gossamer.round_weights(model, variables)
        >>> nn.Dense(32).apply(rounded, x).shape
        (2, 32)
    """
    # The papers' models quantize in their own layers, by a policy such as "int4_bac". They have
    # their own packed form, which only needs dequantizing.
    if (packed_by_layers := _pack_if_named_policy(model, params, clips)) is not None:
        variables = {name: x for name, x in packed_by_layers.params.items() if name != CLIPS}
        return variables | {"params": dequantize_tree(variables["params"])}
    function, params = collect_trained_weights(model, params, clips)
    check_has_quantized_weights(params)
    warn_of_split_groups(params)  # The converters need whole groups of 32 inputs per scale.
    floats = jax.tree.map(lambda x: as_floats(x) if is_weight(x) else x, params, is_leaf=is_weight)
    if isinstance(function, ModuleFunction):
        return function.library.copy_in_float(function.module, floats)
    return _restore_dtypes(model, floats)


def _pack_leaf(path: Any, leaf: Any) -> Any:
    """Converts a quantized weight to its packed form, and a Python number to an array."""
    if isinstance(leaf, int | float):
        return jnp.asarray(leaf)
    if not is_trainable(leaf):
        return as_stored(leaf)  # Plain arrays pass through.
    check_is_finite(leaf, join(path))
    return weights.for_inference(leaf.round(), join(path))


def _pack_if_named_policy(model: Any, params: Any, clips: Clips | None) -> PretrainedNetwork | None:
    """Packs a model whose own layers apply its policy, such as a speech model with "int4_bac".

    `model` is the quantized module, or a packed one, whose `params` are then the default. Returns
    None for any other model, and if `clips` are passed, which `attach_roundings` then rejects.
    """
    is_network = isinstance(model, PretrainedNetwork)
    module = named_policies.find_quantized(model.function if is_network else model)
    if module is None or clips:
        return None
    from . import packed_layers  # late: only the papers' models quantize in their layers

    if is_network and params is None:
        params = model.params
    return packed_layers.pack(module, params or {})


def check_is_finite(weight: Any, name: str) -> None:
    """Raises if any array of the weight `name` has NaN or infinity."""
    if not all(jnp.isfinite(x).all() for x in jax.tree.leaves(weight)):
        raise ValueError(
            f"{name} is not finite, so training has probably diverged. Train again with a lower "
            "learning rate."
        )


def _restore_dtypes(model: Any, params: Any) -> Any:
    """Restores the half-precision dtypes that `straight_through` had widened to float32."""
    qat_record = qat_transform.find_rounding(model)
    return params if qat_record is None else qat_record.restore_dtypes(params)


def check_has_quantized_weights(params: Any) -> None:
    """Raises if `params` has neither packed nor `Trainable` weights."""
    if not has_weights(params):
        raise ValueError(
            "found no quantized weights in `params`. Pass the model that `quantize` returned, "
            "together with its trained variables."
        )


def _check_is_one_replica(params: Any) -> None:
    """Raises if weights from `trainable` have gained a leading axis, as replicas in training do.

    Weights from `quantize` need no such check here, since their plan knows their shapes.
    """
    for weight in filter(is_trainable, jax.tree.leaves(params, is_trainable)):
        is_from_trainable = isinstance(weight.rounding, Grid)
        # `trainable` stores the gains as a vector, under "scale".
        if is_from_trainable and weight.weight_clips["scale"].ndim > 1:
            raise ValueError(
                "`params` has a leading axis that the result of `trainable` did not have. If it "
                "indexes replicas, average them with `gossamer.average`."
            )


def collect_trained_weights(model: Any, params: Any, clips: Clips | None) -> tuple[Any, Any]:
    """Like `attach_roundings`, and averages weights whose copies differ between devices."""
    function, params = attach_roundings(model, params, clips)
    _check_is_one_replica(params)
    return function, jax.tree.map(_settle, average_copies(params), is_leaf=is_weight)


def _settle(leaf: Any) -> Any:
    """Unwraps a `Trainable` whose values are those of a mask or another buffer."""
    if not is_trainable(leaf) or not isinstance(leaf.rounding, Recipe):
        return leaf
    recipe = leaf.rounding.settle(leaf.weight)
    return leaf.weight if recipe is None else dataclasses.replace(leaf, rounding=recipe)


def attach_roundings(model: Any, params: Any, clips: Clips | None) -> tuple[Any, Any]:
    """Returns a model's float function, and its parameters with `Trainable` weights.

    LoRA adapters are merged into these weights. `model` is anything that `pack_model` accepts.
    """
    if isinstance(model, QuantizedNetwork):
        quantized = find_function(model)
        return quantized.function, quantized.attach_roundings(params, clips)
    if clips:
        raise ValueError(
            "`clips` is valid only for a function wrapped by `quantize`. A module stores its "
            "clipping thresholds with its parameters, so omit `clips`."
        )
    if isinstance(model, PretrainedNetwork):
        return model.function, model.params if params is None else params
    # For a `straight_through` optimizer, `params` is its state, or float parameters.
    if (qat_record := qat_transform.find_rounding(model)) is not None:
        return qat_record.function, qat_record.read_state(params)
    function = as_function(model)
    if isinstance(function, ModuleFunction):
        return _attach_to_module(function, params)
    # A Linen module, or a plain function.
    return function, frameworks.attach_roundings(model, params)


def _attach_to_module(function: ModuleFunction, params: Any) -> tuple[ModuleFunction, Any]:
    """Returns an NNX or Equinox module as a function, and its arrays with `Trainable` weights.

    The module holds its own weights, so `params` is normally None, or an Equinox state. If `params`
    has quantized weights already, it is returned in place of the module's arrays.
    """
    if has_weights(params):
        return function, params
    if equinox_states.is_state(params):
        function = function.with_state(params)
    elif params is not None:
        raise ValueError(
            "`params` cannot be used with an NNX or Equinox module, which stores its weights "
            "itself. Update the module with the trained weights, and omit `params`."
        )
    tracked_weights = function.library.find_weights(function.module)
    trainables = plan.attach_roundings(tracked_weights)
    marks.warn_of_added_layers(tracked_weights)
    return function, function.take_arrays() | trainables
