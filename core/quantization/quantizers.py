"""Trainable quantizers: SAWB, PACT, LSQ and others.

Every quantizer is uniform, has zero among its levels, and is defined by one canonical form,

    q = clip(round(x / s), low, high),        x_hat = s q,

with integer codes q and a scale s for each block of the tensor. They differ in where s comes from
and in the gradient of the straight-through estimator, see `quantizer`: to x it is 1 between the
ends and 0 outside ("mask") or 1 everywhere ("pass").

    quantizer    clip or scale                                gradient to x   gradient to the clip
    sawb         c1 sqrt(mean x^2) + c2 mean |x|, dynamic     mask            none
    sawb_plus    as for sawb                                  pass            none
    max_abs      max |x|, dynamic                             pass            none
    fixed        a constant                                   mask            none
    calibrated   a parameter, set from data once              mask            none
    pact         a parameter                                  mask            outside only
    pact_plus    a parameter, or two (asymmetric)             mask            with residual
    lsq          a parameter, the scale itself                mask            with residual, scaled

Parameters of a quantizer are a small dictionary; an optimizer sees them like any others.

References:
    J. Choi et al., "Accurate and Efficient 2-bit Quantized Neural Networks", 2019 (SAWB, PACT).
    S. Esser et al., "Learned Step Size Quantization", 2020, arXiv:1902.08153.
    A. Fasoli et al., "4-bit Quantization of LSTM-based Speech Recognition Models", 2021,
        arXiv:2108.12074.
"""

import math
from dataclasses import dataclass
from typing import Literal

import jax
import jax.numpy as jnp

from . import calibration
from .granularity import TENSOR, Granularity
from .quantizer import WEIGHT_LIMIT, Params, Quantizer, positive, round_through, scale_gradient

# Zero-aligned SAWB, bits -> (c1, c2). 2 and 4 bits are published; 3, 5 and 6 are fitted here to
# the optimal clips of normal, Laplace, uniform, logistic and triangular densities.
SAWB_COEFFICIENTS = {
    2: (2.6, -1.71),
    3: (6.978, -6.337),
    4: (12.035, -12.03),
    5: (16.905, -17.653),
    6: (18.976, -20.004),
}


@dataclass(frozen=True)
class Sawb(Quantizer):
    """Statistics-aware weight binning: the clip from the first two absolute moments.

    The formula presumes a density with tails: blocks of few values (groups of 8 and less) or of
    equal magnitudes get far too small a clip; `max_abs` is better there.
    """

    straight_through: bool = False
    """SAWB+: pass gradients to weights beyond the clip too."""

    kind = "sawb"

    def __post_init__(self):
        super().__post_init__()
        if self.bits not in SAWB_COEFFICIENTS:
            raise ValueError(
                f"`bits` must be 2 to 6 for SAWB, got {self.bits}. With more bits, its estimate of "
                "the clipping threshold is numerically unstable; use `max_abs` instead."
            )

    def _passes(self):
        return self.straight_through

    def threshold(self, params, x, axes):
        """See `Quantizer.threshold`."""
        c1, c2 = SAWB_COEFFICIENTS[self.bits]
        root_mean_square = jnp.sqrt(jnp.mean(jnp.square(x), axis=axes, keepdims=True))
        clip = c1 * root_mean_square + c2 * jnp.mean(jnp.abs(x), axis=axes, keepdims=True)
        # On heavy tails the difference can leave the range of the data, at either end.
        top = calibration.max_clip(x, axes)
        return jnp.where((clip <= 0) | (clip > top), top, clip)


@dataclass(frozen=True)
class MaxAbs(Quantizer):
    """The clip is the largest magnitude, so that nothing saturates."""

    kind = "max_abs"

    def _passes(self):
        return True


@dataclass(frozen=True)
class Fixed(Quantizer):
    """A constant clip, for what is bounded by construction, such as a hidden state."""

    clip: float = 1.0

    kind = "fixed"

    def __post_init__(self):
        super().__post_init__()
        if not self.clip > 0:
            raise ValueError(f"`clip` must be positive, got {self.clip}.")

    def threshold(self, params, x, axes):
        """See `Quantizer.threshold`."""
        return jnp.asarray(self.clip, x.dtype)


@dataclass(frozen=True)
class _RangeFromData(Quantizer):
    """A quantizer whose range is a parameter; it overrides `measure` and `widen_empty`."""

    def init(self, x: jax.Array) -> Params:
        """See `Quantizer.init`. The range is never empty."""
        return self.widen_empty(self.measure(x), WEIGHT_LIMIT)


