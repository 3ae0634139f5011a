"""The 4-bit weight formats of GPU servers, computed as compressed-tensors does from float32.

With m the largest magnitude in a group of inputs:

    format   group   values         scale of a group
    int4     128     -8 to 7        m / 7.5, in bfloat16
    MXFP4    32      E2M1 floats    the power of two that brings m into [3.5, 7)
    NVFP4    16      E2M1 floats    g m / 6 in E4M3, to be divided by the matrix's global scale g

E2M1 has the magnitudes 0, 0.5, 1, 1.5, 2, 3, 4 and 6. Ties are rounded to even.

References:
    Open Compute Project, "OCP Microscaling Formats (MX) Specification", version 1.0, 2023.
    ``calculate_qparams`` and ``generate_gparam`` of compressed-tensors 0.21.
"""

import abc
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ..granularity import Kind
from ..quantizer import Params, positive, with_gradients_of
from ..tensor import Quantized
from ._runtime_format import RuntimeFormat

_E2M1, _E4M3, _BFLOAT16 = map(jnp.finfo, (jnp.float4_e2m1fn, jnp.float8_e4m3fn, jnp.bfloat16))
_MANTISSA_BITS, _EXPONENT_BIAS = 23, 127  # of float32; MXFP4's scales have the same bias

Encoded = tuple[jax.Array, jax.Array, jax.Array | None]
"""Values ``[..., groups, size, out]``, scales ``[..., groups, 1, out]`` and any global scales."""


@dataclass(frozen=True)
class GpuFormat(RuntimeFormat):
    """A format of compressed-tensors. Doubled, E2M1 values are the integer codes 0 to 12."""

    _largest_codes: ClassVar[tuple[float, ...]]
    """The codes that calibration tries for a group's largest magnitude, which may clip it."""

    @abc.abstractmethod
    def encode(self, grouped: jax.Array) -> Encoded:
        """Quantizes float32 ``[..., groups, size, out]``; the results fit their dtypes exactly."""

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return 8 if self.value_dtype == jnp.int8 else 12

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """See `Quantizer.codes`."""
        grouped = self._split(x).astype(jnp.float32)
        codes, scale, global_scale = self.encode(jax.lax.stop_gradient(grouped))
        scale, bits = scale.astype(jnp.float32), self.bits
        if global_scale is not None:
            scale = _divide(scale, global_scale)
        if self.value_dtype != jnp.int8:  # doubled, E2M1 values are integers, which need a byte
            codes, scale, bits = 2 * codes, scale / 2, 8
        # Gradients pass through the scale, so a group of (almost) zeros needs a larger one.
        usable_scale = positive(scale)
        codes = jnp.where(usable_scale == scale, codes, 0)
        codes = with_gradients_of(codes, grouped * (1 / usable_scale)).reshape(x.shape)
        scale = self.blocks.expand(usable_scale, x.shape)
        return Quantized(codes.astype(x.dtype), scale, bits, self.max_abs_code)

    def nearest_codes(self, quotients: jax.Array) -> jax.Array:
        """See `RuntimeFormat.nearest_codes`."""
        if self.value_dtype == jnp.int8:
            return jnp.clip(jnp.round(quotients), -8, 7)
        return 2 * _round_to(quotients.astype(jnp.float32) / 2, _E2M1).astype(quotients.dtype)

    def candidate_scales(self, group: jax.Array) -> jax.Array:
        """See `RuntimeFormat.candidate_scales`."""
        largest_codes = np.array(self._largest_codes, np.float32)
        return self.nearest_scales(_find_largest(group) / largest_codes[:, None])

    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        matrices = blocked.reshape(*blocked.shape[:-3], -1, blocked.shape[-1])
        scale = self.codes(params, matrices).scale[..., None, :]
        return scale, -self.max_abs_code, self.max_abs_code


@dataclass(frozen=True)
class Int4(GpuFormat):
    """Symmetric integers; the scheme W4A16 of compressed-tensors."""

    kind = "int4"
    value_dtype = jnp.int8
    scale_dtype = jnp.bfloat16  # vLLM keeps scales in the model's 16-bit dtype
    _largest_codes = 7.0, 7.5, 8.0, 8.5, 9.1, 9.8

    def nearest_scales(self, scales: jax.Array) -> jax.Array:
        """See `RuntimeFormat.nearest_scales`."""
        return jax.lax.reduce_precision(positive(scales), _BFLOAT16.nexp, _BFLOAT16.nmant)

    def encode(self, grouped: jax.Array) -> Encoded:
        """See `GpuFormat.encode`."""
        exact_scale = _divide(_find_largest(grouped), 7.5)  # half of the range from -8 to 7
        scale = jax.lax.reduce_precision(exact_scale, _BFLOAT16.nexp, _BFLOAT16.nmant)
        scale = jnp.where(scale == 0, float(_BFLOAT16.eps), scale)
        return jnp.clip(jnp.round(_divide(grouped, scale)), -8, 7), scale, None


