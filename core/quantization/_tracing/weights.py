"""Quantizes a parameter to a `Stored` weight, in the layout that its uses need."""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ...guards import user_warnings
from ...jax_tools.jaxprs import mark_matrices
from ...kernels.matmul.layout import PackedCodes, PackedWithCopy
from ...kernels.matmul.smoothing import SwitchedSmoothing
from ..granularity import CHANNEL, FILTER, MATRIX, TENSOR
from ..policy import deploy
from ..quantizer import Params, Quantizer, widen_float16
from ..tensor import Quantized, dequantize, pack_leaf
from . import sharding
from .layouts import Layout
from .products import Use
from .stored import Stored, show_non_finite

_MAX_CLIPPED_SHARE = 0.4  # of a weight's norm; the whole error of 4 bits is about a quarter of this
_MIN_INPUTS_FOR_OUTLIERS = 128  # among fewer, a large weight is no outlier


def layout_of(shape: Sequence[int], uses: Sequence[Use]) -> Layout | None:
    """Infers a weight's layout from its first matmul.

    A weight that is only indexed or sliced is an embedding table. Returns None for a weight that is
    only used elementwise.
    """
    for use in uses:
        # Only the use in a matmul or convolution has `axes`.
        if use.axes and (layout := Layout.of_product(shape, use.view, use.axes)):
            return layout
    other_uses = (use for use in uses if use.axes is None)
    if any(
        use.is_looked_up or use.view.picks or math.prod(use.view.shape) < math.prod(shape)
        for use in other_uses
    ):
        return Layout.of_table(shape)
    return None


def is_layered(layout: Layout, uses: Sequence[Use]) -> bool:
    """Whether a weight is a stack of layers: some matmul uses only part of its matrices.

    For a weight [12, in, out], that holds for ``x @ w[3]`` or a scan over its first axis, but not
    for one batched matmul with all twelve.
    """
    num_stored = math.prod(layout.matrices[:-2])
    if num_stored <= 1:
        return False
    for use in uses:
        # Skip uses that are no matmuls, and those that gather by an index array, as of experts.
        if not use.axes or use.view.picked_axes:
            continue
        num_used = math.prod(use.view.shape[axis] for axis in use.axes.stack)
        if num_used < num_stored:
            return True
    return False


def adapt(quantizer: Quantizer, layout: Layout, uses: Sequence[Use]) -> Quantizer:
    """Restates which elements share a scale, for a weight arranged as matrices ``[..., in, out]``.

    One scale per convolution filter becomes one per output channel. One scale per tensor becomes
    one per matrix if the weight stacks several layers, as if each layer were its own parameter.
    """
    # A layout merges a kernel's spatial axes into its inputs, so each filter is an output channel.
    if quantizer.blocks == FILTER:
        return dataclasses.replace(quantizer, blocks=CHANNEL)
    if quantizer.blocks == TENSOR and is_layered(layout, uses):
        return dataclasses.replace(quantizer, blocks=MATRIX)
    return quantizer


def matrices_of(parameter: jax.Array, layout: Layout, quantizer: Quantizer) -> jax.Array:
    """Arranges a parameter as ``[..., in, out]``, padded to whole groups of inputs.

    The last, partial group is filled by repeating its own rows, which keeps its range of values:
    with groups of 4, six rows become [0, 1, 2, 3, 4, 5, 4, 5]. The added rows multiply only zeros.
    """
    matrices = mark_matrices(layout.arrange(parameter))
    group_size = quantizer.blocks.size if quantizer.blocks.kind == "group" else 1
    if remainder := matrices.shape[-2] % group_size:
        partial_group = matrices[..., -remainder:, :]
        filled_group = partial_group[..., np.arange(group_size) % remainder, :]
        whole_groups = matrices[..., :-remainder, :]
        matrices = jnp.concatenate([whole_groups, filled_group], axis=-2)
    return matrices


def round_weight(
    parameter: jax.Array, clips: Params, quantizer: Quantizer, layout: Layout, packs: bool
) -> Stored:
    """Quantizes a weight for training: the deployed values, plus floats that carry gradients."""
    options = {"quantizer": quantizer, "layout": layout, "packs": packs}
    return sharding.like_weight(functools.partial(_round_weight, **options), parameter, clips)


