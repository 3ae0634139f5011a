"""Codes of 2 to 4 bits with a step for each group, whose products remain int8 products."""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from . import calibration
from .native.packed_codes import GROUP
from .quantizer import Params, Quantizer, positive
from .tensor import Quantized

_MAX_STEP = 15  # so that a code times its step fits a byte


@dataclass(frozen=True)
class Stepped(Quantizer):
    """Each group of 32 inputs of a channel has its own step, -15 to 15 times the channel's scale.

    The group's largest magnitude gets the lowest code. `codes` returns code times step, which fits
    int8, so products remain integer products.
    """

    kind = "stepped"

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return _MAX_STEP * (self.levels + 1)

    def __post_init__(self) -> None:
        if not 2 <= self.bits <= 4:
            raise ValueError(f"`bits` must be 2 to 4 for codes with steps, got {self.bits}.")

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """See `Quantizer.codes`."""
        rows = self._split(x).mT  # activations come transposed
        scale = self._range(params, rows.mT)[0]
        # [..., channels, in / GROUP, GROUP], in units of the channel's scale.
        groups = (rows * (1 / scale.mT)).reshape(*rows.shape[:-1], -1, GROUP)
        codes, steps = self._round_groups(jax.lax.stop_gradient(groups), axis=-1)
        # The straight-through estimator: the value is rounded, the gradient is not.
        rounded = codes * steps + (groups - jax.lax.stop_gradient(groups))
        return Quantized(rounded.reshape(rows.shape).mT, scale, self.bits, self.max_abs_code)

    def split_weight(self, weight: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Returns codes [..., in, out], steps [..., in / 32, out] and scales [..., 1, out]."""
        scale = self._range({}, weight)[0]
        # [..., in / GROUP, GROUP, out], in units of the output's scale.
        groups = (weight * (1 / scale)).reshape(*weight.shape[:-2], -1, GROUP, weight.shape[-1])
        codes, steps = self._round_groups(groups, axis=-2)
        return codes.reshape(weight.shape), steps[..., 0, :], scale

    def _round_groups(self, groups: jax.Array, axis: int) -> tuple[jax.Array, jax.Array]:
        """Returns the codes of groups along an axis, and their steps; rows.h does the same."""
        low, high = -self.levels - 1, self.levels
        lowest, highest = groups.min(axis, keepdims=True), groups.max(axis, keepdims=True)
        steps = jnp.clip(jnp.round(jnp.maximum(highest, -lowest) * (1 / -low)), 1, _MAX_STEP)
        # The lowest code has no positive counterpart. A negative step gives it to a positive
        # extreme.
        steps = jnp.where(highest > -lowest, -steps, steps)
        return jnp.clip(jnp.round(groups * (1 / steps)), low, high), steps

    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        del params
        clip = calibration.max_clip(jax.lax.stop_gradient(blocked).mT, (-1,)).mT
        return positive(clip * (1 / self.max_abs_code)), -self.levels - 1, self.levels
