"""The LSTM recurrence as a native kernel, for training on a CPU.

XLA launches a matmul and several loops per frame, and copies frames into time-major order. Here
one call processes all frames in place, with a thread for each direction and part of the batch.
Results match `recurrence` up to the last digits of the gates.

Codes are quantized integer values, and a `Quantized` tensor is codes times a scale; a `Tensor` is
that or a float array. `quantizer.codes(clips, x)` quantizes x, given the quantizer's parameters
`clips`, its clipping thresholds. `recurrent` is the hidden-to-hidden weight W_h, `projected` is
``x W_x + b``, and `state` is (hidden, cell). `slope` is the quantizer's elementwise derivative.
"""

import functools

import jax
import jax.numpy as jnp

from ..kernels import calls
from ..kernels.integers import max_contraction
from ..quantization.native.packed_codes import PackedCodes
from ..quantization.quantizer import Params, Quantizer
from ..quantization.tensor import Quantized, Tensor, dequantize
from . import recurrence_calls
from .recurrence import LSTMState, differentiate


def suits(recurrent: Tensor, state: LSTMState, clips: Params, quantizer: Quantizer | None) -> bool:
    """Whether the native kernel is available and supports this layer; see `run`."""
    if state[0].dtype != jnp.float32 or not calls.register():
        return False
    # The kernel reads unpacked weights, with at most one scale per output: none per input group.
    if isinstance(recurrent, Quantized):
        has_groups = recurrent.scale.ndim > 1 and recurrent.scale.shape[-2] > 1
        if isinstance(recurrent.codes, PackedCodes) or has_groups:
            return False
    elif recurrent.dtype != jnp.float32:
        return False
    if quantizer is None:
        return True
    if isinstance(recurrent, Quantized):
        # The kernel sums integer products in float32, which is exact only up to this length.
        longest = max_contraction(quantizer.max_abs_code, recurrent.max_abs_code, jnp.float32)
        if recurrent.shape[-2] > longest:
            return False
    scale = jax.eval_shape(quantizer.codes, clips, state[0]).scale
    # The kernel supports one scale of the hidden state per direction.
    return scale.ndim == 0 or scale.shape[-2:] == (1, 1)


@functools.partial(jax.custom_vjp, nondiff_argnums=(5,))
def run(
    projected: jax.Array,
    recurrent: Tensor,
    lengths: jax.Array,
    state: LSTMState,
    clips: Params,
    quantizer: Quantizer | None,
) -> tuple[jax.Array, LSTMState]:
    """Runs the recurrence, the second direction from the last valid frame to the first.

    Args:
        projected: ``x W_x + b``, ``[batch, time, directions, 4 size]``.
        recurrent: ``W_h``, ``[directions, size, 4 size]``, in float or quantized.
        lengths: ``[batch]`` int32, valid frames of each row.
        state: hidden and cell state before the first frame, each ``[directions, batch, size]``.
        clips: parameters of the quantizer.
        quantizer: of the hidden state, see `recurrence.lstm_scan`.

    Returns:
        The hidden states ``[batch, time, directions, size]``, and the state after the last frame.
    """
    return _forward(projected, recurrent, lengths, state, clips, quantizer)[0]


def _forward(projected, recurrent, lengths, state, clips, quantizer):
    """Calls the kernel, and keeps the states and gates that `_backward` needs."""
    weights = recurrence_calls.Weights(*_operands(recurrent, state, clips, quantizer))
    (hidden, *saved), last = recurrence_calls.forward(weights, lengths, projected, state)
    return (hidden, last), (recurrent, lengths, state[1], clips, *saved)


def _backward(quantizer, residuals, gradients):
    """Calls the backward kernel; XLA then sums the weight and clip gradients over frames."""
    recurrent, lengths, cell, clips, previous_hidden, cells, gates = residuals
    weights, weights_vjp = jax.vjp(dequantize, recurrent)
    # `differentiate` expects [time, ..., batch, size], so each frame of each example becomes one
    # time step with a batch of 1.
    frame_shape = (
        previous_hidden.shape[0] * previous_hidden.shape[1],
        previous_hidden.shape[2],
        1,
        previous_hidden.shape[3],
    )
    quantized, slope, clips_vjp = differentiate(
        quantizer, clips, previous_hidden.reshape(frame_shape)
    )
    saved = cells, gates, None if slope is None else slope.reshape(previous_hidden.shape)
    # The gradients of the gates' inputs z, of the quantized hidden states, and of the first state.
    dz, dquantized, dstate = recurrence_calls.backward(weights, lengths, cell, saved, gradients)
    quantized = quantized.reshape(previous_hidden.shape)
    dweights = jnp.stack(
        [_sum_products(quantized[:, :, i], dz[:, :, i]) for i in range(len(weights))]
    )
    # One gradient for each argument of `run`: z is `projected` plus a matmul; `lengths` has none.
    return dz, *weights_vjp(dweights), None, dstate, clips_vjp(dquantized.reshape(frame_shape))


run.defvjp(_forward, _backward)


def _operands(recurrent, state, clips, quantizer):
    """Returns the fields of `recurrence_calls.Weights`: matrices, scales and quantizer range."""
    if quantizer is None:
        return dequantize(recurrent), jnp.zeros([0]), jnp.zeros([0])
    # Quantizing -inf and +inf reveals the quantizer's lowest and highest integer, and its scale.
    low, high = (
        quantizer.codes(clips, jnp.full_like(state[0], end)) for end in (-jnp.inf, jnp.inf)
    )
    weights, scale = recurrent, low.scale
    if isinstance(recurrent, Quantized):
        weights, scale = recurrent.codes.astype(jnp.float32), scale * recurrent.scale
    directions, _, gates_size = recurrent.shape
    # `hidden_quantizer` [directions, 1, 3] is (1 / scale, lowest code, highest code).
    quantizer_params = 1 / low.scale, low.codes[:, :1, :1], high.codes[:, :1, :1]
    hidden_quantizer = jnp.concatenate(
        [jnp.broadcast_to(end, (directions, 1, 1)) for end in quantizer_params], axis=-1
    )
    return weights, jnp.broadcast_to(scale, (directions, 1, gates_size)), hidden_quantizer


def _sum_products(x: jax.Array, dz: jax.Array) -> jax.Array:
    """``sum x^T dz`` over a batch of frames."""
    return x.reshape(-1, x.shape[-1]).T @ dz.reshape(-1, dz.shape[-1])
