"""The base class of `quantizers`, and the straight-through estimator.

With u = x / s, codes q = clip(round(u), low, high) and x_hat = s q, the derivatives of q are chosen
so that those of x_hat are

    dx_hat/dx = 1 for low <= u <= high, else 0
    dx_hat/ds = q - u inside (LSQ, PACT+) or 0 (PACT), low or high outside,

and the ends, where they are arrays, have those of x_hat = s low and s high. The quotient is always
x * (1 / s), so that programs agree on ties.

References:
    Y. Bengio, N. Leonard, A. Courville, "Estimating or Propagating Gradients Through Stochastic
        Neurons for Conditional Computation", 2013, arXiv:1308.3432.
    S. Esser et al., "Learned Step Size Quantization", 2020, arXiv:1902.08153.
"""

import abc
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import jax
import jax.numpy as jnp

from ..accelerators import unfused
from .granularity import TENSOR, Granularity, Kind
from .tensor import Quantized, dequantize


@partial(jax.custom_jvp, nondiff_argnums=(4, 5))
def round_clip(x, scale, low, high, passes: bool, residual: bool):
    """The codes clip(round(x / scale), low, high), to be multiplied by `scale`.

    Args:
        x: floats, any shape.
        scale: positive, broadcastable to `x`.
        low: lowest code, an integer or an array like `scale`.
        high: highest code.
        passes: whether gradients reach `x` outside the range too, and nothing else.
        residual: whether rounding errors inside the range contribute to the scale's gradient.
    """
    del passes, residual
    return jnp.clip(jnp.round(_quotient(x, scale)), low, high)


@round_clip.defjvp
def _round_clip_jvp(passes, residual, primals, tangents):
    x, scale, low, high = primals
    dx, dscale, dlow, dhigh = map(_dense, tangents)
    u = _quotient(x, scale)
    codes = jnp.clip(jnp.round(u), low, high)
    by_x = _quotient(dx, scale)
    if passes:
        return codes, by_x
    by_x = jnp.where((u >= low) & (u <= high), by_x, 0)
    inside = (u > low) & (u < high)
    # x_hat = s q: a derivative -u / s of q leaves q - u for x_hat, one of -q / s leaves nothing.
    by_scale = jnp.where(inside, -(u if residual else codes) / scale, 0) * dscale
    by_ends = jnp.where(u >= high, dhigh, jnp.where(u <= low, dlow, 0))
    return codes, by_x + by_scale + by_ends


@jax.custom_jvp
def with_gradients_of(values: jax.Array, source: jax.Array) -> jax.Array:
    """The straight-through estimator: exactly `values`, with the derivatives of `source`."""
    # The compiler drops this choice, and never computes `source`. The result has its type.
    return jnp.where(True, values, source)