@dataclass(frozen=True)
class Clipped(_RangeFromData):
    """The clip is a parameter: learned (PACT, PACT+), or set once from data."""

    clip: float | None = None
    """The initial clip; None calibrates it from data by `method`."""
    method: Literal["max", "percentile", "mse"] = "percentile"
    """How `init` takes the clip from data, see `calibration`."""
    gradient: Literal["outside", "residual", "none"] = "residual"
    """The clip's gradient: from saturated values (PACT), rounding errors too (PACT+), or none."""

    kind = "clipped"

    def __post_init__(self):
        super().__post_init__()
        if self.clip is not None and not self.clip > 0:
            raise ValueError(f"`clip` must be positive or None, got {self.clip}.")
        if self.method not in ("max", "percentile", "mse"):
            raise ValueError(f"`method` must be max, percentile or mse, got {self.method!r}.")
        if self.gradient not in ("outside", "residual", "none"):
            raise ValueError(
                f"`gradient` must be 'outside', 'residual' or 'none', got {self.gradient!r}."
            )

    def measure(self, x):
        """See `Quantizer.measure`."""
        blocked = self._split(x)
        axes = self._axes(blocked)
        if self.clip is not None:
            shape = jnp.max(blocked, axis=axes, keepdims=True).shape
            clip = jnp.full(shape, self.clip, blocked.dtype)
        elif self.method == "mse":
            clip = calibration.mse_clip(blocked, axes, bits=self.bits)
        elif self.method == "percentile":
            clip = calibration.percentile_clip(blocked, axes)
        else:
            clip = calibration.max_clip(blocked, axes)
        return {"clip": self.blocks.squeeze(clip)}

    def widen_empty(self, params: Params, limit: float) -> Params:
        """See `Quantizer.widen_empty`."""
        return {"clip": jnp.where(params["clip"] == 0, limit, params["clip"])}

    def _residual(self):
        return self.gradient == "residual"

    def threshold(self, params, x, axes):
        """See `Quantizer.threshold`."""
        clip = self.blocks.unsqueeze(params["clip"], x.ndim)
        return clip if self.gradient != "none" else jax.lax.stop_gradient(clip)


@dataclass(frozen=True)
class AsymmetricClipped(_RangeFromData):
    """Two learned clips, low <= 0 <= high, with zero among the levels.

    s = (high - low) / (2^bits - 1); codes run from round(low / s) upward.
    """

    residual: bool = True
    """Rounding errors move the clips too (PACT+); otherwise saturated values only (PACT)."""

    kind = "asymmetric"

    @property
    def max_abs_code(self):
        """See `Quantizer.max_abs_code`: all levels may lie on one side of zero."""
        return 2**self.bits - 1

    def measure(self, x):
        """See `Quantizer.measure`: percentiles at both ends."""
        blocked = self._split(x)
        low, high = calibration.percentile_range(blocked, self._axes(blocked))
        return {"clip_low": self.blocks.squeeze(low), "clip_high": self.blocks.squeeze(high)}

    def widen_empty(self, params: Params, limit: float) -> Params:
        """See `Quantizer.widen_empty`. One end at zero is a valid range, as after a ReLU."""
        low, high = params["clip_low"], params["clip_high"]
        is_empty = low == high
        return {
            "clip_low": jnp.where(is_empty, -limit, low),
            "clip_high": jnp.where(is_empty, limit, high),
        }

    def _residual(self):
        return self.residual

    def _range(self, params, blocked):
        number = 2**self.bits - 1
        low = jnp.minimum(self.blocks.unsqueeze(params["clip_low"], blocked.ndim), 0)
        high = jnp.maximum(self.blocks.unsqueeze(params["clip_high"], blocked.ndim), 0)
        scale = positive((high - low) * (1 / number))
        lowest = round_through(low * (1 / scale))
        return scale, lowest, lowest + number


@dataclass(frozen=True)
class LearnedStepSize(_RangeFromData):
    """The scale is the parameter; its gradient is divided by sqrt(values * highest code)."""

    kind = "lsq"

    @property
    def max_abs_code(self):
        """See `Quantizer.max_abs_code`: two's complement has one code more below zero."""
        return self.levels + 1

    def measure(self, x):
        """See `Quantizer.measure`: 2 mean |x| / sqrt(highest code)."""
        blocked = self._split(x)
        mean = jnp.mean(jnp.abs(blocked), axis=self._axes(blocked), keepdims=True)
        return {"step_size": self.blocks.squeeze(2 * mean / math.sqrt(self.levels))}

    def widen_empty(self, params: Params, limit: float) -> Params:
        """See `Quantizer.widen_empty`."""
        step_size = params["step_size"]
        return {"step_size": jnp.where(step_size == 0, limit / self.levels, step_size)}

    def _range(self, params, blocked):
        scale = self.blocks.unsqueeze(params["step_size"], blocked.ndim)
        per_block = blocked.size / max(scale.size, 1)
        factor = 1 / math.sqrt(per_block * self.levels)
        return positive(scale_gradient(scale, factor)), -self.levels - 1, self.levels


DYNAMIC = (Sawb, MaxAbs)  # their scale is recomputed for each tensor


