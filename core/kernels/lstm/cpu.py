"""The calls of the LSTM's native kernels; see cpp/lstm.cpp.

XLA launches a matmul and several loops per frame, and copies frames into time-major order. Here
one call processes all frames in place, with a thread for each direction and part of the batch.
Results match those of the scans up to the last digits of the gates.

All numbers are float32. Arrays of frames are ``[batch, time, directions, ...]``, and states
``[directions, batch, size]``. The second direction runs from a row's last valid frame to its first,
and then through its padding; `lengths` ``[batch]`` counts the valid frames, in int32.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..cpp import calls
from .cell import LSTMState


class Weights(NamedTuple):
    """The recurrent matmul ``clip(round(h * inverse_scale), low, high) @ matrices * scales``.

    Without a quantizer it is ``h @ matrices``, and the other two arrays are empty.
    """

    matrices: jax.Array  # [directions, size, 4 size], floats or integers
    scales: jax.Array  # [directions, 1, 4 size]
    rounding: jax.Array  # [directions, 1, 3]: inverse_scale, low and high

    @classmethod
    def of_floats(cls, matrices: jax.Array) -> "Weights":
        """The matmul of hidden states that are not quantized."""
        empty = jnp.zeros(0, jnp.float32)
        return cls(matrices, empty, empty)


class Frames(NamedTuple):
    """What the forward pass computes at each frame."""

    hidden: jax.Array
    previous_hidden: jax.Array  # before quantization
    cells: jax.Array
    gates: jax.Array  # four times as wide


def supports(*arrays: Any) -> bool:
    """Whether the kernels are available, and take the dtypes of these arrays."""
    return all(array.dtype == jnp.float32 for array in arrays) and calls.register()


def forward(
    weights: Weights, lengths: jax.Array, projected: jax.Array, state: LSTMState
) -> tuple[Frames, LSTMState]:
    """Runs the recurrence; returns all frames, and the state after the last one."""
    hidden, cell = state
    frames = (*projected.shape[:3], hidden.shape[-1])
    shapes = frames, frames, frames, projected.shape, hidden.shape, cell.shape
    *frames, hidden, cell = _call(calls.LSTM_FORWARD, shapes, lengths, projected, *weights, *state)
    return Frames(*frames), (hidden, cell)


def backward(
    matrices: jax.Array,
    lengths: jax.Array,
    first_cell: jax.Array,
    saved: tuple[jax.Array, jax.Array, jax.Array | None],
    gradients: tuple[jax.Array, LSTMState],
) -> tuple[jax.Array, jax.Array, LSTMState]:
    """Backpropagates through time.

    Args:
        matrices: ``[directions, size, 4 size]``, dequantized.
        lengths: ``[batch]``, valid frames of each row.
        first_cell: the cell before the first frame.
        saved: the cells and the gates of all frames, and the slope of the quantizer of the states
            that entered them, or None.
        gradients: of the hidden states of all frames, and of the last state.

    Returns:
        The gradients of the gates' inputs, of the quantized hidden states, and of the first state.
    """
    (cells, gates, slope), (dhidden, dlast) = saved, gradients
    slope = jnp.zeros([0]) if slope is None else slope  # an empty one means no quantizer
    shapes = gates.shape, cells.shape, first_cell.shape, first_cell.shape
    operands = lengths, matrices, first_cell, cells, gates, slope, dhidden, *dlast
    dz, dquantized, dh, dc = _call(calls.LSTM_BACKWARD, shapes, *operands)
    return dz, dquantized, (dh, dc)


def _call(target: str, shapes: Sequence[tuple[int, ...]], *operands: jax.Array) -> Any:
    results = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
    return jax.ffi.ffi_call(target, results, vmap_method="broadcast_all")(*operands)
