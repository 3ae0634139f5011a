"""The base class of the 4-bit weight formats that other runtimes read.

In such a format, a weight is an integer code times the scale of its group of inputs. A format
defines which codes and scales exist, and which scales are worth trying for a group. Calibration and
fine-tuning need to know nothing else about it.
"""

import abc
from dataclasses import dataclass
from typing import Any, ClassVar

import jax

from ..quantizer import Quantizer


@dataclass(frozen=True)
class RuntimeFormat(Quantizer, abc.ABC):
    """Quantizes weights in groups of inputs, with straight-through gradients."""

    chooses_weights = True
    value_dtype: ClassVar[Any]
    """The dtype in which the runtime's values are exported."""
    scale_dtype: ClassVar[Any]
    """The dtype in which the runtime stores its scales."""

    @property
    def group_size(self) -> int:
        """The number of inputs that share a scale."""
        return self.blocks.size

    @property
    def code_bits(self) -> int:
        """The width of a code in gossamer's memory; doubled 4-bit floats need a byte."""
        return 4 if self.max_abs_code <= 8 else 8

    @abc.abstractmethod
    def nearest_codes(self, quotients: jax.Array) -> jax.Array:
        """Returns the format's codes nearest to weights that were divided by their scales."""

    @abc.abstractmethod
    def nearest_scales(self, scales: jax.Array) -> jax.Array:
        """Returns the nearest nonzero scales that the format can store, in float32."""

    @abc.abstractmethod
    def candidate_scales(self, group: jax.Array) -> jax.Array:
        """Returns the scales ``[candidates, out]`` to try for weights ``[group_size, out]``."""

    def _passes(self) -> bool:
        return True
