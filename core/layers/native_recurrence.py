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

from ..kernels.cpp import calls
from ..kernels.integers import max_contraction
from ..kernels.matmul.layout import PackedCodes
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
    """The forward rule of `run`'s custom VJP: returns its results, and `_backward`'s residuals."""
    weights = recurrence_calls.Weights(*_kernel_weights(recurrent, state, clips, quantizer))
    frames, last_state = recurrence_calls.forward(weights, lengths, projected, state)
    hidden, previous_hidden, cells, gates = frames
    _, first_cell = state
    residuals = recurrent, lengths, first_cell, clips, previous_hidden, cells, gates
    return (hidden, last_state), residuals


def _backward(quantizer, residuals, gradients):
    """The backward rule of `run`'s custom VJP: returns a gradient for each array argument.

    The kernel backpropagates through time. The gradients of W_h and of the clipping thresholds are
    sums over all frames, which XLA computes afterwards. A prefix d marks a gradient.
    """
    recurrent, lengths, first_cell, clips, previous_hidden, cells, gates = residuals
    weights, weights_vjp = jax.vjp(dequantize, recurrent)

    # Quantize the hidden states again, as the forward pass did. `differentiate` expects
    # [time, directions, batch, size], so each frame of each example is a step with a batch of 1.
    batch, time, directions, size = previous_hidden.shape
    steps_shape = batch * time, directions, 1, size
    steps = previous_hidden.reshape(steps_shape)
    quantized, slope, clips_vjp = differentiate(quantizer, clips, steps)
    if slope is not None:
        slope = slope.reshape(previous_hidden.shape)

    # The gates' inputs are z = projected + quantized @ W_h, so dz is the gradient of `projected`.
    dz, dquantized, dstate = recurrence_calls.backward(
        weights, lengths, first_cell, (cells, gates, slope), gradients
    )
    quantized = quantized.reshape(previous_hidden.shape)
    dweights = [
        _sum_products(quantized[:, :, direction], dz[:, :, direction])
        for direction in range(len(weights))
    ]
    (drecurrent,) = weights_vjp(jnp.stack(dweights))
    dclips = clips_vjp(dquantized.reshape(steps_shape))
    return dz, drecurrent, None, dstate, dclips  # None for `lengths`


run.defvjp(_forward, _backward)


def _kernel_weights(recurrent, state, clips, quantizer):
    """Describes the recurrent matmul by the three arrays that the C++ kernel accepts.

    The kernel computes ``clip(round(h * inverse_scale), low, high) @ matrices * scales``. Without a
    quantizer it computes ``h @ matrices``, and the other two arrays are empty.

    Returns:
        `matrices` ``[directions, size, 4 size]``, `scales` ``[directions, 1, 4 size]``, and
        (inverse_scale, low, high) as ``[directions, 1, 3]``.
    """
    if quantizer is None:
        return dequantize(recurrent), jnp.zeros([0]), jnp.zeros([0])
    # Quantizing -inf and +inf reveals the quantizer's lowest and highest integer, and its scale.
    hidden, _ = state
    low = quantizer.codes(clips, jnp.full_like(hidden, -jnp.inf))
    high = quantizer.codes(clips, jnp.full_like(hidden, jnp.inf))
    matrices, scales = recurrent, low.scale
    if isinstance(recurrent, Quantized):
        matrices = recurrent.codes.astype(jnp.float32)
        scales = scales * recurrent.scale
    directions, _, gates_size = recurrent.shape
    quantizer_params = 1 / low.scale, low.codes[:, :1, :1], high.codes[:, :1, :1]
    hidden_quantizer = jnp.concatenate(
        [jnp.broadcast_to(param, (directions, 1, 1)) for param in quantizer_params], axis=-1
    )
    return matrices, jnp.broadcast_to(scales, (directions, 1, gates_size)), hidden_quantizer


def _sum_products(x: jax.Array, dz: jax.Array) -> jax.Array:
    """``sum x^T dz`` over a batch of frames."""
    rows, row_gradients = x.reshape(-1, x.shape[-1]), dz.reshape(-1, dz.shape[-1])
    # The batch may be sharded on explicit mesh axes, and its sum is replicated.
    replicated = jax.typeof(x).sharding.update(spec=jax.P())
    return jnp.matmul(rows.T, row_gradients, out_sharding=replicated)
