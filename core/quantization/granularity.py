"""Quantization granularity: the parts of a tensor that share one scale.

    tensor      all of it: one scale []
    matrix      each matrix of [..., in, out]: [..., 1, 1]
    gate        each of `size` equal parts of the outputs, such as an LSTM's gates: [..., 1, out]
    channel     each output: [..., 1, out]
    group       each run of `size` inputs of each output: [..., in / size, out]
    filter      each output of a kernel [height, width, in, out]: [1, 1, 1, out]

A "block" is one such part. Scales are constant along the inputs of a block because a matmul sums
over them: it can then be computed in integers and scaled once. A "split" tensor is the result of
`Granularity.split`.
"""

from dataclasses import dataclass
from typing import Literal, get_args

import jax
import jax.numpy as jnp

Kind = Literal["tensor", "matrix", "gate", "channel", "group", "filter"]


@dataclass(frozen=True)
class Granularity:
    """Which parts of a tensor, its blocks, share one scale."""

    kind: Kind = "tensor"
    """What shares a scale: the tensor, or each matrix, gate, output, group of inputs or filter."""
    size: int = 0
    """Number of gates, or inputs of a group; 0 for the other kinds."""

    def __post_init__(self):
        """Raises for an unknown `kind`, or a `size` that does not suit it."""
        if self.kind not in get_args(Kind):
            raise ValueError(f"`kind` must be one of {get_args(Kind)}, got {self.kind!r}.")
        if self.size < 0 or (self.size > 0) != (self.kind in ("gate", "group")):
            raise ValueError(
                "`size` must be positive if `kind` is 'gate' or 'group', and 0 otherwise, got "
                f"{self.size} for {self.kind!r}. In a `Granularity`, `size` is the number of LSTM "
                "gates, or the number of input features that share a quantization scale."
            )

    def split(self, x: jax.Array) -> jax.Array:
        """Reshapes a tensor [..., in, out] so that reducing over `axes` gives one value per block.

        A weight [64, 40] becomes [2, 32, 40] for groups of 32, and [64, 4, 10] for 4 gates. The
        other kinds need no reshape.
        """
        if self.kind == "tensor":
            return x
        if x.ndim < 2:
            raise ValueError(
                f"`blocks` of kind {self.kind!r} need a tensor with at least two axes, [..., in, "
                f"out], got shape {x.shape}. Use `blocks=TENSOR`, or leave this tensor in float."
            )
        *leading, inputs, outputs = x.shape
        if self.kind == "gate":
            self._check_divides("outputs", outputs)
            return x.reshape(*leading, inputs, self.size, outputs // self.size)
        if self.kind == "group":
            self._check_divides("inputs", inputs)
            return x.reshape(*leading, inputs // self.size, self.size, outputs)
        return x

    def axes(self, ndim: int) -> tuple[int, ...]:
        """The axes of a split tensor along which a block extends."""
        return {
            "tensor": tuple(range(ndim)),
            "matrix": (-2, -1),
            "gate": (-3, -1),
            "channel": (-2,),
            "group": (-2,),
            "filter": tuple(range(ndim - 1)),
        }[self.kind]

    def squeeze(self, values: jax.Array) -> jax.Array:
        """Drops the size-one axes along which blocks extend, leaving one value per block."""
        return jnp.squeeze(values, self.axes(values.ndim))

    def unsqueeze(self, values: jax.Array, ndim: int) -> jax.Array:
        """Undoes `squeeze`, for a split tensor of `ndim` axes."""
        return values if self.kind == "tensor" else jnp.expand_dims(values, self.axes(ndim))

    def expand(self, scale: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """Converts a split tensor's scales to the form [] or [..., 1 or groups, 1 or out].

        `scale` has size 1 along `axes`, and `shape` is the tensor's before `split`. For a weight
        [64, 40], the scales [2, 1, 40] of groups of 32 become [2, 40], and the scales [1, 4, 1] of
        4 gates become [1, 40].
        """
        if scale.size == 1 and self.kind == "tensor":
            return scale.reshape(())
        if scale.ndim == 0:  # a constant clipping threshold is the same for all blocks
            return scale
        if self.kind == "gate":
            # Repeat each gate's scale for all outputs of that gate.
            *leading, inputs, gates, _ = scale.shape
            per_output = jnp.broadcast_to(scale, (*leading, inputs, gates, shape[-1] // gates))
            return per_output.reshape(*leading, inputs, shape[-1])
        if self.kind == "group":
            return jnp.squeeze(scale, -2)
        return scale

    def _check_divides(self, what: str, number: int) -> None:
        """Raises unless `size` divides `number`, the count of inputs or outputs (`what`)."""
        if number % self.size:
            raise ValueError(
                f"`blocks` of kind {self.kind!r} and size {self.size} must divide the {number} "
                f"{what} of the tensor evenly. Choose a size that divides {number}, or leave this "
                "tensor in float."
            )


TENSOR = Granularity()  # One scale for the whole tensor.
MATRIX = Granularity("matrix")  # One scale for each matrix of a stack [..., in, out].
CHANNEL = Granularity("channel")  # One scale for each output of a weight [..., in, out].
FILTER = Granularity("filter")  # One scale for each output of a kernel [height, width, in, out].


def gates(number: int = 4) -> Granularity:
    """One scale for each gate of a recurrent cell's stacked weights.

    Example:
        >>> from gossamer.core.quantization import gates, sawb_plus
        >>> quantizer = sawb_plus(4, gates(4))  # for the kernel [in, 4 * hidden] of an LSTM
    """
    return Granularity("gate", number)


def groups(size: int) -> Granularity:
    """One scale for each run of `size` inputs of each output.

    Example:
        >>> from gossamer.core.quantization import groups, max_abs
        >>> max_abs(4, groups(32)).codes({}, jnp.ones((64, 10))).scale.shape
        (2, 10)
    """
    return Granularity("group", size)
