"""Dequantizes packed and trainable weights to float arrays.

`q4_0` is llama.cpp's 4-bit format, with one scale per group of 32 inputs.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec, auto_axes

from ..guards import user_warnings
from ..jax_tools import accelerators
from ..jax_tools.trees import named_leaves
from ..kernels.matmul.smoothing import factors_of, with_factors
from ._tracing.recipes import abridge
from ._tracing.stored import Stored, StoredWithFloats, basis_blocks, dequantize_all
from ._tracing.traced import as_stored
from ._tracing.trainable import Recipe, is_trainable
from .formats._q4_0 import Q4Zero
from .quantizer import with_gradients_of


@jax.jit
def as_floats(weight: Any) -> jax.Array:
    """Returns the values of a packed or trainable weight, in the parameter's shape and dtype."""
    sharding = jax.typeof(jax.tree.leaves(weight)[0]).sharding
    if not sharding.mesh.explicit_axes:
        return _dequantize(weight)
    # JAX rejects the reshapes of unpacking on explicit mesh axes, so the compiler shards them.
    # The result is sharded like a trainable weight's floats. Packed bytes have other axes than
    # their weight, so their result is replicated.
    spec = sharding.spec if is_trainable(weight) else PartitionSpec()
    dequantize_on_auto_axes: Any = auto_axes(
        _dequantize, out_sharding=NamedSharding(sharding.mesh, spec)
    )
    return dequantize_on_auto_axes(weight)


def warn_of_split_groups(params: Any) -> None:
    """Warns if `q4_0` quantized a weight in slices that do not end on a group boundary."""
    names = [
        name
        for name, leaf in named_leaves(params, is_trainable)
        if is_trainable(leaf) and isinstance(leaf.rounding, Recipe) and _splits_group(leaf.rounding)
    ]
    if names:
        user_warnings.warn(
            f"`q4_0` rounds {abridge(names)} in parts, quantizing each slice separately, and a "
            "slice's input size is not a multiple of the group size, 32. If the slices are shards "
            "of one matrix, the llama.cpp or ONNX Runtime converter will form different groups and "
            "change the trained values. Shard the input axis in multiples of 32, or leave the "
            "weight in float with `q4_0(keep=...)`."
        )


def _splits_group(recipe: Recipe) -> bool:
    """Whether a `q4_0` weight is quantized in input slices that are no multiple of 32 long.

    A layout treats each slice as a separate matrix of a stack. A weight [96, 64] that is sharded
    in two along its inputs is laid out as [2, 48, 64], with the stack axis 0 and the input axis 1.
    Its slices of 48 inputs end in the middle of a group.
    """
    if not isinstance(recipe.quantizer, Q4Zero):
        return False
    shape, axes = recipe.layout.shape, recipe.layout.axes
    for stack_axis in axes.stack:
        if shape[stack_axis] <= 1:
            continue
        # The input axes after the stack axis form one contiguous slice. A length of 1 means that
        # there are none, so this stack axis does not cut the inputs.
        slice_length = math.prod(shape[axis] for axis in axes.inputs if axis > stack_axis)
        if slice_length > 1 and slice_length % recipe.quantizer.blocks.size != 0:
            return True
    return False


def _dequantize(weight: Any) -> jax.Array:
    """Quantizes a weight if it is trainable, and returns its values as floats."""
    is_rounded_now = is_trainable(weight) and isinstance(weight.rounding, Recipe)
    if is_rounded_now:
        # The values are only dequantized, so `for_products=False` skips packing them.
        stored = weight.rounding.round(weight.weight, weight.weight_clips, for_products=False)
    else:
        stored = as_stored(weight)
    if stored.layout is None:
        raise ValueError(
            "cannot dequantize weights from a file written by gossamer 0.2.0, because that format "
            "does not record their axis layout. Quantize the original float weights again."
        )
    # Both functions dequantize to [..., in, out], and `restore` undoes the layout.
    is_faster = is_rounded_now and stored.rotation > 1 and accelerators.find_platform() != "cpu"
    matrices = _rotate_integers_back(stored) if is_faster else dequantize_all(stored)
    values = stored.layout.restore(matrices).reshape(stored.shape).astype(stored.dtype)
    if isinstance(stored, StoredWithFloats):
        return jnp.where(stored.is_buffer, stored.floats, values)
    return values


def _rotate_integers_back(stored: Stored) -> jax.Array:
    """Computes `dequantize_all` of a rotated weight with unpacked codes, on tensor cores.

    All inputs of an output share its scale, so the rotation can come first. It then multiplies
    signs by integers of at most 8 bits, which is exact in bfloat16 with sums in float32.
    """
    assert stored.layout is not None
    assert stored.smoothing is not None
    assert stored.numbers is not None
    codes, factors = stored.codes, factors_of(stored.smoothing)
    signs = basis_blocks(with_factors(stored.smoothing, jnp.ones_like(factors)), stored.rotation)
    blocks = codes.codes.reshape(*signs.shape[:-1], -1)  # [..., in / rotation, rotation, out]
    sums = jnp.matmul(
        signs.astype(jnp.bfloat16), blocks.astype(jnp.bfloat16), preferred_element_type=jnp.float32
    )
    values = sums.reshape(codes.shape) * codes.scale * factors[..., None]
    # The last rows only pad the last group.
    return with_gradients_of(values, stored.numbers)[..., : stored.layout.matrices[-2], :]
