"""Between packed codes and weights that an optimizer trains, in both directions."""

import dataclasses
from typing import Any, TypeVar, overload

import jax
import jax.numpy as jnp

from ...guards import user_warnings
from ...trees import join
from .. import rounded_updates
from .._tracing import plan, weights
from .._tracing.editions import CURRENT_EDITION, find_edition
from .._tracing.reader import is_stored
from .._tracing.traced import Clips, as_stored, has_weights, is_weight
from .._tracing.trainable import is_trainable, of_stored, register_with_flax
from ..any_network import QuantizedNetwork, find_function
from ..dequantization import as_floats, warn_of_split_groups
from ..modules import equinox_modules, frameworks, marks
from ..modules.frameworks import ModuleFunction, as_function
from ..scaled_weights import as_scaled
from .network import PretrainedNetwork, describe

Network = TypeVar("Network", bound=PretrainedNetwork)


def trainable(params: Any, *, release: str | None = None) -> Any:
    """Turns packed weights into floats that any optimizer trains, codes included.

    The network's `apply` and `deployed` functions take the result, and give exactly the outputs of
    the packed weights until it is trained. `pack_model` packs it again.

    Args:
        params: the parameters of a `PretrainedNetwork`, a part of them, or its `module`.
        release: "0.5.0" rounds as this release did, whose levels did not grow with their weights;
            for its checkpoints. By default, and with "0.7.0", the weights keep the rules that they
            were packed with.

    Returns:
        A tree or module like `params`, with float arrays in place of each packed weight.

    Example:
        >>> apply = lambda params, x: x @ params["kernel"]
        >>> params = {"kernel": jax.random.normal(jax.random.key(0), (64, 32))}
        >>> batches = list(jax.random.normal(jax.random.key(1), (10, 32, 64)))
        >>> small = gossamer.quantize_pretrained(apply, params, batches)
        >>> loss = lambda params: jnp.mean(small.apply(params, batches[0]) ** 2)
        >>> gradients = jax.grad(loss)(gossamer.trainable(small.params))
    """
    edition = find_edition(release)
    if isinstance(function := as_function(params), ModuleFunction):
        if any(
            isinstance(x, plan.Parameter) for x in function.library.find_weights(params).values()
        ):
            return params  # it is in training already
        return function.bind(trainable(function.library.take_arrays(params), release=release))
    if not has_weights(params):
        raise ValueError(
            "`params` contains no quantized weights. Pass `trainable` the `.params` of a network "
            "returned by `quantize_pretrained`, `pack_model` or `load_pretrained`."
        )
    register_with_flax()

    def unpack(path: Any, leaf: Any) -> Any:
        if not is_stored(leaf):
            return leaf
        stored = leaf if edition == CURRENT_EDITION else dataclasses.replace(leaf, edition=edition)
        return of_stored(stored, join(path))

    return jax.tree.map_with_path(unpack, params, is_leaf=is_weight)


