"""Low-bit activations with per-group scales, whose products remain int8 products."""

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

    The group's largest magnitude gets the lowest code, which has no positive counterpart. `codes`
    returns code times step, which fits int8, so products remain integer products.
    """

    kind = "stepped"

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return _MAX_STEP * (self.levels + 1)

    def codes(self, params: Params, x: jax.Array) -> Quantized:
        """See `Quantizer.codes`."""
        rows = self._split(x).mT  # activations come transposed
        scale, low, high = self._range(params, rows.mT)
        groups = (rows * (1 / scale.mT)).reshape(*rows.shape[:-1], -1, GROUP)
        lowest, highest = groups.min(-1, keepdims=True), groups.max(-1, keepdims=True)
        steps = jnp.clip(jnp.round(jnp.maximum(highest, -lowest) * (1 / -low)), 1, _MAX_STEP)
        steps = jnp.where(highest > -lowest, -steps, steps)
        rounded = jnp.clip(jnp.round(groups * (1 / steps)), low, high) * steps
        # The straight-through estimator: the value is rounded, the gradient is not.
        rounded = jax.lax.stop_gradient(rounded) + (groups - jax.lax.stop_gradient(groups))
        return Quantized(rounded.reshape(rows.shape).mT, scale, self.bits, self.max_abs_code)

    def _range(self, params: Params, blocked: jax.Array) -> tuple[jax.Array, Any, Any]:
        del params
        clip = calibration.max_clip(jax.lax.stop_gradient(blocked).mT, (-1,)).mT
        return positive(clip * (1 / self.max_abs_code)), -self.levels - 1, self.levels
