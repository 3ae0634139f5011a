"""Fake quantization with the straight-through estimator, and the base class of all quantizers.

A quantizer divides x by a scale s, rounds it to an integer q, and clips q to a range. The model
then uses the dequantized value x_hat:

    u = x / s,    q = clip(round(u), low, high),    x_hat = s q.

Rounding has no useful derivative, so the straight-through estimator defines these instead:

    dx_hat/dx = 1 if low <= u <= high, and 0 otherwise
    dx_hat/ds = low or high where u is clipped; elsewhere q - u (LSQ, PACT+) or 0 (PACT)

`round_clip` implements these equations. If `low` or `high` is learned, clipped values contribute to
its gradient, as x_hat = s low or s high.

The integers q are also called "codes". A block is the set of elements that share one scale, and
`blocked` is an array reshaped so that blocks have their own axes. `lasting_jvp` is `jax.custom_jvp`
with a rule that also holds in second derivatives through a scan.

References:
    Y. Bengio, N. Leonard, A. Courville, "Estimating or Propagating Gradients Through Stochastic
        Neurons for Conditional Computation", 2013, arXiv:1308.3432.
    S. Esser et al., "Learned Step Size Quantization", 2020, arXiv:1902.08153.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from ..jax_tools import varying
from ..jax_tools.accelerators import unfused
from ..jax_tools.lasting_derivatives import lasting_jvp
from .granularity import TENSOR, Granularity, Kind
from .tensor import Quantized, dequantize


@partial(lasting_jvp, nondiff_argnums=(4, 5))
def round_clip(
    x: jax.Array, scale: jax.Array, low: ArrayLike, high: ArrayLike, passes: bool, residual: bool
) -> jax.Array:
    """Returns the quantized values q = clip(round(x / scale), low, high), as floats.

    Args:
        x: a floating-point array of any shape.
        scale: the positive step size, broadcastable to `x`.
        low: the lowest quantized value, as an integer or an array shaped like `scale`.
        high: the highest quantized value.
        passes: whether gradients also reach clipped elements of `x`. If so, `scale`, `low` and
            `high` get no gradient.
        residual: whether the rounding errors of unclipped elements contribute to the gradient of
            `scale`.
    """
    del passes, residual
    return jnp.clip(jnp.round(_quotient(x, scale)), low, high)


@round_clip.defjvp
def _round_clip_jvp(passes, residual, primals, tangents):
    """Implements the straight-through derivatives in the module docstring, for q = x_hat / s."""
    x, scale, low, high = primals
    dx, dscale, dlow, dhigh = map(_dense, tangents)
    u = _quotient(x, scale)
    codes = round_clip(x, scale, low, high, passes, residual)
    dq_from_x = _quotient(dx, scale)
    if passes:
        return codes, dq_from_x
    dq_from_x = jnp.where((u >= low) & (u <= high), dq_from_x, 0)
    inside = (u > low) & (u < high)
    # Since x_hat = s q, dq/ds = -u / s gives dx_hat/ds = q - u, and dq/ds = -q / s gives 0.
    dq_from_scale = jnp.where(inside, -(u if residual else codes) / scale, 0) * dscale
    dq_from_bounds = jnp.where(u >= high, dhigh, jnp.where(u <= low, dlow, 0))
    return codes, dq_from_x + dq_from_scale + dq_from_bounds


@lasting_jvp
def with_gradients_of(values: jax.Array, source: jax.Array) -> jax.Array:
    """Returns exactly `values`, with the derivatives of `source`: a straight-through estimator."""
    # This gives the result the sharding of `source`. The compiler removes it, and `source` too.
    return jnp.where(True, values, source)


@with_gradients_of.defjvp
def _with_gradients_of_jvp(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    values = with_gradients_of(*primals)
    # Under `shard_map`, a tangent must vary over the same mesh axes as its value.
    return values, varying.over(tangents[1].astype(values.dtype), varying.axes_of(values))


@lasting_jvp
def round_through(x: jax.Array) -> jax.Array:
    """Rounds to the nearest integer, with a derivative of 1."""
    return jnp.round(x)


@round_through.defjvp
def _round_through_jvp(primals, tangents):
    return round_through(primals[0]), tangents[0]


@partial(lasting_jvp, nondiff_argnums=(1,))
def scale_gradient(x, factor: float):
    """Returns `x` unchanged, but multiplies its gradient by `factor`."""
    del factor
    return x


@scale_gradient.defjvp
def _scale_gradient_jvp(factor, primals, tangents):
    return scale_gradient(primals[0], factor), factor * tangents[0]


@lasting_jvp
def positive(scale: jax.Array) -> jax.Array:
    """Floors a scale at 2^-60, so that its square and inverse square stay within float32.

    An all-zero block gets this minimum. The derivative is always 1, so a learned scale that
    training has pushed to zero or below can recover.
    """
    return jnp.maximum(scale, 2.0**-60)


@positive.defjvp
def _positive_jvp(primals, tangents):
    return positive(primals[0]), tangents[0]


def widen_float16(x: jax.Array) -> jax.Array:
    """Casts float16 to float32 before quantization; other dtypes have the range of float32.

    The gradient of a quantized value is the weight's gradient times the scale, which underflows in
    float16 for small weights.
    """
    return x.astype(jnp.float32) if x.dtype == jnp.float16 else x


def _dense(tangent):
    """Replaces the tangent of an integer bound, which has the dtype float0, with zero."""
    return 0.0 if tangent.dtype == jax.dtypes.float0 else tangent


def _quotient(x, scale):
    """Computes x / scale as x * (1 / scale).

    XLA sometimes makes this rewrite itself (jax 0.10.2). A plain division would therefore round
    ties differently in different compiled functions.
    """
    return x * (1 / scale)


Params = dict[str, jax.Array]  # a quantizer's learned parameters, with one element per block

# The clipping thresholds of a block that holds only zeros, as in and behind a zero-initialized
# layer. An empty range would saturate all later values.
ACTIVATION_LIMIT = 1.0  # the scale of normalized activations
# LeCun's standard deviation for 256 inputs. With a limit of 1, weights that start at zero would
# take hundreds of Adam's steps to reach the first level.
WEIGHT_LIMIT = 1 / 16


@dataclass(frozen=True)
class Quantizer:
    """The base class of quantizers, which map floats to integers and scales.

    To write a symmetric quantizer, subclass it as a frozen dataclass and override `threshold`. The
    fields must be hashable, because a quantizer is a static argument of ``jax.jit``.

    Example:
        >>> import dataclasses
        >>> from gossamer.core.quantization import Quantizer
        >>> @dataclasses.dataclass(frozen=True)
        ... class ThreeSigma(Quantizer):
        ...     def threshold(self, params, x, axes):
        ...         return 3 * jnp.sqrt(jnp.mean(x**2, axes, keepdims=True))
        >>> ThreeSigma(bits=4).codes({}, jnp.array([1.0, -1.0])).codes.tolist()
        [2.0, -2.0]
    """

    bits: int = 4
    """The bit width of a quantized value, from 2 to 8."""
    blocks: Granularity = TENSOR
    """The granularity: which elements share a scale. Each such set of elements is a block."""

    kind: ClassVar[str] = ""
    chooses_weights: ClassVar[bool] = False
    """Whether a policy rule with this quantizer skips parameters that are not large matrices or
    embedding tables."""

    def __post_init__(self):
        """Raises unless `bits` is 2 to 8."""
        if not 2 <= self.bits <= 8:
            raise ValueError(
                f"`bits` must be 2 to 8, got {self.bits}; leave the tensor in float if it needs "
                "more precision."
            )

    @property
    def levels(self) -> int:
        """The largest quantized value in a symmetric range, 2^(bits - 1) - 1."""
        return 2 ** (self.bits - 1) - 1

    @property
    def max_abs_code(self) -> int:
        """The largest magnitude of a quantized value, which bounds the integer sums."""
        return self.levels

    @property
    def independent_parts(self) -> Kind:
        """The smallest parts of a tensor that can be quantized independently."""
        return self.blocks.kind

    @property
    def masks_gradients(self) -> bool:
        """Whether values beyond the clipping threshold get a zero gradient."""
        return not self._passes()

    def init(self, x: jax.Array) -> Params:
        """Returns the quantizer's initial parameters, given a weight or a sample of activations."""
        del x
        return {}

    def init_activations(self, x: jax.Array) -> Params:
        """Like `init`, but a sample of zeros gets a range that suits activations, not weights."""
        return self.widen_empty(self.measure(x), ACTIVATION_LIMIT)

    def measure(self, x: jax.Array) -> Params:
        """Like `init`, but zeros get an empty range, so that samples can be combined."""
        return self.init(x)

    def widen_empty(self, params: Params, limit: float) -> Params:
        """Replaces each empty range that `measure` found with [-limit, limit]."""
        del limit
        return params

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """Quantizes an array. The result is differentiable with respect to `params` and `x`.

        Args:
            params: the quantizer's parameters, as returned by `init` or after training.
            x: a floating-point array, with as many blocks as the one passed to `init`.

        Returns:
            An object whose `codes` are the integers q, in the shape and float dtype of `x`, and
            whose `scale` is s.
        """
        blocked = self._split(x)
        scale, low, high = self._range(params, blocked)
        # If clipped elements get gradients (`_passes`), the scale gets none, so no residual counts.
        codes = round_clip(
            blocked, scale, low, high, self._passes(), self._residual() and not self._passes()
        )
        scale = self.blocks.expand(scale, x.shape)
        # When fusing, XLA's GPU compiler mistakes a scale of shape [1, 1] for a scalar.
        # `unfused` is an identity that prevents the fusion.
        scale = unfused(scale) if scale.shape == (1, 1) else scale
        codes = codes.reshape(x.shape).astype(x.dtype)
        return Quantized(codes, scale, self.bits, self.max_abs_code)

    def apply(self, params: Params, x: jax.Array) -> jax.Array:
        """Applies fake quantization: returns x_hat = s q, in the shape and dtype of `x`."""
        return dequantize(self.codes(params, widen_float16(x))).astype(x.dtype)

    def threshold(self, params: Params, x: jax.Array, axes: tuple[int, ...]) -> jax.Array:
        """Returns each block's clipping threshold; by default, its largest magnitude.

        Args:
            params: the quantizer's parameters, through which the threshold can be learned.
            x: the array in float32 or wider, without gradients, reshaped so that each block
                extends along `axes`.
            axes: the axes to reduce over, with ``keepdims=True``.
        """
        return jnp.max(jnp.abs(x), axis=axes, keepdims=True, initial=0)

    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        """Returns each block's scale, and its lowest and highest quantized value."""
        threshold = self.threshold(params, jax.lax.stop_gradient(blocked), self._axes(blocked))
        # Multiply by the reciprocal, for the reason given in `_quotient`.
        return positive(threshold * (1 / self.levels)), -self.levels, self.levels

    def _passes(self) -> bool:
        """Whether clipped elements still get gradients; see `passes` of `round_clip`."""
        return False

    def _residual(self) -> bool:
        """Whether rounding errors contribute to the scale's gradient; see `round_clip`."""
        return True

    def _split(self, x: jax.Array) -> jax.Array:
        """Reshapes an array into blocks that each share a scale, in at least float32."""
        # Statistics, thresholds and quotients need more precision than bfloat16 has.
        return self.blocks.split(x).astype(jnp.promote_types(x.dtype, jnp.float32))

    def _axes(self, blocked: jax.Array):
        """Returns the axes of a `_split` array that lie within one block."""
        return self.blocks.axes(blocked.ndim)


@dataclass(frozen=True)
class RangeFromData(Quantizer):
    """A quantizer whose range is a parameter; it overrides `measure` and `widen_empty`."""

    def init(self, x: jax.Array) -> Params:
        """See `Quantizer.init`. The range is never empty."""
        return self.widen_empty(self.measure(x), WEIGHT_LIMIT)
