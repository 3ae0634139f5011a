"""The grid of llama.cpp's format Q4_0 and of ONNX Runtime's symmetric `MatMulNBits`.

Both give each group of 32 inputs of an output the scale d = e / -8, where e is the group's weight
of the largest magnitude, with its sign, and the codes

    q = min(floor(w / d + 1/2), 7).

So e gets the code -8, and no weight gets 8. The rounded weights d q therefore have the extreme
-8 d, from which either converter finds d and q again. llama.cpp stores d in float16; a scale that
is rounded to float16 here is kept by both.

References:
    ``quantize_row_q4_0_ref`` in ggml/src/ggml-quants.c of llama.cpp.
    ``BlockwiseQuantizer`` in onnxruntime/core/mlas/lib/q4_dq.cpp of ONNX Runtime.
"""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..granularity import Granularity, groups
from ..quantizer import Params, with_gradients_of
from ..tensor import Quantized
from ._runtime_format import RuntimeFormat

_GROUPS = groups(32)
_LOWEST_CODE, _HIGHEST_CODE = -8, 7
_HALF = jnp.finfo(jnp.float16)
_SMALLEST_SCALE = float(_HALF.smallest_subnormal)
# Calibration tries these codes for a group's extreme; beyond -8, the extreme is clipped.
_EXTREME_CODES = np.array([-7.0, -7.4, -7.7, -8.0, -8.3, -8.7, -9.2], np.float32)


@dataclass(frozen=True)
class Q4Zero(RuntimeFormat):
    """Codes from -8 to 7, with a signed scale in float16 for each 32 inputs."""

    blocks: Granularity = _GROUPS

    kind = "q4_0"
    value_dtype = jnp.int8
    scale_dtype = jnp.float16

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return -_LOWEST_CODE

    def __post_init__(self) -> None:
        if (self.bits, self.blocks) != (4, _GROUPS):
            raise ValueError(
                f"the Q4_0 format requires `bits=4` and `blocks=groups(32)`, got {self.bits} bits "
                f"and {self.blocks}."
            )

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """See `Quantizer.codes`."""
        blocked = self._split(x)  # [..., in / 32, 32, out]
        exact_scale, lowest, highest = self._range(params, blocked)
        scale = _round_to_half(exact_scale)
        # A group of zeros needs some scale, through which its gradients can pass.
        is_zero = scale == 0
        scale = jnp.where(is_zero, _SMALLEST_SCALE, scale)
        # By the exact scale, as in llama.cpp: the extreme gets -8 however coarse float16 is.
        quotients = jax.lax.stop_gradient(blocked) * jnp.where(is_zero, 0, 1 / exact_scale)
        codes = jnp.clip(jnp.floor(quotients + 0.5), lowest, highest)
        codes = with_gradients_of(codes, blocked * (1 / scale)).reshape(x.shape)
        scale = self.blocks.expand(scale, x.shape)
        return Quantized(codes.astype(x.dtype), scale, self.bits, self.max_abs_code)

    def nearest_codes(self, quotients: jax.Array) -> jax.Array:
        """See `RuntimeFormat.nearest_codes`."""
        return jnp.clip(jnp.round(quotients), _LOWEST_CODE, _HIGHEST_CODE)

    def nearest_scales(self, scales: jax.Array) -> jax.Array:
        """See `RuntimeFormat.nearest_scales`."""
        halves = _round_to_half(scales)
        return jnp.where(halves == 0, _SMALLEST_SCALE, halves)

    def candidate_scales(self, group: jax.Array) -> jax.Array:
        """See `RuntimeFormat.candidate_scales`."""
        return self.nearest_scales(_find_extreme(group) / _EXTREME_CODES[:, None])

    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        del params
        extreme = _find_extreme(jax.lax.stop_gradient(blocked))
        return extreme * (1 / _LOWEST_CODE), _LOWEST_CODE, _HIGHEST_CODE


def _find_extreme(groups: jax.Array) -> jax.Array:
    """Returns the weight of the largest magnitude in each group ``[..., 32, out]``, signed."""
    lowest, highest = groups.min(-2, keepdims=True), groups.max(-2, keepdims=True)
    return jnp.where(highest > -lowest, highest, lowest)


def _round_to_half(x: jax.Array) -> jax.Array:
    """Returns the nearest values of float16, in the dtype of `x`."""
    # XLA may drop a cast there and back. `reduce_precision` stays, but knows no subnormal numbers.
    normal = jax.lax.reduce_precision(x, _HALF.nexp, _HALF.nmant)
    subnormal = jnp.round(x * (1 / _SMALLEST_SCALE)) * _SMALLEST_SCALE
    return jnp.where(jnp.abs(x) < float(_HALF.smallest_normal), subnormal, normal)
