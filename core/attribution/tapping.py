"""Losses that expose the inputs and the output gradients of their linear layers.

A *tap* is an array of zeros that is added to a layer's output: the gradient with respect to the tap
is the gradient with respect to that output. Taps are inserted into a plain loss, or hand-written.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..guards import user_warnings
from ..jax_tools import jaxprs
from ..jax_tools.trees import named_leaves
from .directional import Loss
from .layer_search import MAX_FEATURES, find_layers
from .linear_layers import Layer

Taps = dict[str, jax.Array]  # by layer
TappedLoss = Callable[[Any, Any, Any], tuple[jax.Array, Taps]]

_SUPPORTED = (
    "A layer must pass a parameter, at most reshaped, transposed or cast, to a matmul or "
    "convolution outside `scan`, `cond` and custom derivatives, and have at most "
    f"{MAX_FEATURES:,} input and output features."
)


class Tapped(NamedTuple):
    """A loss with taps."""

    layers: dict[str, Layer]
    loss: TappedLoss  # (params, taps, example) -> loss, and each layer's inputs [T, in]
    taps: Any  # their shapes and dtypes
    flatten: Callable[[Any], Taps]  # gradients of the taps -> [T, out] for each layer


def insert_taps(loss: Loss, params: Any, example: Any) -> Tapped:
    """Taps the layers of a plain loss; several calls of a layer count as further tokens."""
    jaxpr, layers, products, missed = find_layers(loss, params, example)
    if not layers:
        raise ValueError(
            f'EK-FAC found no linear layer in `loss`. {_SUPPORTED} Use `method="cg"` instead.'
        )
    if missed:  # such as an embedding table, for which the diagonal is the usual choice
        user_warnings.log(
            f"EK-FAC uses only the diagonal of the curvature for {len(missed)} weight arrays, such "
            f'as {missed[:3]}. {_SUPPORTED} Compare with `method="cg"` on a few queries.'
        )
    calls = [call for of_layer in products.values() for call in of_layer]
    number_of = {id(call.equation): number for number, call in enumerate(calls)}

    def join_calls(arrays: Sequence[jax.Array]) -> Taps:
        joined = {}
        for name, of_layer in products.items():
            rows = jnp.concatenate([arrays[number_of[id(call.equation)]] for call in of_layer])
            # Half precision is too coarse for sums over a training set.
            joined[name] = rows.astype(jnp.promote_types(rows.dtype, jnp.float32))
        return joined

    def tapped_loss(params: Any, taps: list[jax.Array], example: Any) -> tuple[jax.Array, Taps]:
        inputs: list[Any] = [None] * len(calls)

        def evaluate(equation: Any, operands: list[Any]) -> Sequence[Any]:
            results = jaxprs.bind(equation, operands)
            if (number := number_of.get(id(equation))) is None:
                return results
            inputs[number] = calls[number].flatten_inputs(operands)
            return [results[0] + taps[number]]

        (value,) = jaxprs.interpret(jaxpr, jax.tree.leaves((params, example)), evaluate)
        return value, join_calls(inputs)

    def flatten(gradients: list[jax.Array]) -> Taps:
        pairs = zip(calls, gradients, strict=True)
        return join_calls([call.flatten_outputs(gradient) for call, gradient in pairs])

    return Tapped(layers, tapped_loss, [call.equation.outvars[0].aval for call in calls], flatten)


def read_taps(tapped_loss: TappedLoss, params: Any, example: Any) -> Tapped:
    """Matches the hand-written taps of `EKFAC.tapped_loss` with the parameters."""
    leaves = dict(named_leaves(params))
    layers, taps = {}, {}
    for name, inputs in jax.eval_shape(tapped_loss, params, {}, example)[1].items():
        kernel, bias = leaves.get(f"{name}/kernel"), f"{name}/bias"
        if kernel is not None and kernel.ndim > 2:
            # Attention or a convolution: only the jaxpr tells its axes, strides and padding.
            return insert_taps(
                lambda params, example: tapped_loss(params, {}, example)[0], params, example
            )
        if kernel is None or kernel.ndim != 2 or inputs.shape[1:] != kernel.shape[:1]:
            raise ValueError(
                f"`tapped_loss` must give the inputs [T, in] of layers by name, got {name!r} with "
                f"{inputs.shape}; the kernel is {None if kernel is None else kernel.shape}. Omit "
                "`tapped_loss`, and EK-FAC finds the layers itself."
            )
        layers[name] = Layer(f"{name}/kernel", bias if bias in leaves else None)
        taps[name] = jax.ShapeDtypeStruct((inputs.shape[0], kernel.shape[1]), inputs.dtype)
    return Tapped(layers, tapped_loss, taps, flatten=lambda gradients: gradients)
