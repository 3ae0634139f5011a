"""The operators LSTM and GRU.

The inputs of all frames are projected by one product, and a scan adds that of the hidden state.
Each direction has its own scan.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ...jax_tools import varying
from .._guards import require
from .signature import Array, Operator

Direction = Literal["forward", "reverse", "bidirectional"]
Activations = tuple[Literal["Sigmoid", "Tanh", "Relu"], ...]
States = tuple[Array, ...]  # the hidden state, and an LSTM's cell
# From the number of a direction, its frames [time, batch, inputs] and its first states
# [batch, size] to its states after each frame, [time, batch, size].
Scan = Callable[[int, Array, States], States]

_ACTIVATIONS = {"Sigmoid": jax.nn.sigmoid, "Tanh": jnp.tanh, "Relu": jax.nn.relu}
_OF_LSTM = "Sigmoid", "Tanh", "Tanh"  # of the gates, the candidate and the cell
_OF_GRU = "Sigmoid", "Tanh"  # of the gates and the candidate


def _lstm(
    xp: Any,
    x: Array,
    weights: Array,
    recurrent: Array,
    biases: Array = None,
    lengths: Array = None,
    hidden: Array = None,
    cell: Array = None,
    peepholes: Array = None,
    *,
    activations: Activations = (),
    direction: Direction = "forward",
    hidden_size: int = 0,
    input_forget: Literal[0] = 0,
    layout: Literal[0, 1] = 0,
) -> tuple[Array, Array, Array]:
    def scan(number: int, frames: Array, first: States) -> States:
        projected = jnp.matmul(frames, weights[number].T)  # [time, batch, 4 size]
        if biases is not None:
            projected += sum(jnp.split(biases[number], 2))  # of the inputs and of the state
        names = activations[3 * number : 3 * number + 3] or _OF_LSTM
        if names == _OF_LSTM and peepholes is None:
            return plain_lstm_frames(projected, recurrent[number], *first)
        of_cell = None if peepholes is None else peepholes[number]
        return _scan_lstm(projected, recurrent[number], first, of_cell, names)

    outputs, hidden, cell = _run_layer(
        scan, x, lengths, (hidden, cell), recurrent.shape, direction, layout
    )
    return outputs, hidden, cell


@jax.jit
def plain_lstm_frames(projected: Array, recurrent: Array, hidden: Array, cell: Array) -> States:
    """Scans the usual LSTM. A quantized network finds this call by name, for its native kernel.

    Args:
        projected: ``x W + b``, ``[time, batch, 4 size]``.
        recurrent: ``[4 size, size]``.
        hidden: the hidden state before the first frame, ``[batch, size]``.
        cell: the cell before the first frame, ``[batch, size]``.

    Returns:
        The hidden states and the cells after each frame, each ``[time, batch, size]``.
    """
    return _scan_lstm(projected, recurrent, (hidden, cell), None, _OF_LSTM)


def _scan_lstm(
    projected: Array, recurrent: Array, first: States, peepholes: Array, activations: Sequence[str]
) -> States:
    gate, squash_candidate, squash_cell = (_ACTIVATIONS[name] for name in activations)

    def advance(states: States, frame: Array) -> tuple[States, States]:
        hidden, cell = states
        sums = frame + jnp.matmul(hidden, recurrent.T)
        # [batch, size] each, in ONNX's order: the input, output and forget gates, and the
        # candidate.
        input_gate, output_gate, forget_gate, candidate = jnp.split(sums, 4, axis=-1)
        if peepholes is not None:
            input_gate += peepholes.reshape(3, 1, -1)[0] * cell
            forget_gate += peepholes.reshape(3, 1, -1)[2] * cell
        cell = gate(forget_gate) * cell + gate(input_gate) * squash_candidate(candidate)
        if peepholes is not None:  # the output gate sees the new cell
            output_gate += peepholes.reshape(3, 1, -1)[1] * cell
        states = gate(output_gate) * squash_cell(cell), cell
        return states, states

    return varying.scan(advance, first, projected)[1]


def _gru(
    xp: Any,
    x: Array,
    weights: Array,
    recurrent: Array,
    biases: Array = None,
    lengths: Array = None,
    hidden: Array = None,
    *,
    activations: Activations = (),
    direction: Direction = "forward",
    hidden_size: int = 0,
    layout: Literal[0, 1] = 0,
    linear_before_reset: int = 0,
) -> tuple[Array, Array]:
    size = recurrent.shape[-1]
    if biases is None:
        biases = np.zeros((len(recurrent), 6 * size), x.dtype)

    def scan(number: int, frames: Array, first: States) -> States:
        names = activations[2 * number : 2 * number + 2] or _OF_GRU
        input_bias, state_bias = jnp.split(biases[number], 2)
        projected = jnp.matmul(frames, weights[number].T) + input_bias  # [time, batch, 3 size]
        advance = functools.partial(
            _advance_gru, recurrent[number], state_bias, names, bool(linear_before_reset)
        )
        return (varying.scan(advance, first[0], projected)[1],)

    outputs, hidden = _run_layer(scan, x, lengths, (hidden,), recurrent.shape, direction, layout)
    return outputs, hidden


def _advance_gru(
    recurrent: Array,
    bias: Array,
    activations: Sequence[str],
    resets_product: bool,
    hidden: Array,
    frame: Array,
) -> tuple[Array, Array]:
    """Runs one frame. PyTorch resets the product of the state, and the paper the state itself."""
    gate, squash = (_ACTIVATIONS[name] for name in activations)
    # ONNX's order along the last axis: the update and reset gates, then the candidate.
    of_gates, of_candidate = slice(2 * hidden.shape[-1]), slice(2 * hidden.shape[-1], None)
    taken = slice(None) if resets_product else of_gates
    from_state = jnp.matmul(hidden, recurrent[taken].T) + bias[taken]
    update, reset = jnp.split(gate(frame[:, of_gates] + from_state[:, of_gates]), 2, axis=-1)
    if resets_product:
        remembered = reset * from_state[:, of_candidate]
    else:
        remembered = jnp.matmul(reset * hidden, recurrent[of_candidate].T) + bias[of_candidate]
    candidate = squash(frame[:, of_candidate] + remembered)
    hidden = (1 - update) * candidate + update * hidden
    return hidden, hidden


def _run_layer(
    scan: Scan,
    x: Array,
    lengths: Array,
    first: States,
    recurrent_shape: Sequence[int],
    direction: Direction,
    is_batch_first: int,
) -> States:
    """Returns outputs [time, directions, batch, size] and last states [directions, batch, size].

    If the batch comes first, it does so in all arrays.
    """
    are_reversed = {"forward": [False], "reverse": [True], "bidirectional": [False, True]}[
        direction
    ]
    if x.ndim != 3 or not x.shape[is_batch_first] or recurrent_shape[0] != len(are_reversed):
        raise ValueError(
            f"it takes one frame or more [time, batch, inputs] and weights for each direction, got "
            f"{list(x.shape)} and {list(recurrent_shape)}"
        )
    if is_batch_first:
        x, *states = (None if y is None else y.swapaxes(0, 1) for y in (x, *first))
        first = tuple(states)
    zeros = np.zeros((len(are_reversed), x.shape[1], recurrent_shape[-1]), x.dtype)
    first = tuple(zeros if state is None else state for state in first)
    if lengths is not None:
        is_within = (lengths >= 0) & (lengths <= len(x))
        require(is_within, f"lengths must be from 0 to {len(x)}")

    results = []
    for number, is_reversed in enumerate(are_reversed):
        frames = _reverse(x, lengths) if is_reversed else x
        states = scan(number, frames, tuple(state[number] for state in first))
        outputs = _reverse(states[0], lengths) if is_reversed else states[0]
        results.append([_zero_padding(outputs, lengths), *(_take_last(y, lengths) for y in states)])
    # The axis of directions goes before [batch, size], in the outputs and in the states.
    outputs, *last = (jnp.stack(of_directions, -3) for of_directions in zip(*results, strict=True))
    if is_batch_first:
        return outputs.transpose(2, 0, 1, 3), *(state.swapaxes(0, 1) for state in last)
    return outputs, *last


def _reverse(frames: Array, lengths: Array) -> Array:
    """Reverses each row of [time, batch, size] within its length; padding stays at the end."""
    if lengths is None:
        return frames[::-1]
    times = np.arange(len(frames))[:, None]
    sources = jnp.where(times < lengths, lengths - 1 - times, times)  # [time, batch]
    return jnp.take_along_axis(frames, sources[..., None], 0)


def _zero_padding(frames: Array, lengths: Array) -> Array:
    if lengths is None:
        return frames
    return jnp.where(np.arange(len(frames))[:, None, None] < lengths[:, None], frames, 0)


def _take_last(frames: Array, lengths: Array) -> Array:
    """Takes the last valid frame of each row; zeros for a row without any, as in ONNX Runtime."""
    if lengths is None:
        return frames[-1]
    last = frames[lengths - 1, np.arange(len(lengths))]
    return jnp.where(lengths[:, None] > 0, last, 0)


OPERATORS: dict[str, Operator] = {"GRU": _gru, "LSTM": _lstm}