def sawb(bits: int = 4, blocks: Granularity = TENSOR) -> Sawb:
    """Statistics-aware weight binning (SAWB), a quantizer of weights in 2 to 6 bits.

    Its clip follows from the mean magnitude and the mean square of each of the `blocks`. Weights
    beyond the clip get no gradient.

    Example:
        >>> from gossamer.core.quantization import sawb
        >>> weights = jnp.array([-1.0, 0.1, 0.2, 0.9])
        >>> sawb(2).codes({}, weights).codes.tolist()
        [-1.0, 0.0, 0.0, 1.0]
    """
    return Sawb(bits, blocks)


def sawb_plus(bits: int = 4, blocks: Granularity = TENSOR) -> Sawb:
    """`sawb` with gradients for clipped weights too: the choice for training weights in 4 bits.

    Example:
        >>> from gossamer.core.quantization import CHANNEL, Policy, sawb_plus
        >>> policy = Policy(weights=((".*/kernel", sawb_plus(4, CHANNEL)),))
    """
    return Sawb(bits, blocks, straight_through=True)


def max_abs(bits: int = 8, blocks: Granularity = TENSOR) -> MaxAbs:
    """A quantizer whose clip is the largest magnitude of each of the `blocks`, found at each call.

    Nothing saturates. That is safe at 8 bits; at 4 bits it needs small blocks, such as `groups`.

    Example:
        >>> from gossamer.core.quantization import max_abs
        >>> max_abs(4).codes({}, jnp.array([-0.7, 0.1, 0.3])).codes.tolist()
        [-7.0, 1.0, 3.0]
    """
    return MaxAbs(bits, blocks)


def fixed(bits: int = 4, clip: float = 1.0) -> Fixed:
    """A quantizer of the constant range [-clip, clip], for bounded activations such as tanh's.

    Example:
        >>> from gossamer.core.quantization import fixed
        >>> fixed(4, clip=1.0).codes({}, jnp.array([0.3, 1.0, 5.0])).codes.tolist()
        [2.0, 7.0, 7.0]
    """
    return Fixed(bits, clip=clip)


def calibrated(
    bits: int = 4,
    blocks: Granularity = TENSOR,
    *,
    method: Literal["max", "percentile", "mse"] = "percentile",
) -> Clipped:
    """A quantizer whose clip is set once, from a sample of data, and stays fixed in training.

    Args:
        bits: width of the codes.
        blocks: the parts of a tensor that have clips of their own.
        method: the clip is the largest magnitude, its 99.9th percentile, or the one of least mean
            squared error.

    Example:
        >>> from gossamer.core.quantization import calibrated
        >>> calibrated(8, method="max").init(jnp.array([-3.0, 0.5, 2.0]))["clip"].item()
        3.0
    """
    return Clipped(bits, blocks, method=method, gradient="none")


def pact(bits: int = 4, blocks: Granularity = TENSOR, *, clip: float | None = None) -> Clipped:
    """Parameterized clipping (PACT): a quantizer of [-clip, clip] whose clip is learned.

    The clip's gradient comes from saturated values alone. It starts at `clip`, or else from data.

    Example:
        >>> from gossamer.core.quantization import pact
        >>> quantizer, activations = pact(4, clip=7.0), jnp.array([1.2, 20.0])
        >>> clips = quantizer.init(activations)  # train them like any other parameters
        >>> quantizer.codes(clips, activations).codes.tolist()
        [1.0, 7.0]
    """
    return Clipped(bits, blocks, clip, gradient="outside")


def pact_plus(
    bits: int = 4,
    blocks: Granularity = TENSOR,
    *,
    symmetric: bool = False,
    clip: float | None = None,
) -> Clipped | AsymmetricClipped:
    """A quantizer of activations with a learned lower and upper clip, and zero among its levels.

    Unlike those of `pact`, the clips get gradients from rounding errors too.

    Args:
        bits: width of the codes.
        blocks: the parts of a tensor that have clips of their own.
        symmetric: one clip a for [-a, a] instead of two.
        clip: the initial symmetric clip; from data by default.

    Example:
        >>> from gossamer import Policy
        >>> from gossamer.core.quantization import pact_plus
        >>> policy = Policy(activations=((".*", pact_plus(4)),))
    """
    if symmetric:
        return Clipped(bits, blocks, clip)
    if clip is not None:
        raise ValueError(
            "`clip` is for symmetric=True only; asymmetric clipping thresholds are initialized "
            "from data. Omit `clip`, or pass `symmetric=True`."
        )
    return AsymmetricClipped(bits, blocks)


def lsq(bits: int = 4, blocks: Granularity = TENSOR) -> LearnedStepSize:
    """Learned step size quantization (LSQ): the scale is trained; 4-bit codes run from -8 to 7.

    Example:
        >>> from gossamer.core.quantization import lsq
        >>> list(lsq(4).init(jnp.array([-1.0, 0.5])))  # its trainable parameters
        ['step_size']
    """
    return LearnedStepSize(bits, blocks)
