"""Trains packed weights further on the grid that they were stored on.

Dequantized weights lie on their levels, and have lost their tails. A quantizer that derives its
clipping threshold from the weights, as SAWB does, would find another one, and move every weight
before the first step. So the stored scale takes the place of such a weight's clips.
"""

from typing import Any

import jax
import jax.numpy as jnp

from ...jax_tools.trees import named_leaves
from ..learned_clipping import AsymmetricClipped
from ..policy import Policy, is_quantized
from ..quantizer import Params, Quantizer, round_clip
from ..tensor import Quantized, dequantize

SCALE = "stored_scale"
_LOWEST = "stored_lowest_code"  # of each block, where the range is asymmetric


def collect(policy: Policy, params: Any) -> dict[str, Params]:
    """Returns, by path, the clips with which `quantize` reproduces each packed weight."""
    clips = {}
    for path, weight in named_leaves(params, is_quantized):
        if not is_quantized(weight):
            continue
        clips[path] = {SCALE: weight.scale}
        if isinstance(quantizer := policy.weight(path), AsymmetricClipped):
            blocked = quantizer.blocks.split(weight.codes.astype(jnp.float32))
            lowest = jnp.min(blocked, quantizer.blocks.axes(blocked.ndim), keepdims=True, initial=0)
            clips[path][_LOWEST] = quantizer.blocks.expand(lowest, weight.shape)
    return clips


def quantize(quantizer: Quantizer, clips: Params, weight: jax.Array) -> Quantized:
    """Quantizes a weight as `quantizer` does, but by the scale in `clips`, which is not learned."""
    clips = jax.lax.stop_gradient(clips)

    def per_element(of_blocks: jax.Array) -> jax.Array:
        return dequantize(Quantized(jnp.ones(weight.shape), of_blocks))

    low, high = -quantizer.max_abs_code, quantizer.levels
    if _LOWEST in clips:
        low = per_element(jnp.round(clips[_LOWEST]))  # Weight decay may have shrunk it.
        high = low + quantizer.max_abs_code
    passes = not quantizer.masks_gradients
    codes = round_clip(weight, per_element(clips[SCALE]), low, high, passes, False)
    return Quantized(
        codes.astype(weight.dtype), clips[SCALE], quantizer.bits, quantizer.max_abs_code
    )