@overload
def pack_model(model: Network, params: Any = None) -> Network: ...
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
    """Deploys a model that was trained in few bits: its weights become packed codes.

    Args:
        model: whatever `quantize` or `straight_through` gave. For the result of `trainable`: the
            `PretrainedNetwork`, or its float function.
        params: its trained variables. An NNX or Equinox module holds its own; pass its
            ``equinox.nn.State`` here, if it has one. For `straight_through`: the optimizer state,
            or float parameters such as a moving average.
        clips: those of a `QuantizedNetwork`, if its policy has any.
        module: for `straight_through`, the trained Linen, NNX or Equinox module. The result then
            runs that module, and includes the arrays that the optimizer does not see.
        variables: with `module`, the trained arrays that it does not hold itself: Linen's other
            collections, such as ``{"batch_stats": ...}``, or an ``equinox.nn.State``.

    Returns:
        A `PretrainedNetwork`, of the same class if `model` is one, with the trained outputs.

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
    rounding = rounded_updates.find_rounding(model)
    if (module is not None and rounding is None) or (module is None and variables is not None):
        raise ValueError(
            "`module=` is valid only when `model` is a `straight_through` optimizer, and "
            "`variables=` is valid only together with `module=`. For other models, pass the "
            "variables positionally: `pack_model(model, variables)`."
        )
    function, params = _gather_weights(model, params, clips)
    _check_has_weights(params)

    def pack(path: Any, leaf: Any) -> Any:
        if isinstance(leaf, int | float):
            return jnp.asarray(leaf)
        if not is_trainable(leaf):
            return as_stored(leaf)
        _check_is_finite(leaf, join(path))
        return weights.for_inference(leaf.round(), join(path))

    params = jax.tree.map_with_path(pack, params, is_leaf=is_weight)
    params = _restore_dtypes(model, params)
    if module is not None:
        function, params = frameworks.complete_variables(module, params, variables)
    if rounding is not None and not isinstance(function, ModuleFunction) and variables is None:
        rounding.warn_of_unseen_arrays()
    packed = describe(function, params)
    if not is_network:
        return packed
    report = dataclasses.replace(packed.report, logits=model.report.logits)
    return dataclasses.replace(model, params=packed.params, report=report)


def round_weights(model: Any, params: Any = None, clips: Clips | None = None) -> Any:
    """Returns the weights that a model was trained to use, as floats for the unchanged model.

    After training under `q4_0`, give them to the usual converter of llama.cpp or ONNX Runtime,
    which finds the trained codes in them. The weights of other policies are not on that grid.

    Args:
        model: as for `pack_model`; or a `PretrainedNetwork` alone.
        params: as for `pack_model`.
        clips: as for `pack_model`.

    Returns:
        The parameters or variables in their own tree, with their shapes and dtypes, and without
        clips; for nnx and equinox, a float copy of the module. Activations are not rounded there.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32), gossamer.q4_0()), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)  # train them as usual
        >>> rounded = gossamer.round_weights(model, variables)
        >>> nn.Dense(32).apply(rounded, x).shape
        (2, 32)
    """
    if isinstance(model, PretrainedNetwork) and params is None:
        params = model.params
    function, params = _gather_weights(model, params, clips)
    _check_has_weights(params)
    warn_of_split_groups(params)
    floats = jax.tree.map(lambda x: as_floats(x) if is_weight(x) else x, params, is_leaf=is_weight)
    if isinstance(function, ModuleFunction):
        return function.library.copy_in_float(function.module, floats)
    return _restore_dtypes(model, floats)


def quantized_weights(model: Any, params: Any = None) -> Any:
    """Returns the trained quantized values and scales, for export to another runtime.

    Args:
        model: the result of `quantize` or `straight_through`, with the policy `int4`, `mxfp4`,
            `nvfp4` or `q4_0`.
        params: its trained variables, or the optimizer state of `straight_through`. An NNX or
            Equinox module holds its own.

    Returns:
        The tree of `params`, with a `ScaledWeight` in place of each quantized weight. For an NNX or
        Equinox module, a dictionary by path.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32), gossamer.int4()), jnp.ones((2, 256))
        >>> variables = model.init(jax.random.key(0), x)  # train them as usual
        >>> kernel = gossamer.quantized_weights(model, variables)["params"]["kernel"]
        >>> kernel.values.shape, kernel.scales.shape
        ((32, 256), (32, 2))
    """
    _, params = _gather_weights(model, params, None)
    _check_has_weights(params)

    def convert(path: Any, leaf: Any) -> Any:
        if not is_weight(leaf):
            return leaf
        _check_is_finite(leaf, join(path))
        return as_scaled(leaf, join(path))

    return jax.tree.map_with_path(convert, params, is_leaf=is_weight)


def _check_is_finite(weight: Any, name: str) -> None:
    if not all(jnp.isfinite(x).all() for x in jax.tree.leaves(weight)):
        raise ValueError(
            f"{name} is not finite, so training has probably diverged. Train again with a lower "
            "learning rate."
        )


def _restore_dtypes(model: Any, params: Any) -> Any:
    """Undoes that `straight_through` keeps weights of half precision in float32."""
    rounding = rounded_updates.find_rounding(model)
    return params if rounding is None else rounding.restore_dtypes(params)


def _check_has_weights(params: Any) -> None:
    if not has_weights(params):
        raise ValueError(
            "found no quantized weights in `params`. Pass the model that `quantize` returned, "
            "together with its trained variables."
        )


def _gather_weights(model: Any, params: Any, clips: Clips | None) -> tuple[Any, Any]:
    """Returns a model's float function, and parameters whose weights carry their rounding."""
    if isinstance(model, QuantizedNetwork):
        quantized = find_function(model)
        return quantized.function, quantized.attach_roundings(params, clips)
    if clips:
        raise ValueError(
            "`clips` is valid only for a function wrapped by `quantize`. A module stores its "
            "clipping thresholds with its parameters, so omit `clips`."
        )
    if isinstance(model, PretrainedNetwork):
        return model.function, params
    if (rounding := rounded_updates.find_rounding(model)) is not None:
        return rounding.function, rounding.read_state(params)
    function = as_function(model)
    if not isinstance(function, ModuleFunction):
        return function, frameworks.attach_roundings(model, params)
    if has_weights(params):
        return function, params
    if equinox_modules.is_state(params):
        function = function.with_state(params)
    elif params is not None:
        raise ValueError(
            "`params` cannot be used with an NNX or Equinox module, which stores its weights "
            "itself. Update the module with the trained weights, and omit `params`."
        )
    elif function.library is equinox_modules and equinox_modules.has_state(function.module):
        user_warnings.warn(
            "The module keeps its statistics in an `equinox.nn.State` that was not passed, so they "
            "will be missing from the saved file. Use `pack_model(model, state)`."
        )
    found = function.library.find_weights(function.module)
    trained = plan.attach_roundings(found)
    marks.warn_of_added_layers(found)
    return function, function.take_arrays() | trained