# One compiled program serves training and deployment, so that both get the very same codes.
@functools.partial(jax.jit, static_argnames=("quantizer", "layout", "packs"))
def _round_weight(
    parameter: jax.Array, clips: Params, quantizer: Quantizer, layout: Layout, packs: bool
) -> Stored:
    """Quantizes a parameter in its layout; with `packs`, also bit-packs the result."""
    matrices = widen_float16(matrices_of(parameter, layout, quantizer))

    def broadcast_clip(clip: jax.Array, like: Any) -> jax.Array:
        """Gives a threshold the shape of `like`, by repeating one that stacked layers share."""
        if clip.size == like.size:
            return clip.reshape(like.shape)
        return jnp.broadcast_to(clip, like.shape)

    if clips:
        expected_clips = jax.eval_shape(quantizer.init, matrices)
        clips = jax.tree.map(broadcast_clip, clips, expected_clips)
    # Integers cannot hold NaN, so `show_non_finite` passes a diverged weight's NaN to its scale.
    codes = show_non_finite(quantizer.codes(clips, matrices), matrices)
    packed = pack_leaf(jax.lax.stop_gradient(codes)) if packs else codes
    if isinstance(packed.codes, PackedCodes):
        both: Any = packed.codes.for_training(codes.codes)
        packed = packed.replace(both)
        # Packed values carry no gradients, so a dequantized copy does.
        return Stored(packed, parameter.shape, parameter.dtype, layout, numbers=dequantize(codes))
    # Values that are not or cannot be packed stay floats, and carry their own gradients.
    return Stored(codes, parameter.shape, parameter.dtype, layout)


def for_inference(stored: Stored, name: str) -> Stored:
    """Returns a weight for deployment: integer values, without the floats for gradients."""
    if stored.codes.max_abs_code > 128:
        raise ValueError(
            f"cannot deploy {name}: its quantized values must be in the int8 range -128 to 127, "
            f"got magnitudes up to {stored.codes.max_abs_code}. Use a symmetric quantizer for "
            "8-bit weights."
        )
    # A weight with `numbers` is packed already; any other still has float-typed values to cast.
    codes = stored.codes if stored.numbers is not None else deploy(stored.codes)
    if isinstance(codes.codes, PackedWithCopy):
        packed: Any = codes.codes.without_copy()
        codes = codes.replace(packed)
    return _fix_rotation(dataclasses.replace(stored, codes=codes, numbers=None))


def _fix_rotation(stored: Stored) -> Stored:
    """Removes the switch of a weight's rotation, if all its matrices are known to agree."""
    smoothing = stored.smoothing
    if not isinstance(smoothing, SwitchedSmoothing):
        return stored
    rotates_all, rotates_any = jnp.all(smoothing.is_rotated), jnp.any(smoothing.is_rotated)
    if isinstance(rotates_all, Tracer) or rotates_all != rotates_any:
        return stored
    rotation = stored.rotation if rotates_all else 1
    return dataclasses.replace(stored, smoothing=smoothing.factors, rotation=rotation)


def warn_of_ruin(stored: Stored, parameter: Any, name: str) -> None:
    """Warns if quantizing `parameter` to `stored` has clipped off much of its norm.

    This happens when a quantizer that is meant for training meets a pretrained weight's outliers.
    Nothing is checked below 4 bits, for matrices with few inputs, or while values are traced.
    """
    if (
        stored.layout is None
        or stored.codes.bits < 4
        or stored.codes.shape[-2] < _MIN_INPUTS_FOR_OUTLIERS
    ):
        return
    dequantized = dequantize(stored.codes) if stored.numbers is None else stored.numbers
    if isinstance(dequantized, Tracer):
        return
    exact = stored.layout.arrange(np.asarray(parameter, np.float32))
    # How far each weight exceeds the largest quantized magnitude of its output, if positive.
    excess = np.abs(exact) - np.abs(np.asarray(dequantized)).max(-2, keepdims=True)
    share = np.linalg.norm(np.maximum(excess, 0)) / max(np.linalg.norm(exact), 1e-30)
    if share > _MAX_CLIPPED_SHARE:
        user_warnings.warn(
            f"The clip of {name} cuts off {share:.0%} of its norm, because this weight has "
            "outliers beyond the clipping threshold. SAWB and learned thresholds are meant for "
            "quantization-aware training. For a pretrained model, use `quantize_pretrained` or the "
            "quantizer `max_abs(4, groups(32))`."
        )


def of_codes(codes: Quantized) -> Stored:
    """Wraps codes ``[..., in, out]`` that replace a parameter of the same shape."""
    return Stored(codes, codes.shape, codes.scale.dtype, Layout.of_matrices(codes.shape))


def with_layout(stored: Stored, uses: Sequence[Use]) -> Stored:
    """Gives a layout to a weight from an old file that has none, and reshapes its arrays to match.

    The layout is inferred from the first matmul among `uses`: a convolution kernel [3, 3, 8, 16]
    becomes a matrix [72, 16]. A weight without a matmul, such as a table, keeps its axes.
    """
    matmul_uses = [use for use in uses if use.axes]
    if not matmul_uses or (layout := layout_of(stored.shape, matmul_uses)) is None:
        return dataclasses.replace(stored, layout=Layout.of_matrices(stored.shape))
    codes, shape = stored.codes, layout.matrices
    # Reshape the values to the layout's matrices, and the scales to [..., groups, out].
    if codes.shape != shape:
        scale = codes.scale
        if scale.size > 1:
            scale = scale.reshape(*shape[:-2], -1, scale.shape[-1])
        values = codes.codes.astype(jnp.int8).reshape(shape)
        if scale.size == 1:
            scale = scale.reshape(())
        codes = codes.replace(values, scale)
    return dataclasses.replace(stored, codes=codes, layout=layout)
