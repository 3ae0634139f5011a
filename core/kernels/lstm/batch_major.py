"""Both passes of the LSTM with the arrays of `cpu`: by its kernels where they can run, or by scans.

`choose` needs the batch first, so its branches take and give states as ``[batch, directions,
size]``. XLA cancels the swaps of these axes.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.tree_util import Partial

from ..choice import choose
from . import cpu, xla
from .cell import Gates, LSTMState, linearize_cell
from .cpu import Frames, Weights

_Saved = tuple[jax.Array, jax.Array, jax.Array | None]  # cells, gates, and the slope or None


def forward(
    weights: Weights, lengths: jax.Array, projected: jax.Array, state: LSTMState
) -> tuple[Frames, LSTMState]:
    """Computes `cpu.forward`."""
    in_kernel, in_xla = Partial(_forward_in_kernel, weights), Partial(_forward_in_xla, weights)
    arrays = lengths, projected, _swap((*state,))
    frames, last = choose(*arrays, xla=in_xla, cpu=in_kernel, batch_rank=1)
    return frames, _swap(last)


def backward(
    matrices: jax.Array,
    lengths: jax.Array,
    first_cell: jax.Array,
    saved: _Saved,
    gradients: tuple[jax.Array, LSTMState],
) -> tuple[jax.Array, jax.Array, LSTMState]:
    """Computes `cpu.backward`."""
    dhidden, dlast = gradients
    in_kernel, in_xla = Partial(_backward_in_kernel, matrices), Partial(_backward_in_xla, matrices)
    arrays = lengths, _swap(first_cell), saved, dhidden, _swap(dlast)
    dz, dquantized, dfirst = choose(*arrays, xla=in_xla, cpu=in_kernel, batch_rank=1)
    return dz, dquantized, _swap(dfirst)


def _forward_in_kernel(
    weights: Weights, lengths: jax.Array, projected: jax.Array, state: LSTMState
) -> tuple[Frames, LSTMState]:
    frames, last = cpu.forward(weights, lengths, projected, _swap(state))
    return frames, _swap(last)


def _forward_in_xla(
    weights: Weights, lengths: jax.Array, projected: jax.Array, state: LSTMState
) -> tuple[Frames, LSTMState]:
    def multiply(hidden: jax.Array) -> jax.Array:
        if not weights.rounding.size:  # The hidden state is not quantized.
            return jnp.einsum("bdh,dhz->bdz", hidden, weights.matrices)
        inverse_scale, low, high = jnp.split(_swap(weights.rounding), 3, axis=-1)
        codes = jnp.clip(jnp.round(hidden * inverse_scale), low, high)
        return jnp.einsum("bdh,dhz->bdz", codes, weights.matrices) * _swap(weights.scales)

    def record(previous_hidden: jax.Array, state: LSTMState, gates: Gates) -> Frames:
        hidden, cell = state
        return Frames(hidden, previous_hidden, cell, jnp.concatenate(gates, axis=-1))

    last, steps = xla.forward(multiply, state, _to_steps(projected, lengths), record)
    return _to_frames(steps, lengths), last


def _backward_in_kernel(
    matrices: jax.Array,
    lengths: jax.Array,
    first_cell: jax.Array,
    saved: _Saved,
    dhidden: jax.Array,
    dlast: LSTMState,
) -> tuple[jax.Array, jax.Array, LSTMState]:
    first_cell, dlast = _swap((first_cell, dlast))
    dz, dquantized, dfirst = cpu.backward(matrices, lengths, first_cell, saved, (dhidden, dlast))
    return dz, dquantized, _swap(dfirst)


def _backward_in_xla(
    matrices: jax.Array,
    lengths: jax.Array,
    first_cell: jax.Array,
    saved: _Saved,
    dhidden: jax.Array,
    dlast: LSTMState,
) -> tuple[jax.Array, jax.Array, LSTMState]:
    def matmul(dz: jax.Array, matrices: jax.Array) -> jax.Array:
        return jnp.einsum("bdz,dhz->bdh", dz, matrices)  # dz W_h^T, for each direction d

    def linearize(frame: tuple[jax.Array, jax.Array, jax.Array]) -> list[jax.Array]:
        cell, previous_cell, gates = frame
        return linearize_cell(jnp.split(gates, 4, axis=-1), jnp.tanh(cell), previous_cell)

    # Put time first, in the order in which each direction has visited the frames.
    cells, gates, slope, dhidden = _to_steps((*saved, dhidden), lengths)
    previous_cells = jnp.concatenate([first_cell[None], cells])[:-1]
    frames = dhidden, (cells, previous_cells, gates), slope
    dfirst, steps = xla.backward(matmul, matrices, dlast, frames, linearize=linearize, batch_axis=0)
    dz, dquantized = _to_frames(steps, lengths)
    return dz, dquantized, dfirst


def _swap(arrays: Any) -> Any:
    """Swaps the first two axes."""
    return jax.tree.map(lambda x: x.swapaxes(0, 1), arrays)


def _to_steps(frames: Any, lengths: jax.Array) -> Any:
    """Arranges arrays of frames for a scan, as ``[steps, batch, directions, ...]``."""
    return _swap(jax.tree.map(lambda x: xla.reverse_second(x, lengths), frames))


def _to_frames(steps: Any, lengths: jax.Array) -> Any:
    """Undoes `_to_steps`."""
    return jax.tree.map(lambda x: xla.reverse_second(x, lengths), _swap(steps))
