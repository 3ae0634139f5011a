"""LSTM recurrence with a custom gradient.

With the gates stacked as ``[input, forget, candidate, output]``, P_t the projected inputs and Q the
quantizer of the hidden state (the identity in float),

    z_t = P_t + Q(h_{t-1}) W_h
    c_t = sigmoid(z^f_t) c_{t-1} + sigmoid(z^i_t) tanh(z^g_t)
    h_t = sigmoid(z^o_t) tanh(c_t)

Everything but the product stays in float, as does the carried cell. The backward scan carries
only ``dh, dc`` and returns ``dz``; what is not recurrent is done once for all frames after it:
the weight gradient ``dW_h = sum_t Q(h_{t-1})^T dz_t``, where automatic differentiation would read
and write a matrix of the size of ``W_h`` at every step, and the gradient of the clips of Q.

References:
    Hochreiter and Schmidhuber, Long short-term memory, 1997.
    Fasoli et al., 4-bit quantization of LSTM-based speech recognition models, 2021,
    arXiv:2108.12074 (which tensors are quantized).
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ..jax_tools import varying
from ..jax_tools.jaxprs import REFERENCE
from ..quantization.native.packed_codes import PackedCodes
from ..quantization.quantizer import Params, Quantizer
from ..quantization.quantizers import DYNAMIC
from ..quantization.tensor import Quantized, Tensor, dequantize, matmul, product_of_numbers

LSTMState = tuple[jax.Array, jax.Array]  # hidden [..., batch, size], cell [..., batch, size]
Gates = Sequence[jax.Array]  # input, forget, candidate and output, each [..., size]


def lstm_scan(
    projected: jax.Array,
    recurrent: Tensor,
    state: LSTMState,
    clips: Params,
    quantizer: Quantizer | None = None,
    name: str = "",
) -> tuple[jax.Array, LSTMState]:
    """Runs the recurrence over all frames.

    Args:
        projected: ``x W_x + b``, ``[time, ..., batch, 4 size]``; the dots are directions, if any.
        recurrent: ``W_h``, ``[..., size, 4 size]``, float or quantized; if bfloat16, only its
            products use that precision.
        state: hidden and cell state before the first frame, each ``[..., batch, size]``.
        clips: parameters of the quantizer.
        quantizer: of the hidden state, before the product with ``W_h``; its scale must be static.
        name: of ``W_h``, for the audit.

    Returns:
        The unquantized hidden states ``[time, ..., batch, size]``, and the final state.
    """
    operands = varying.alike(projected, recurrent, state, clips)
    with jax.named_scope(REFERENCE):  # `quantize` must reach the product with the hidden state.
        outputs: Any = _scan(*operands, quantizer, name)
    return outputs


@functools.partial(jax.custom_vjp, nondiff_argnums=(4, 5))
def _scan(projected, recurrent, state, clips, quantizer, name):
    return _scan_forward(projected, recurrent, state, clips, quantizer, name)[0]


def quantize_frames(quantizer: Quantizer, clips: Params, hidden: jax.Array) -> Quantized:
    """The codes of hidden states ``[time, ..., batch, size]``, as the recurrence used them.

    Raises:
        ValueError: if the quantizer's scale depends on the values, which differ between frames.
    """

    def quantize(frame):
        quantized = quantizer.codes(clips, frame)
        return quantized.codes, quantized.scale

    if isinstance(quantizer, DYNAMIC):
        raise ValueError(
            f"`policy` must give hidden states a quantizer with a scale of its own, got "
            f"{quantizer}; use fixed, calibrated, pact, pact_plus or lsq."
        )
    codes, scale = jax.vmap(quantize, out_axes=(0, None))(hidden)
    return Quantized(codes, scale, quantizer.bits, quantizer.max_abs_code)


def _advance(state, projected, recurrent, quantizer, clips, name):
    """One frame: the hidden state, the cell, its tanh, and the four gates."""
    hidden, cell = state
    rounded = hidden if quantizer is None else quantizer.codes(clips, hidden)
    return advance_cell(projected + matmul(rounded, recurrent, name=name), cell)


def advance_cell(z: jax.Array, cell: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array, Gates]:
    """Returns the next hidden state and cell, its tanh, and the gates of `z` ``[..., 4 size]``."""
    input_gate, forget_gate, candidate, output_gate = jnp.split(z, 4, axis=-1)
    gates = (
        _sigmoid(input_gate),
        _sigmoid(forget_gate),
        jnp.tanh(candidate),
        _sigmoid(output_gate),
    )
    cell = gates[1] * cell + gates[0] * gates[2]
    tanh_cell = jnp.tanh(cell)
    return gates[3] * tanh_cell, cell, tanh_cell, gates


def backpropagate_cell(
    dh: jax.Array, dc: jax.Array, gates: Gates, tanh_cell: jax.Array, previous_cell: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Turns the gradients of a hidden state and its cell into those of z and the cell before."""
    i, f, g, o = gates
    dc = dc + dh * o * (1 - tanh_cell * tanh_cell)
    by_gate = [
        dc * g * i * (1 - i),
        dc * previous_cell * f * (1 - f),
        dc * i * (1 - g * g),
        dh * tanh_cell * o * (1 - o),
    ]
    return jnp.concatenate(by_gate, axis=-1), dc * f


