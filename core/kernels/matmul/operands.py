"""What the kernels of GPUs and TPUs multiply."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from .smoothing import Smoothing

Rounding = Callable[[jax.Array, Smoothing | None, int], tuple[jax.Array, jax.Array]]
"""``(x, smoothing, rotation) -> (codes, scale [..., rows, 1])``: the rounding of rows in XLA."""


class Operands(NamedTuple):
    """The arrays of some products of one shape, each with rows and a matrix of its own."""

    x: jax.Array
    """``[matrices, rows, in]`` float32; the inputs are whole groups of 32."""
    lines: jax.Array
    """``[matrices, blocks, in / 4, 64]`` uint8, see `PackedCodes`."""
    steps: jax.Array | None
    """``[matrices, blocks, in / 32, 32]`` int8."""
    scale: jax.Array
    """``[matrices, 1, out]`` float32."""
    smoothing: Smoothing | None
    """``[matrices, in]`` float32, the factors of the inputs; and any switch of their rotation."""
    picks: jax.Array | None = None
    """``[matrices]`` int32. If given, `lines` and `steps` are a stack of any size, indexed so."""
    unpacked: jax.Array | None = None
    """``[matrices, in, out]`` int8, if the codes are unpacked already; no kernel gets them."""

    def picked(self) -> "Operands":
        """Returns the same products without `picks`: their matrices are copied out of the stack."""
        if self.picks is None:
            return self
        lines, steps = jax.tree.map(lambda stack: stack[self.picks], (self.lines, self.steps))
        return self._replace(lines=lines, steps=steps, picks=None)


class Source(NamedTuple):
    """Where a matrix lies in a stack, as the layer of a scan does; a kernel reads it in place."""

    lines: jax.Array
    """``[..., blocks, in / 4, 64]``, of the whole stack."""
    steps: jax.Array | None
    """``[..., blocks, in / 32, 32]``."""
    pick: Any
    """A flat index into the leading axes."""


class Format(NamedTuple):
    """What a product must know when it is compiled, beside the shapes of its `Operands`."""

    bits: int
    """Of a code of the matrix: 4 or 8."""
    rotation: int
    """The block size of the Hadamard transform of the smoothed inputs; 1 for none."""
    rounding: Rounding
    """Smooths, rotates and rounds rows to 8 bits."""


Product = Callable[[Operands, Format], jax.Array]
"""Computes the products ``[matrices, rows, out]``."""
