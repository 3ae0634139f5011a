"""Group-wise quantization to 2 to 4 bits, whose matmuls remain int8 matmuls.

A value is approximated by code * step * scale. The code is the low-bit integer, the step is an
integer shared by a group of 32 inputs, and the float scale is shared by a channel. `levels` is
2^(bits - 1) - 1, and codes run from -levels - 1 to levels. `positive` floors a scale above zero.
Divisions are written ``x * (1 / y)``, since XLA makes that rewrite only sometimes, and ties would
then round differently.
"""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...kernels.matmul.layout import GROUP
from .. import calibration
from ..quantizer import Params, Quantizer, positive, with_gradients_of
from ..quantizers import max_abs
from ..tensor import Quantized

_MAX_STEP = 15  # so that a code times its step fits a byte


@dataclass(frozen=True)
class Stepped(Quantizer):
    """Each group of 32 inputs of a channel has its own step, -15 to 15 times the channel's scale.

    The group's largest magnitude gets the lowest code. `codes` returns code times step, which fits
    int8, so products remain integer products.
    """

    kind = "stepped"
    chooses_weights = True

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return _MAX_STEP * (self.levels + 1)

    def __post_init__(self) -> None:
        if not 2 <= self.bits <= 4:
            raise ValueError(
                "`bits` must be 2 to 4 for a quantizer with a step size per group, got "
                f"{self.bits}."
            )

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """Quantizes `x` [..., in, channels] to code * step, with straight-through gradients."""
        by_channel = self._split(x).mT  # activations come transposed
        # [..., channels, in / GROUP, GROUP]
        groups = by_channel.reshape(*by_channel.shape[:-1], -1, GROUP)
        codes, steps, scale = self._round_groups(jax.lax.stop_gradient(groups), axis=-1)
        # Straight-through estimator: the gradients are those of the unrounded values, in units of
        # the scale.
        quantized = with_gradients_of(codes * steps, groups * (1 / scale)).reshape(by_channel.shape)
        return Quantized(quantized.mT, scale[..., 0].mT, self.bits, self.max_abs_code)

    def split_weight(self, weight: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Returns codes [..., in, out], steps [..., in / 32, out] and scales [..., 1, out]."""
        groups = weight.reshape(*weight.shape[:-2], -1, GROUP, weight.shape[-1])
        codes, steps, scale = self._round_groups(groups, axis=-2)
        return codes.reshape(weight.shape), steps[..., 0, :], scale[..., 0, :]

    def _round_groups(self, groups: jax.Array, axis: int) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Finds codes, per-group steps and per-channel scales with groups ~ code * step * scale.

        The 32 values of a group lie along `axis`, and the groups of a channel along the axis before
        it. At 4 bits, a channel's largest magnitude is 15 * 8 = 120 scales. A group that spans -10
        to 40 scales gets the step -5, so that 40 has the code -8, and -10 the code 2. The native
        kernels compute the same in rows.h.
        """
        min_code, max_code = -self.levels - 1, self.levels
        group_min, group_max = _find_extremes(groups, axis)
        # Taken from the groups' extremes, the scale needs no pass of its own over the array.
        channel_max_abs = jnp.maximum(group_max, -group_min).max(axis - 1, keepdims=True)
        scale = positive(channel_max_abs * (1 / self.max_abs_code))
        # From here on, all values are in units of the scale.
        groups, group_min, group_max = (x * (1 / scale) for x in (groups, group_min, group_max))

        group_max_abs = jnp.maximum(group_max, -group_min)
        steps = jnp.clip(jnp.round(group_max_abs * (1 / -min_code)), 1, _MAX_STEP)
        # Codes reach further below zero than above. If the largest magnitude is that of a positive
        # value, a negative step maps it to the lowest code.
        steps = jnp.where(group_max > -group_min, -steps, steps)
        codes = jnp.clip(jnp.round(groups * (1 / steps)), min_code, max_code)
        return codes, steps, scale

    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        """Returns each channel's scale, and the lowest and highest code; see `Quantizer._range`."""
        del params
        clip = calibration.max_clip(jax.lax.stop_gradient(blocked).mT, (-1,)).mT
        return positive(clip * (1 / self.max_abs_code)), -self.levels - 1, self.levels

    def _passes(self) -> bool:
        """Clipped values keep their gradients too."""
        return True


def _find_extremes(x: jax.Array, axis: int) -> tuple[jax.Array, jax.Array]:
    """Returns the minimum and the maximum along an axis, which is kept."""

    def in_two_passes() -> tuple[jax.Array, jax.Array]:  # faster on a CPU
        return x.min(axis), x.max(axis)

    def in_one_pass() -> tuple[jax.Array, jax.Array]:
        """Computes both extremes in one reduction, which reads `x` only once."""

        def merge_extremes(a: Any, b: Any) -> tuple[jax.Array, jax.Array]:
            return jnp.minimum(a[0], b[0]), jnp.maximum(a[1], b[1])

        start = np.array(np.inf, x.dtype), np.array(-np.inf, x.dtype)
        return jax.lax.reduce((x, x), start, merge_extremes, [axis % x.ndim])

    lowest, highest = jax.lax.platform_dependent(cpu=in_two_passes, default=in_one_pass)
    return jnp.expand_dims(lowest, axis), jnp.expand_dims(highest, axis)


@dataclass(frozen=True)
class SingleStep(Stepped):
    """Weights of 8 bits, whose codes fill their bytes; all groups have the step 1."""

    kind = "single_step"
    largest: int = 127  # magnitude of a code

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return self.largest

    def __post_init__(self) -> None:
        if self.bits != 8:
            raise ValueError(
                f"`bits` must be 8 for a quantizer without per-group step sizes, got {self.bits}."
            )

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """Quantizes `x` symmetrically, so that the largest magnitude of a block is `largest`."""
        # Round at the bit width whose highest value is `largest`, such as 7 bits for 63.
        nearest = max_abs(self.largest.bit_length() + 1, self.blocks).codes(params, x)
        return Quantized(nearest.codes, nearest.scale, self.bits, self.largest)

    def split_weight(self, weight: jax.Array) -> tuple[jax.Array, Any, jax.Array]:
        """See `Stepped.split_weight`; the steps are None."""
        nearest = self.codes({}, weight)
        return nearest.codes, None, nearest.scale
