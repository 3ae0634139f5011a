"""One frame of an LSTM without its matmul, forward and backward.

With the gates stacked as ``[input, forget, candidate, output]``,

    c_t = sigmoid(z^f_t) c_{t-1} + sigmoid(z^i_t) tanh(z^g_t)
    h_t = sigmoid(z^o_t) tanh(c_t)
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp

LSTMState = tuple[jax.Array, jax.Array]  # hidden [..., batch, size], cell [..., batch, size]
Gates = Sequence[jax.Array]  # input, forget, candidate and output, each [..., size]

NUM_DERIVATIVES = 6  # that `linearize_cell` returns


def advance_cell(z: jax.Array, cell: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array, Gates]:
    """Returns the next hidden state and cell, its tanh, and the gates of `z` ``[..., 4 size]``."""
    input_gate, forget_gate, candidate, output_gate = jnp.split(z, 4, axis=-1)
    gates = (
        _sigmoid(input_gate),
        _sigmoid(forget_gate),
        jnp.tanh(candidate),
        _sigmoid(output_gate),
    )
    i, f, g, o = gates
    cell = f * cell + i * g
    tanh_cell = jnp.tanh(cell)
    return o * tanh_cell, cell, tanh_cell, gates


def linearize_cell(gates: Gates, tanh_cell: jax.Array, previous_cell: jax.Array) -> list[jax.Array]:
    """The six derivatives of a frame that `backpropagate_cell` needs, each ``[..., size]``."""
    i, f, g, o = gates
    return [
        g * i * (1 - i),  # dc / dz_input
        previous_cell * f * (1 - f),  # dc / dz_forget
        i * (1 - g * g),  # dc / dz_candidate
        tanh_cell * o * (1 - o),  # dh / dz_output
        o * (1 - tanh_cell * tanh_cell),  # dh / dc
        f,  # dc / dc_previous
    ]


def backpropagate_cell(
    dh: jax.Array, dc: jax.Array, derivatives: Sequence[jax.Array]
) -> tuple[Gates, jax.Array]:
    """Backpropagates `dh` and `dc` by one frame; returns dz per gate, and the previous dc."""
    by_input, by_forget, by_candidate, by_output, by_cell, by_previous_cell = derivatives
    dc = dc + dh * by_cell
    return [dc * by_input, dc * by_forget, dc * by_candidate, dh * by_output], dc * by_previous_cell


def _sigmoid(x: jax.Array) -> jax.Array:
    """The logistic function as a hyperbolic tangent, which XLA computes faster on a CPU."""
    return 0.5 * jnp.tanh(0.5 * x) + 0.5
