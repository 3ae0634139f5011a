"""The assertion that `quantize` changes nothing in a model but the rounding."""

import dataclasses
import functools
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from ..core.jax_tools.trees import join, named_leaves
from ..core.quantization._tracing.plan import find_matrices
from ..core.quantization._tracing.stored import Stored, dequantize_all, is_stored
from ..core.quantization._tracing.traced import is_weight
from ..core.quantization._tracing.trainable import is_trainable
from ..core.quantization.modules import equinox_modules, linen_variables
from ..core.quantization.modules.frameworks import (
    ModuleFunction,
    as_function,
    find_linen,
    for_inference,
)
from ..core.quantization.packed.loading import load_weights
from ..core.quantization.packed.network import PretrainedNetwork, deployed
from ..core.quantization.packed.packing import attach_roundings, pack_model
from ..core.quantization.qat import QuantizedNetwork
from . import results

_TOLERANCE = results.Default(2e-4)


def assert_same_model(
    run: Callable[..., Any],
    plain: Any,
    quantized: Any,
    variables: Any = None,
    *,
    run_packed: Callable[..., Any] | None = None,
    rtol: float = _TOLERANCE,
    atol: float = _TOLERANCE,
) -> dict[str, jax.Array]:
    """Asserts that quantization changes nothing in a model except the values of its weights.

    The reference is the float model, with each quantized weight replaced by its dequantized value.
    The quantized model must match this reference, both as it is and after being packed, saved and
    reloaded. The comparison covers the results of `run` and the state left in an NNX module, such
    as batch statistics. A reloaded NNX or Equinox module and its reference start in inference mode.
    Matmuls run at the highest precision. The default tolerances suit a float32 model with a few
    layers.

    Args:
        run: a function ``run(model)``, or ``run(model, variables)`` if you pass `variables`. It
            should call the model as your code does, without modifying any weights, and return a
            pytree of results.
        plain: the float model: a Linen, NNX or Equinox module, or a function of
            ``(params, *inputs)``, which `run` calls as ``model(variables, *inputs)``.
        quantized: the result of ``gossamer.quantize(plain, activation_bits=32)``, with any other
            options.
        variables: all variable collections of a Linen module, the parameters of a function, or an
            ``equinox.nn.State``.
        run_packed: a function to use instead of `run` for the reloaded model. Pass it if `run`
            computes gradients with respect to the weights, because packed weights are not
            differentiable.
        rtol: the relative tolerance for floating-point results. The default is loosened if any
            result is in half precision.
        atol: the absolute tolerance for floating-point results. The default is loosened if any
            result is in half precision.

    Returns:
        A dictionary from the path of each quantized weight to its dequantized value. Weights that
        are not listed were not quantized.

    Example:
        >>> import flax.linen as nn
        >>> plain, x = nn.Dense(32), jnp.ones((2, 64))
        >>> quantized = gossamer.quantize(plain, activation_bits=32)
        >>> variables = plain.init(jax.random.key(0), x)
        >>> run = lambda model, variables: jax.jit(model.apply)(variables, x)
        >>> list(gossamer.testing.assert_same_model(run, plain, quantized, variables))
        ['params/kernel']
    """
    __tracebackhide__ = True
    _check_models(plain, quantized, variables)
    with jax.default_matmul_precision("highest"):
        first_arrays = _take_arrays(quantized)
        actual = _observe(run, quantized, variables)  # the first call decides what is rounded
        # `run` may drop the updates of statistics, which packing refuses in training mode.
        small = pack_model(_in_inference_mode(quantized), variables)
        rounded = _unpack_weights(small, is_of_linen=_is_of_linen(plain))
        merged = _find_merging_changes(quantized, variables)
        # The float model adds its adapters itself, so its base weights must be without them.
        reference = {path: x - merged[path] if path in merged else x for path, x in rounded.items()}

        def assert_close(actual: results.Results, expected: results.Results, what: str) -> None:
            __tracebackhide__ = True
            weights = {f"module/{path}" for path in (*rounded, *merged)}
            actual, expected = (
                {path: x for path, x in each.items() if path not in weights}
                for each in (actual, expected)
            )
            complaint = f"{what} differs from the float model run with the dequantized weights"
            relative, absolute = results.choose_tolerances(expected, rtol, atol)
            results.assert_close(actual, expected, complaint, rtol=relative, atol=absolute)

        expected = _observe(run, *_with_weights(plain, variables, reference))
        assert_close(actual, expected, "the quantized model")

        # `run` may have moved a module's statistics, and the file must start where the others did.
        saved_anew = {*rounded, *merged}
        if in_float := {path: x for path, x in first_arrays.items() if path not in saved_anew}:
            small = dataclasses.replace(small, params=small.params | in_float)
        loaded, run = _save_and_load(small, plain, variables), run_packed or run
        if isinstance(function := for_inference(as_function(plain)), ModuleFunction):
            expected = _observe(run, *_with_weights(function.module, variables, reference))
        elif run_packed is not None:
            expected = _observe(run, *_with_weights(plain, variables, reference))
        if isinstance(quantized, QuantizedNetwork):
            run = functools.partial(_run_deployed, run)
        assert_close(_observe(run, *loaded), expected, "the packed file")
    return rounded


