"""Trainable quantizers: SAWB, LSQ and others. PACT is in `learned_clipping`.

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

`blocked` is an array reshaped so that blocks have their own axes. `levels` is 2^(bits - 1) - 1.
"With residual" means that rounding errors contribute to the gradient too.

References:
    J. Choi et al., "Accurate and Efficient 2-bit Quantized Neural Networks", 2019 (SAWB, PACT).
    S. Esser et al., "Learned Step Size Quantization", 2020, arXiv:1902.08153.
    A. Fasoli et al., "4-bit Quantization of LSTM-based Speech Recognition Models", 2021,
        arXiv:2108.12074.
"""

import math
from dataclasses import dataclass
from typing import Literal

import jax.numpy as jnp

from . import calibration
from .granularity import TENSOR, Granularity
from .learned_clipping import Clipped
from .quantizer import Params, Quantizer, RangeFromData, positive, scale_gradient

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
        """Raises for a bit width that has no SAWB coefficients."""
        super().__post_init__()
        if self.bits not in SAWB_COEFFICIENTS:
            raise ValueError(
                f"`bits` must be 2 to 6 for SAWB, got {self.bits}. With more bits, its estimate of "
                "the clipping threshold is numerically unstable; use `max_abs` instead."
            )

    def _passes(self):
        """Whether the gradient also reaches values beyond the clipping threshold."""
        return self.straight_through

    def threshold(self, params, x, axes):
        """Estimates each block's clipping threshold as c1 sqrt(mean x^2) + c2 mean |x|."""
        c1, c2 = SAWB_COEFFICIENTS[self.bits]
        root_mean_square = jnp.sqrt(jnp.mean(jnp.square(x), axis=axes, keepdims=True))
        clip = c1 * root_mean_square + c2 * jnp.mean(jnp.abs(x), axis=axes, keepdims=True)
        # On heavy tails the difference can leave the range of the data, at either end.
        max_magnitude = calibration.max_clip(x, axes)
        return jnp.where((clip <= 0) | (clip > max_magnitude), max_magnitude, clip)


@dataclass(frozen=True)
class MaxAbs(Quantizer):
    """The clip is the largest magnitude, so that nothing saturates."""

    kind = "max_abs"

    def _passes(self):
        """Returns True: the straight-through gradient is 1 everywhere, as nothing is clipped."""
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
        """Returns the constant clipping threshold, as a scalar in the dtype of `x`."""
        return jnp.asarray(self.clip, x.dtype)


@dataclass(frozen=True)
class LearnedStepSize(RangeFromData):
    """The scale is the parameter; its gradient is divided by sqrt(values * highest code)."""

    kind = "lsq"

    @property
    def max_abs_code(self):
        """The largest magnitude of a quantized value: 8 for 4 bits, which run from -8 to 7."""
        return self.levels + 1

    def measure(self, x):
        """Returns the initial parameters for sample data `x`: one step size for each block.

        LSQ starts from 2 mean |x| / sqrt(highest code); at 4 bits, the highest code is 7.
        """
        blocked = self._split(x)
        within_block = self._axes(blocked)
        mean_magnitude = jnp.mean(jnp.abs(blocked), axis=within_block, keepdims=True)
        step_size = 2 * mean_magnitude / math.sqrt(self.levels)
        return {"step_size": self.blocks.squeeze(step_size)}

    def widen_empty(self, params: Params, limit: float) -> Params:
        """Replaces each zero step size with the one whose range is [-limit, limit]."""
        step_size = params["step_size"]
        return {"step_size": jnp.where(step_size == 0, limit / self.levels, step_size)}

    def _range(self, params, blocked):
        """Returns the scale, broadcastable to `blocked`, and the lowest and the highest code.

        The scale's gradient sums over all elements of its block. LSQ shrinks that gradient, so that
        one learning rate suits both the scale and the weights.
        """
        lowest_code, highest_code = -self.levels - 1, self.levels
        scale = self.blocks.unsqueeze(params["step_size"], blocked.ndim)
        elements_per_block = blocked.size / max(scale.size, 1)
        gradient_factor = 1 / math.sqrt(elements_per_block * highest_code)
        scale = scale_gradient(scale, gradient_factor)  # The value stays the same.
        return positive(scale), lowest_code, highest_code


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


def lsq(bits: int = 4, blocks: Granularity = TENSOR) -> LearnedStepSize:
    """Learned step size quantization (LSQ): the scale is trained; 4-bit codes run from -8 to 7.

    Example:
        >>> from gossamer.core.quantization import lsq
        >>> list(lsq(4).init(jnp.array([-1.0, 0.5])))  # its trainable parameters
        ['step_size']
    """
    return LearnedStepSize(bits, blocks)