@with_gradients_of.defjvp
def _with_gradients_of_jvp(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    values = with_gradients_of(*primals)
    return values, tangents[1].astype(values.dtype)


@jax.custom_jvp
def round_through(x: jax.Array) -> jax.Array:
    """The nearest integer, with the derivative of the identity."""
    return jnp.round(x)


@round_through.defjvp
def _round_through_jvp(primals, tangents):
    return jnp.round(primals[0]), tangents[0]


@partial(jax.custom_jvp, nondiff_argnums=(1,))
def scale_gradient(x, factor: float):
    """The identity, with gradients multiplied by `factor`."""
    del factor
    return x


@scale_gradient.defjvp
def _scale_gradient_jvp(factor, primals, tangents):
    return primals[0], factor * tangents[0]


@jax.custom_jvp
def positive(scale: jax.Array) -> jax.Array:
    """Floors a scale at 2^-60, so that its square and inverse square stay within float32.

    A block of zeros gets this floor. The derivative is the identity's, so a learned scale that
    training pushed to zero or below can recover.
    """
    return jnp.maximum(scale, 2.0**-60)


@positive.defjvp
def _positive_jvp(primals, tangents):
    return positive(primals[0]), tangents[0]


def widen_float16(x: jax.Array) -> jax.Array:
    """Casts float16 to float32 before quantization; other dtypes have the range of float32.

    The gradient of a code is the weight's times the scale, which underflows for small weights.
    """
    return x.astype(jnp.float32) if x.dtype == jnp.float16 else x


def _dense(tangent):
    """Integer bounds have no tangent; zero, of any dtype, stands in for it."""
    return 0.0 if tangent.dtype == jax.dtypes.float0 else tangent


def _quotient(x, scale):
    """The ratio x / scale, rounded as x * (1 / scale).

    XLA rewrites division by a broadcast scale to this product, but not always (jax 0.10.2), which
    would round ties differently between programs.
    """
    return x * (1 / scale)


Params = dict[str, jax.Array]  # a quantizer's parameters, of the shape of its blocks' scales


@dataclass(frozen=True)
class Quantizer(abc.ABC):
    """Maps arrays to codes. Immutable, hashable and made of plain values."""

    bits: int = 4
    """Width of a code, 2 to 8."""
    blocks: Granularity = TENSOR
    """Which parts of a tensor have a scale of their own."""

    kind: ClassVar[str] = ""
    chooses_weights: ClassVar[bool] = False
    """Whether its rule takes only the large matrices and tables among the parameters it names."""

    def __post_init__(self):
        if not 2 <= self.bits <= 8:
            raise ValueError(
                f"`bits` must be 2 to 8, got {self.bits}; leave the tensor in float if it needs "
                "more precision."
            )

    @property
    def levels(self) -> int:
        """The largest code of a symmetric range, 2^(bits - 1) - 1."""
        return 2 ** (self.bits - 1) - 1

    @property
    def max_abs_code(self) -> int:
        """The largest magnitude of a code, which bounds exact sums of products."""
        return self.levels

    @property
    def independent_parts(self) -> Kind:
        """The smallest parts of a tensor whose quantization depends on no other part."""
        return self.blocks.kind

    @property
    def masks_gradients(self) -> bool:
        """Whether values beyond the clip get no gradient."""
        return not self._passes()

    def init(self, x: jax.Array) -> Params:
        """Initial parameters, from a weight or a sample of an activation."""
        del x
        return {}

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """Quantizes; differentiable with respect to `params` and `x`.

        Args:
            params: from `init`, or trained.
            x: any floating-point array; its blocks must have the shape of `params`.

        Returns:
            Integer-valued codes of the shape and dtype of `x`, and scales, see `Quantized`.
        """
        blocked = self._split(x)
        scale, low, high = self._range(params, blocked)
        codes = round_clip(
            blocked, scale, low, high, self._passes(), self._residual() and not self._passes()
        )
        scale = self.blocks.expand(scale, x.shape)
        # The GPU's compiler confuses the scale of a whole matrix with a scalar when it fuses it.
        scale = unfused(scale) if scale.shape == (1, 1) else scale
        codes = codes.reshape(x.shape).astype(x.dtype)
        return Quantized(codes, scale, self.bits, self.max_abs_code)

    def apply(self, params: Params, x: jax.Array) -> jax.Array:
        """The quantized values s q, of the shape and dtype of `x`: fake quantization."""
        return dequantize(self.codes(params, widen_float16(x))).astype(x.dtype)

    @abc.abstractmethod
    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        """Scale, lowest and highest code of each block, broadcastable against `blocked`."""

    def _passes(self) -> bool:
        return False

    def _residual(self) -> bool:
        return True

    def _split(self, x: jax.Array) -> jax.Array:
        # Moments, clips and quotients need more digits than bfloat16 has.
        return self.blocks.split(x).astype(jnp.promote_types(x.dtype, jnp.float32))

    def _axes(self, blocked: jax.Array):
        return self.blocks.axes(blocked.ndim)

    def _symmetric(self, clip: jax.Array):
        # Not clip / levels: compilers only sometimes rewrite that to this product.
        return positive(clip * (1 / self.levels)), -self.levels, self.levels
