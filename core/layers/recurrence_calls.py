"""The two calls of kernels/cpp/lstm.cpp for training, each with a scan that computes the same.

The scans serve where a kernel cannot, see `kernels.choice`. Arrays of frames are ``[batch, time,
directions, ...]``, and states ``[directions, batch, size]``. The second direction runs from a row's
last valid frame to its first, and then through its padding.

Codes are quantized integer values. `Weights.site` is (1 / scale, lowest code, highest code) of the
hidden state's quantizer, and `slope` its elementwise derivative. `projected` is ``x W_x + b``, z is
the gates' input, and a prefix d marks a gradient. ``native_on_cpu(native, plain, *arrays)`` calls
the first function where the kernel can run, and the second elsewhere.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.tree_util import Partial

from ..jax_tools.lasting_derivatives import lasting_jvp
from ..kernels.choice import native_on_cpu
from ..kernels.cpp import calls
from .recurrence import LSTMState, advance_cell, backpropagate_cell, flip_second, linearize_cell


class Weights(NamedTuple):
    """What multiplies the hidden state; without a quantizer, `scales` and `site` are empty."""

    matrices: jax.Array  # [directions, size, 4 size], floats or codes
    scales: jax.Array  # [directions, 1, 4 size], of the products of codes
    site: jax.Array  # [directions, 1, 3]: 1 / scale, lowest and highest code of the hidden state


class Frames(NamedTuple):
    """What the forward pass computes at each frame, ``[batch, time, directions, ...]``."""

    hidden: jax.Array
    entered: jax.Array  # the previous step's hidden state, before quantization
    cells: jax.Array
    gates: jax.Array  # four times as wide


def forward(
    weights: Weights, lengths: jax.Array, projected: jax.Array, state: LSTMState
) -> tuple[Frames, LSTMState]:
    """Runs the recurrence; returns all frames, and the state after the last one."""
    # Returns `projected` unchanged, but makes a second derivative raise a clear error.
    projected = _refuse_derivative(projected, (weights, state))
    branches = Partial(_forward_in_kernel, weights), Partial(_forward_in_xla, weights)
    frames, last = native_on_cpu(*branches, lengths, projected, _swap((*state,)), batch_rank=1)
    return frames, _swap(last)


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
    dhidden, dlast = gradients
    # Returns `dhidden` unchanged, but makes a second derivative raise a clear error.
    dhidden = _refuse_derivative(dhidden, dlast)
    branches = Partial(_backward_in_kernel, matrices), Partial(_backward_in_xla, matrices)
    arrays = lengths, _swap(first_cell), *saved, dhidden, _swap(dlast)
    dz, dquantized, dfirst = native_on_cpu(*branches, *arrays, batch_rank=1)
    return dz, dquantized, _swap(dfirst)


@lasting_jvp
def _refuse_derivative(x: jax.Array, others: Any) -> jax.Array:
    """Returns `x`, and raises if `x` or `others` is differentiated.

    The kernels run inside a custom VJP, so only a second derivative reaches the JVP rule.
    """
    del others
    return x


@_refuse_derivative.defjvp
def _refuse_derivative_jvp(primals: Any, tangents: Any) -> Any:
    raise NotImplementedError(
        "the LSTM's training kernel has no second derivative. For a gradient penalty or a Hessian, "
        "call the model with `deterministic=True`, which runs the recurrence in XLA."
    )


def _swap(states: Any) -> Any:
    """Swaps the first two axes: `native_on_cpu` needs the batch first. XLA cancels the swaps."""
    return jax.tree.map(lambda x: x.swapaxes(0, 1), states)


def _forward_in_kernel(weights, lengths, projected, state):
    """Calls the native forward kernel; states come and go as ``[batch, directions, size]``."""
    hidden, cell = _swap(state)
    frames = (*projected.shape[:3], hidden.shape[-1])
    # The results: the four fields of `Frames`, then the last hidden and cell state.
    shapes = frames, frames, frames, projected.shape, hidden.shape, cell.shape
    results = _call(calls.LSTM_FORWARD, shapes, lengths, projected, *weights, hidden, cell)
    return Frames(*results[:4]), _swap(tuple(results[4:]))


def _backward_in_kernel(matrices, lengths, first_cell, cells, gates, slope, dhidden, dlast):
    """Backpropagates through time in C++; returns dz, dQ(h) and the initial state's gradient.

    `dhidden` and `dlast` are the gradients of all frames' outputs and of the final state. States
    come and go as ``[batch, directions, size]``, and `_swap` converts them for the kernel, which
    has the directions first. To the kernel, an empty `slope` means no quantizer.
    """
    cell = _swap(first_cell)
    slope = jnp.zeros([0]) if slope is None else slope
    # The results: the gradients of the gates' inputs, of the quantized hidden states, and of the
    # first hidden and cell state.
    shapes = gates.shape, cells.shape, cell.shape, cell.shape
    operands = lengths, matrices, cell, cells, gates, slope, dhidden, *_swap(dlast)
    dz, dquantized, *dfirst = _call(calls.LSTM_BACKWARD, shapes, *operands)
    return dz, dquantized, _swap(tuple(dfirst))


def _call(target: str, shapes: Sequence[tuple[int, ...]], *operands: jax.Array) -> Any:
    results = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
    return jax.ffi.ffi_call(target, results, vmap_method="broadcast_all")(*operands)


def _forward_in_xla(weights, lengths, projected, state):
    """Computes the same as `_forward_in_kernel`, with a scan."""

    def multiply(hidden):  # [batch, directions, size]
        """Returns the recurrent term Q(h) W_h of the gates' inputs."""
        if not weights.site.size:  # The hidden state is not quantized.
            return jnp.einsum("bdh,dhz->bdz", hidden, weights.matrices)
        inverse_scale, low, high = jnp.split(_swap(weights.site), 3, axis=-1)
        codes = jnp.clip(jnp.round(hidden * inverse_scale), low, high)
        return jnp.einsum("bdh,dhz->bdz", codes, weights.matrices) * _swap(weights.scales)

    def step(state, projected):
        """Advances the LSTM by one frame; returns the new state and the frame's `Frames`."""
        previous_hidden, cell = state
        hidden, cell, _, gates = advance_cell(projected + multiply(previous_hidden), cell)
        return (hidden, cell), Frames(
            hidden, previous_hidden, cell, jnp.concatenate(gates, axis=-1)
        )

    last, steps = jax.lax.scan(step, state, _to_steps(projected, lengths))
    return _to_frames(steps, lengths), last