@dataclass(frozen=True)
class Mxfp4(GpuFormat):
    """4-bit floats whose scales are powers of two."""

    kind = "mxfp4"
    value_dtype = jnp.float4_e2m1fn
    scale_dtype = jnp.float8_e8m0fnu
    _largest_codes = 7.5, 15.0  # Scales are powers of two, so these are the only two that fit.

    def nearest_scales(self, scales: jax.Array) -> jax.Array:
        """See `RuntimeFormat.nearest_scales`."""
        return _power_of_two(_find_exponent(positive(scales) * 2**0.5))

    def encode(self, grouped: jax.Array) -> Encoded:
        """See `GpuFormat.encode`."""
        # Rounded to E2M1's one mantissa bit, the largest weight gets E2M1's largest exponent, 2.
        largest = jax.lax.reduce_precision(_find_largest(grouped), _BFLOAT16.nexp, _E2M1.nmant)
        exponent = jnp.maximum(_find_exponent(largest) - 2, -_EXPONENT_BIAS)
        values = _round_to(grouped * _power_of_two(-exponent), _E2M1)
        # From its bits, since the smallest scale is subnormal in float32, which devices flush.
        biased = (exponent + _EXPONENT_BIAS).astype(jnp.uint8)
        return values, jax.lax.bitcast_convert_type(biased, self.scale_dtype), None


@dataclass(frozen=True)
class Nvfp4(GpuFormat):
    """4-bit floats with 8-bit scales, and a float32 scale for each matrix."""

    max_weight: float | Literal["auto"] | None = None
    """The magnitude that sets the global scale. None uses each matrix's largest, and "auto" the
    power of two above that. Any larger power of two gives the same quantized weights, since only
    the exponents of the scales change. So an export can give several matrices one global scale."""

    kind = "nvfp4"
    value_dtype = jnp.float4_e2m1fn
    scale_dtype = jnp.float8_e4m3fn
    _largest_codes = 8.0, 9.0, 10.0, 11.0, 12.0, 13.2  # 8 and 12 are exact; E4M3's steps are 9%.

    @property
    def has_fixed_scale(self) -> bool:
        """Whether `max_weight` is a number, so that the global scale does not depend on weights."""
        return self.max_weight not in (None, "auto")

    @property
    def global_scale(self) -> jax.Array:
        """The global scale of all matrices, in float32; it requires a fixed scale."""
        return _find_global_scale(jnp.asarray(self.max_weight, jnp.float32))

    def nearest_scales(self, scales: jax.Array) -> jax.Array:
        """See `RuntimeFormat.nearest_scales`; it requires a fixed scale."""
        stored = _round_to(2 * scales * self.global_scale, _E4M3)
        stored = jnp.maximum(stored, float(_E4M3.smallest_subnormal))
        return _divide(stored, self.global_scale) / 2

    @property
    def independent_parts(self) -> Kind:
        """See `Quantizer.independent_parts`."""
        return "group" if self.has_fixed_scale else "matrix"

    def encode(self, grouped: jax.Array) -> Encoded:
        """See `GpuFormat.encode`."""
        largest = _find_largest(grouped)
        max_weight = largest.max((-3, -1), keepdims=True)
        if self.max_weight == "auto":
            max_weight = _power_of_two(_find_exponent(max_weight) + 1)
        elif self.max_weight is not None:
            max_weight = jnp.full_like(max_weight, self.max_weight)
        global_scale = _find_global_scale(max_weight)
        scale = _round_to(global_scale * _divide(largest, float(_E2M1.max)), _E4M3)
        scale = jnp.where(scale == 0, float(_E4M3.eps), scale)
        values = _round_to(_divide(grouped, _divide(scale, global_scale)), _E2M1)
        return values, scale, global_scale


def _find_global_scale(max_weight: jax.Array) -> jax.Array:
    """Returns the factor that gives a weight the largest value and the largest scale of NVFP4."""
    global_scale = (1 / max_weight) * (float(_E4M3.max) * float(_E2M1.max))
    return jnp.where(jnp.isfinite(global_scale), global_scale, 1)


def _find_largest(grouped: jax.Array) -> jax.Array:
    return jnp.abs(grouped).max(-2, keepdims=True)


def _divide(x: jax.Array, divisor: jax.Array | float) -> jax.Array:
    """Divides as PyTorch does. XLA would multiply by a broadcast divisor's rounded reciprocal."""
    return x / jnp.where(jnp.isnan(x), x, divisor)


def _find_exponent(x: jax.Array) -> jax.Array:
    """Returns floor(log2 |x|) exactly; -127 for zero."""
    return (jax.lax.bitcast_convert_type(jnp.abs(x), jnp.int32) >> _MANTISSA_BITS) - _EXPONENT_BIAS


def _power_of_two(exponent: jax.Array) -> jax.Array:
    return jax.lax.bitcast_convert_type((exponent + _EXPONENT_BIAS) << _MANTISSA_BITS, jnp.float32)


def _round_to(x: jax.Array, small: Any) -> jax.Array:
    """Returns the nearest values of a small float type; XLA may drop a cast there and back."""
    x = jnp.clip(x, -float(small.max), float(small.max))
    last_place = jnp.maximum(_find_exponent(x), small.minexp) - small.nmant
    return jnp.round(x * _power_of_two(-last_place)) * _power_of_two(last_place)
