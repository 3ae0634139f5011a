"""The LSTM's scans in XLA. Time is the first axis, and the caller gives the matmul as a function.

The backward scan carries only ``dh, dc`` and returns ``dz``. What is not recurrent is left to the
caller, who does it once for all frames.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from .cell import Gates, LSTMState, advance_cell, backpropagate_cell, linearize_cell

Function = Callable[[jax.Array], jax.Array]


def forward(
    multiply: Function,
    state: LSTMState,
    projected: jax.Array,
    record: Callable[[jax.Array, LSTMState, Gates], Any],
) -> tuple[LSTMState, Any]:
    """The plain scan; returns the last state, and the records of all frames.

    Args:
        multiply: ``h -> Q(h) W_h``.
        state: before the first frame.
        projected: ``[time, ..., 4 size]``.
        record: ``(previous hidden state, new state, gates) -> arrays``, what is kept of a frame.
    """

    def step(state: LSTMState, projected_frame: jax.Array) -> tuple[LSTMState, Any]:
        previous_hidden, cell = state
        z = projected_frame.astype(cell.dtype) + multiply(previous_hidden)
        hidden, cell, _, gates = advance_cell(z, cell)
        return (hidden, cell), record(previous_hidden, (hidden, cell), gates)

    return jax.lax.scan(step, state, projected)


def forward_with_derivatives(
    multiply: Function,
    quantize: Function | None,
    state: LSTMState,
    operand: jax.Array,
    projected: jax.Array,
    scan: Callable[..., Any] = jax.lax.scan,
) -> tuple[LSTMState, tuple[jax.Array, Sequence[jax.Array]]]:
    """The scan of training, after which `backward` needs no gates.

    The matmul's operand is carried too, so that its quantizer or cast joins the cell's kernel.

    Args:
        multiply: ``operand -> Q(h) W_h``.
        quantize: gives the integers of a hidden state, which are the operand; without it, the
            state itself is.
        state: before the first frame.
        operand: of the first frame's matmul; all others get its dtype.
        projected: ``[time, ..., 4 size]``; the derivatives get its dtype.
        scan: `jax.lax.scan` or `unrolled.scan_forward`.

    Returns:
        The last state, and each frame's hidden state and derivatives of `linearize_cell`. Hidden
        states that are not quantized have the dtype of the operand.
    """

    def step(carry: Any, projected_frame: jax.Array) -> tuple[Any, Any]:
        _, previous_cell, operand = carry
        z = projected_frame.astype(previous_cell.dtype) + multiply(operand)
        hidden, cell, tanh_cell, gates = advance_cell(z, previous_cell)
        values = hidden if quantize is None else quantize(hidden)
        operand = values.astype(operand.dtype)
        derivatives = linearize_cell(gates, tanh_cell, previous_cell)
        derivatives = [derivative.astype(projected.dtype) for derivative in derivatives]
        return (hidden, cell, operand), (operand if quantize is None else hidden, derivatives)

    (hidden, cell, _), frames = scan(step, (*state, operand), projected)
    return (hidden, cell), frames


def backward(
    matmul: Callable[[jax.Array, jax.Array], jax.Array],
    weights: jax.Array,
    dlast: LSTMState,
    frames: tuple[jax.Array, Any, jax.Array | None],
    *,
    linearize: Callable[[Any], Sequence[jax.Array]] = tuple,
    batch_axis: int = -2,
) -> tuple[LSTMState, tuple[jax.Array, jax.Array]]:
    """The backward scan.

    Args:
        matmul: ``(dz, weights) -> dz W_h^T``.
        weights: W_h, in the layout that `matmul` takes.
        dlast: the gradients (dh, dc) of the final state.
        frames: for each frame, the gradient of its output, what the forward pass has saved of it,
            and the quantizer's slope or None.
        linearize: computes the derivatives of `linearize_cell` from what was saved of a frame; by
            default they were saved themselves.
        batch_axis: of a frame.

    Returns:
        The gradients (dh, dc) of the initial state, and each frame's dz and dQ(h). dz is ``[time,
        batch, ..., 4 size]``, since the weight's gradient sums over its first two axes.
    """

    def step(carry: LSTMState, frame: Any) -> tuple[LSTMState, tuple[jax.Array, jax.Array]]:
        (dh, dc), (dh_out, saved, slope) = carry, frame
        derivatives = linearize(saved)
        by_gate, dc = backpropagate_cell(dh + dh_out, dc, derivatives)
        dz = jnp.concatenate(by_gate, axis=-1).astype(derivatives[0].dtype)
        dquantized = matmul(dz, weights).astype(dh.dtype)
        dh = dquantized if slope is None else dquantized * slope
        return (dh, dc), (jnp.moveaxis(dz, batch_axis, 0), dquantized)

    return jax.lax.scan(step, dlast, frames, reverse=True)


def reverse_second(frames: jax.Array, lengths: jax.Array) -> jax.Array:
    """Reverses the valid frames of the second direction, if there is one; its own inverse.

    Args:
        frames: ``[batch, time, directions, size]``.
        lengths: ``[batch]``, valid frames of each row. The padding after them stays where it is.
    """
    if frames.shape[2] == 1:
        return frames
    _, times, directions = jnp.indices((1, *frames.shape[1:3]), sparse=True)
    lengths = lengths[:, None, None]
    sources = jnp.where((directions == 1) & (times < lengths), lengths - 1 - times, times)
    return jnp.take_along_axis(frames, sources[..., None], axis=1, mode="promise_in_bounds")