def _backward_in_xla(matrices, lengths, first_cell, cells, gates, slope, dhidden, dlast):
    """Backpropagates through time by a scan; returns dz, dQ(h) and the initial state's gradient.

    `dhidden` and `dlast` are the gradients of all frames' outputs and of the final state.
    """

    def step(carry, frame):
        """Backpropagates (dh, dc) through one frame; also returns its dz and dQ(h)."""
        dh, dc = carry
        cell, previous_cell, gates, slope, dh_out = frame
        derivatives = linearize_cell(jnp.split(gates, 4, axis=-1), jnp.tanh(cell), previous_cell)
        by_gate, dc = backpropagate_cell(dh + dh_out, dc, derivatives)
        dz = jnp.concatenate(by_gate, axis=-1)
        dquantized = jnp.einsum("bdz,dhz->bdh", dz, matrices)  # dz W_h^T, for each direction d
        dh = dquantized if slope is None else dquantized * slope
        return (dh, dc), (dz, dquantized)

    # Put time first, in the order in which each direction has visited the frames.
    cells, gates, slope, dhidden = _to_steps((cells, gates, slope, dhidden), lengths)
    previous_cells = jnp.concatenate([first_cell[None], cells])[:-1]
    inputs = cells, previous_cells, gates, slope, dhidden
    dfirst, steps = jax.lax.scan(step, dlast, inputs, reverse=True)
    dz, dquantized = _to_frames(steps, lengths)
    return dz, dquantized, dfirst


def _to_steps(frames: Any, lengths: jax.Array) -> Any:
    """Arranges arrays of frames for a scan, as ``[steps, batch, directions, ...]``."""
    return _swap(jax.tree.map(lambda x: flip_second(x, lengths), frames))


def _to_frames(steps: Any, lengths: jax.Array) -> Any:
    """Undoes `_to_steps`."""
    return jax.tree.map(lambda x: flip_second(x, lengths), _swap(steps))
