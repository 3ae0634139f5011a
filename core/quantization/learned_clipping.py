"""Parameterized clipping activation (PACT): quantizers whose clipping threshold is learned.

With a threshold a, and L = 2^(bits - 1) - 1 levels on each side of zero:

    x_hat = s round(clip(x, -a, a) / s),        s = a / L

    dx_hat/dx = 1 where |x| <= a, and 0 elsewhere
    dx_hat/da = sign(x) where |x| >= a, and 0 elsewhere

So only saturated values move the threshold. PACT+ lets the other values move it too, by their
rounding errors: dx_hat/da = (x_hat - x) / a where |x| < a. The asymmetric forms learn a lower and
an upper threshold. The classes here compute the scale s, and `quantizer.round_clip` the gradients.

`blocked` is an array reshaped by `Quantizer._split`, so that `_axes` are the axes within a block.
Parameters have one element per block: `blocks.squeeze` drops those axes, and `blocks.unsqueeze`
restores them with size 1.

References:
    J. Choi et al., "PACT: Parameterized Clipping Activation for Quantized Neural Networks", 2018,
        arXiv:1805.06085.
    A. Fasoli et al., "4-bit Quantization of LSTM-based Speech Recognition Models", 2021,
        arXiv:2108.12074, section 3.1.
"""

from dataclasses import dataclass
from typing import Literal

import jax
import jax.numpy as jnp

from . import calibration
from .granularity import TENSOR, Granularity
from .quantizer import Params, RangeFromData, positive, round_through


def pact(bits: int = 4, blocks: Granularity = TENSOR, *, clip: float | None = None) -> "Clipped":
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
) -> "Clipped | AsymmetricClipped":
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


@dataclass(frozen=True)
class Clipped(RangeFromData):
    """PACT and PACT+ with one threshold; without a gradient, a threshold calibrated once."""

    clip: float | None = None
    """The initial clip; None calibrates it from data by `method`."""
    method: Literal["max", "percentile", "mse"] = "percentile"
    """How `init` takes the clip from data, see `calibration`."""
    gradient: Literal["outside", "residual", "none"] = "residual"
    """The clip's gradient: from saturated values (PACT), rounding errors too (PACT+), or none."""

    kind = "clipped"

    def __post_init__(self):
        """Raises for an invalid `bits`, `clip`, `method` or `gradient`."""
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
        """Returns each block's initial threshold: `clip` if given, else calibrated on `x`."""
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
        """Replaces each zero threshold, which an all-zero block gives, with `limit`."""
        return {"clip": jnp.where(params["clip"] == 0, limit, params["clip"])}

    def _residual(self):
        return self.gradient == "residual"

    def threshold(self, params, x, axes):
        """Returns the stored threshold, broadcastable to `x`; see `Quantizer.threshold`."""
        clip = self.blocks.unsqueeze(params["clip"], x.ndim)
        return clip if self.gradient != "none" else jax.lax.stop_gradient(clip)


@dataclass(frozen=True)
class AsymmetricClipped(RangeFromData):
    """PACT and PACT+ with two thresholds, low <= 0 <= high, and zero among the levels.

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
        """Returns each block's initial thresholds: the percentiles at both ends of `x`."""
        blocked = self._split(x)
        low, high = calibration.percentile_range(blocked, self._axes(blocked))
        return {"clip_low": self.blocks.squeeze(low), "clip_high": self.blocks.squeeze(high)}

    def widen_empty(self, params: Params, limit: float) -> Params:
        """Replaces empty ranges with [-limit, limit]. One end at zero is valid, as after a ReLU."""
        low, high = params["clip_low"], params["clip_high"]
        is_empty = low == high
        return {
            "clip_low": jnp.where(is_empty, -limit, low),
            "clip_high": jnp.where(is_empty, limit, high),
        }

    def _residual(self):
        return self.residual

    def _range(self, params, blocked):
        """Returns each block's scale, and its lowest and highest quantized value.

        The learned thresholds are first widened to include zero. `blocked`, the array to quantize,
        supplies only the rank. `positive` floors the scale above zero, and `round_through` rounds
        with a derivative of 1, so that gradients reach both thresholds.
        """
        num_intervals = 2**self.bits - 1
        low = jnp.minimum(self.blocks.unsqueeze(params["clip_low"], blocked.ndim), 0)
        high = jnp.maximum(self.blocks.unsqueeze(params["clip_high"], blocked.ndim), 0)
        # XLA rewrites a / b to a * (1 / b) only sometimes; writing it out makes ties round alike.
        scale = positive((high - low) * (1 / num_intervals))
        lowest_code = round_through(low * (1 / scale))
        return scale, lowest_code, lowest_code + num_intervals