def _check_models(plain: Any, quantized: Any, variables: Any) -> None:
    if _is_module(plain):
        are_pair = type(quantized) is not type(plain) and isinstance(quantized, type(plain))
    elif callable(plain):
        is_float = not isinstance(plain, QuantizedNetwork)
        are_pair = is_float and isinstance(quantized, QuantizedNetwork)
    else:
        raise TypeError(
            "`plain` must be a module (Flax Linen, Flax NNX or Equinox) or a function, got "
            f"{type(plain).__name__}."
        )
    if not are_pair:
        raise TypeError(
            "`plain` must be the float module or function, and `quantized` must be the result of "
            "calling `gossamer.quantize` on it."
        )
    if variables is None and not isinstance(as_function(plain), ModuleFunction):
        raise TypeError(
            "`variables` must be given when `plain` is a Linen module or a function. Pass the "
            "module's variables or the function's parameters."
        )


def _is_of_linen(model: Any) -> bool:
    """Tells whether a model is a module of linen; its `apply` is a function like others."""
    return model is not None and find_linen(model) is model


def _is_module(model: Any) -> bool:
    return _is_of_linen(model) or isinstance(as_function(model), ModuleFunction)


def _in_inference_mode(model: Any) -> Any:
    """Returns a copy of an NNX module in inference mode; any other model as it is."""
    function = as_function(model)
    if isinstance(function, ModuleFunction) and function.library is not equinox_modules:
        return function.library.for_inference(model)
    return model


def _take_arrays(model: Any) -> dict[str, Any]:
    """Returns the arrays that a module holds, but no packed ones; a module of linen has none."""
    function = as_function(model)
    arrays = function.take_arrays() if isinstance(function, ModuleFunction) else {}
    return {path: x for path, x in arrays.items() if not is_stored(x)}


def _observe(run: Callable[..., Any], model: Any, variables: Any) -> results.Results:
    """Returns the results of `run`, and the arrays that it leaves in the module."""
    copy = jax.tree.map(lambda x: x, variables)  # a call invalidates a state of equinox
    returned = run(model) if variables is None else run(model, copy)
    if not jax.tree.leaves(returned):
        raise ValueError("`run` must return the results to compare, such as the model's outputs.")
    return results.collect({"result": returned, "module": _take_arrays(model)})


def _unpack_weights(small: PretrainedNetwork, *, is_of_linen: bool) -> dict[str, jax.Array]:
    """Returns the floats that the packed weights stand for, by their paths."""
    params = linen_variables.as_plain(small.params) if is_of_linen else small.params
    packed = {path: x for path, x in named_leaves(params, is_stored) if is_stored(x)}
    if any(weight.activation is not None for weight in packed.values()):
        raise ValueError(
            "`quantized` must leave activations in floating point to be comparable with the float "
            "model. Create it with `gossamer.quantize(plain, activation_bits=32)`."
        )
    return {path: _unpack(weight) for path, weight in packed.items()}


def _find_merging_changes(quantized: Any, variables: Any) -> dict[str, jax.Array]:
    """Returns what merging LoRA adapters adds to each array that it changes, by path."""
    before, (_, after) = variables, attach_roundings(quantized, variables, None)
    if _is_of_linen(quantized):
        before, after = map(linen_variables.as_plain, (before, after))
    arrays = _take_arrays(quantized) or dict(named_leaves(before))
    floats = {
        path: x.weight if is_trainable(x) else x for path, x in named_leaves(after, is_weight)
    }
    paths = find_matrices(arrays).keys() & floats.keys()
    return {path: floats[path] - arrays[path] for path in paths if floats[path] is not arrays[path]}


@jax.jit
def _unpack(weight: Stored) -> jax.Array:
    assert weight.layout is not None
    return weight.layout.restore(dequantize_all(weight)).reshape(weight.shape).astype(weight.dtype)


def _with_weights(plain: Any, variables: Any, weights: dict[str, jax.Array]) -> tuple[Any, Any]:
    """Returns the float module and its variables, with some weights replaced in a copy."""
    if isinstance(function := as_function(plain), ModuleFunction):
        return function.library.copy_in_float(plain, weights), variables
    if _is_of_linen(plain):
        return plain, linen_variables.replace(variables, weights)
    return plain, jax.tree.map_with_path(lambda path, x: weights.get(join(path), x), variables)


def _save_and_load(small: PretrainedNetwork, plain: Any, variables: Any) -> tuple[Any, Any]:
    """Returns the module and the variables that another process would get from the file."""
    is_of_linen = _is_of_linen(plain)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "model.safetensors"
        small.save(path)
        loaded = load_weights(path, plain, None if is_of_linen else variables)
    if is_of_linen:
        return loaded.module, loaded.params
    if not _is_module(plain):
        return plain, loaded.params
    return loaded.module, None if variables is None else loaded.state


def _run_deployed(run: Callable[..., Any], function: Any, params: Any) -> Any:
    """Runs a float function on packed weights, which `run` may shard or replicate as arrays."""
    return deployed(functools.partial(run, function))(params)