def _sigmoid(x: jax.Array) -> jax.Array:
    """The logistic function as a hyperbolic tangent, which XLA computes faster on a CPU."""
    return 0.5 * jnp.tanh(0.5 * x) + 0.5


def _scan_forward(projected, recurrent, state, clips, quantizer, name):
    """Runs all frames, and keeps what `_scan_backward` needs."""

    def step(carry, z):
        hidden, cell, tanh_cell, gates = _advance(carry, z, widened, quantizer, clips, name)
        return (hidden, cell), (hidden, cell, tanh_cell, gates)

    widened = recurrent
    is_packed = isinstance(recurrent, Quantized) and isinstance(recurrent.codes, PackedCodes)
    if isinstance(recurrent, Quantized) and not is_packed:  # widened once, not at every frame
        widened = recurrent.replace(recurrent.codes.astype(jnp.float32))
    last, (hidden, *frames) = jax.lax.scan(step, state, projected)
    return (hidden, last), (recurrent, state, clips, hidden, *frames)


def _scan_backward(quantizer, name, residuals, gradients):
    """Backpropagates through time; the weight's gradient is one product after the loop."""
    del name
    recurrent, state, clips, hidden, cell, tanh_cell, gates = residuals
    hidden_gradients, (last_hidden, last_cell) = gradients
    weights, weights_vjp = jax.vjp(dequantize, recurrent)
    transposed = jnp.swapaxes(weights, -1, -2)
    previous_cell = jnp.concatenate([state[1][None], cell[:-1]])
    previous_hidden = jnp.concatenate([state[0][None], hidden[:-1]])
    rounded, slope, clips_vjp = differentiate(quantizer, clips, previous_hidden)

    def step(carry, frame):
        dh, dc = carry
        dh_out, tanh_cell, previous_cell, gates, slope = frame
        dz, dc = backpropagate_cell(dh + dh_out, dc, gates, tanh_cell, previous_cell)
        drounded = product_of_numbers(dz, transposed)
        dh = drounded if slope is None else drounded * slope
        return (dh, dc), (dz, drounded if clips else None)

    (dh, dc), (dz, drounded) = jax.lax.scan(
        step,
        (last_hidden, last_cell),
        (hidden_gradients, tanh_cell, previous_cell, gates, slope),
        reverse=True,
    )
    dweights = jnp.einsum(
        "t...bh,t...bz->...hz", rounded.astype(weights.dtype), dz.astype(weights.dtype)
    )
    (drecurrent,) = weights_vjp(dweights)
    return dz, drecurrent, (dh, dc), clips_vjp(drounded)


def differentiate(
    quantizer: Quantizer | None, clips: Params, hidden: jax.Array
) -> tuple[jax.Array, jax.Array | None, Callable[[Any], Params]]:
    """Fake-quantizes hidden states ``[time, ..., batch, size]`` for the backward pass.

    Returns:
        The values, their elementwise derivative (None without a quantizer), and the clips' VJP.
    """
    if quantizer is None:
        return hidden, None, lambda _: clips

    def apply(clips, hidden):
        return dequantize(quantize_frames(quantizer, clips, hidden))

    rounded, slope = jax.jvp(lambda x: apply(clips, x), (hidden,), (jnp.ones_like(hidden),))

    def clips_vjp(gradient):
        if not clips:
            return clips
        return jax.vjp(lambda clips: apply(clips, hidden), clips)[1](gradient)[0]

    return rounded, slope, clips_vjp


_scan.defvjp(_scan_forward, _scan_backward)
