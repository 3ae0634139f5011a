"""A trained weight as the values and scales that another runtime stores."""

import collections
import dataclasses
import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ._tracing import sharding
from ._tracing.layouts import Layout
from ._tracing.stored import StoredInFormat
from ._tracing.traced import as_stored, is_weight
from ._tracing.trainable import Grid, Recipe, Trainable
from .formats._gpu_formats import GpuFormat, Nvfp4
from .formats._q4_0 import Q4Zero

# Matrices whose largest weights differ more are not parts of one layer. Under one global scale, the
# smaller one would use up over half of the range of NVFP4's 8-bit scales, a factor of 28,672.
_MAX_FUSED_RATIO = 256


class ScaledWeight(NamedTuple):
    """A quantized weight: ``values * repeat(scales / global_scale, group_size, axis=-1)``.

    Matrices are ``[out, in]``, as in PyTorch and GGUF. Leading axes are layers or experts.

    Example:
        >>> params = {"kernel": jnp.full((32, 32), 3.0)}
        >>> network = gossamer.quantize(lambda params, x: x @ params["kernel"], gossamer.mxfp4())
        >>> _ = jax.eval_shape(network, params, jnp.ones((1, 32)))
        >>> values, scales, _ = gossamer.quantized_weights(network, params)["kernel"]
        >>> float(values[0, 0]), float(scales[0, 0])
        (6.0, 0.5)
    """

    values: jax.Array
    """``[..., out, in]``: int8 from -8 to 7, or float4_e2m1fn for MXFP4 and NVFP4."""
    scales: jax.Array
    """``[..., out, in / group_size]``: float16 for Q4_0, bfloat16 for int4, float8_e8m0fnu for
    MXFP4 and float8_e4m3fn for NVFP4."""
    global_scale: jax.Array | None
    """``[..., 1, 1]`` in float32 for NVFP4; otherwise None."""


def share_global_scales(params: Any) -> Any:
    """Gives one global scale to the matrices of `nvfp4()` that vLLM may fuse.

    Fused matrices have the same number of inputs, so all such matrices get the largest of their
    ranges. That keeps their quantized values; see `Nvfp4.max_weight`.
    """
    leaves, structure = jax.tree.flatten(params, is_weight)
    by_inputs = collections.defaultdict(list)
    for place, leaf in enumerate(leaves):
        recipe = leaf.rounding if isinstance(leaf, Trainable) else None
        if isinstance(recipe, Recipe) and getattr(recipe.quantizer, "max_weight", None) == "auto":
            largest = float(jnp.abs(leaf.weight).max())
            by_inputs[recipe.layout.matrices[-2]].append((largest, place))
    for group in by_inputs.values():
        max_weight = previous = math.inf
        for largest, place in sorted(group, reverse=True):
            # A matrix of zeros fits any scale.
            if max_weight == math.inf or 0 < largest < previous / _MAX_FUSED_RATIO:
                max_weight = 2.0 ** math.frexp(largest)[1]
            previous, recipe = largest, leaves[place].rounding
            quantizer = dataclasses.replace(recipe.quantizer, max_weight=max_weight)
            rounding = dataclasses.replace(recipe, quantizer=quantizer)
            leaves[place] = dataclasses.replace(leaves[place], rounding=rounding)
    return structure.unflatten(leaves)


def as_scaled(weight: object, name: str) -> ScaledWeight:
    """Exports a calibrated weight, or quantizes one as training did; `name` is for errors."""
    is_on_grid = isinstance(weight, Trainable) and isinstance(weight.rounding, Grid)
    stored = as_stored(weight) if is_on_grid else weight
    if isinstance(stored, StoredInFormat):
        return _unpack(jax.tree.map(sharding.replicate, stored))
    recipe = weight.rounding if isinstance(weight, Trainable) else None
    if not isinstance(recipe, Recipe) or not isinstance(recipe.quantizer, GpuFormat | Q4Zero):
        raise ValueError(
            f"cannot export {name}: it is already packed, or in a format that only gossamer runs. "
            "Pass the float parameters of a model trained with the `int4()`, `mxfp4()`, `nvfp4()` "
            "or `q4_0()` policy, or the result of `quantize_pretrained` with such a policy."
        )
    assert isinstance(weight, Trainable)
    inputs, group_size = recipe.layout.matrices[-2], recipe.quantizer.blocks.size
    if inputs % group_size:
        raise ValueError(
            f"cannot export {name}: it has {inputs} inputs, which is not a multiple of "
            f"{group_size}, the group size. Add it to `keep` to leave it in float."
        )
    layout = recipe.layout.in_parameter_order()
    if layout.axes.inputs != recipe.layout.axes.inputs:
        raise ValueError(
            f"cannot export {name}: its quantization groups follow the layout of gossamer 0.7.0, "
            "which no other runtime reads. Remove `release` from the call to `quantize` or "
            "`straight_through`, and fine-tune the model briefly."
        )
    return _encode(sharding.replicate(weight.weight), recipe.quantizer, layout)


@jax.jit
def _unpack(stored: StoredInFormat) -> ScaledWeight:
    quantizer, global_scale = stored.quantizer, None
    values, scales = stored.codes.codes.astype(jnp.float32).mT, stored.codes.scale.mT
    if quantizer.value_dtype != jnp.int8:  # The codes of 4-bit floats are their doubles.
        values, scales = values / 2, scales * 2
    if isinstance(quantizer, Nvfp4):
        global_scale = jnp.full((*values.shape[:-2], 1, 1), quantizer.global_scale)
        scales *= global_scale
    return ScaledWeight(
        values.astype(quantizer.value_dtype), scales.astype(quantizer.scale_dtype), global_scale
    )


@functools.partial(jax.jit, static_argnums=(1, 2))
def _encode(weight: jax.Array, quantizer: GpuFormat | Q4Zero, layout: Layout) -> ScaledWeight:
    matrices = layout.arrange(weight).astype(jnp.float32)
    if isinstance(quantizer, Q4Zero):
        quantized = quantizer.codes({}, matrices)
        values, scales = quantized.codes.mT, quantized.scale.mT
        return ScaledWeight(values.astype(jnp.int8), scales.astype(jnp.float16), None)
    values, scales, global_scale = quantizer.encode(quantizer.blocks.split(matrices))
    return ScaledWeight(
        values.reshape(matrices.shape).mT.astype(quantizer.value_dtype),
        scales.squeeze(-2).mT.astype(quantizer.scale_dtype),
        None if global_scale is None else global_scale.squeeze(-2),
    )
