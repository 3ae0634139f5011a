"""The quantizer of an LSTM's hidden state, for all frames at once and for the native kernel.

`clips` are the quantizer's parameters, its clipping thresholds, and `recurrent` is the weight W_h.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..kernels.integers import max_contraction
from ..kernels.lstm import cpu
from ..kernels.lstm.cell import LSTMState
from ..kernels.matmul.layout import PackedCodes
from ..quantization.quantizer import Params, Quantizer
from ..quantization.quantizers import DYNAMIC
from ..quantization.tensor import Quantized, Tensor, dequantize


def quantize_frames(quantizer: Quantizer, clips: Params, hidden: jax.Array) -> Quantized:
    """Quantizes hidden states ``[time, ..., batch, size]`` exactly as the recurrence did.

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


def linearize_quantizer(
    quantizer: Quantizer | None, clips: Params, hidden: jax.Array
) -> tuple[jax.Array, jax.Array | None, Callable[[Any], Params]]:
    """Fake-quantizes hidden states ``[time, ..., batch, size]`` for the backward pass.

    Returns:
        The values, their elementwise derivative (None without a quantizer), and the clips' VJP.
    """
    if quantizer is None:
        return hidden, None, lambda _: clips  # `clips` is empty, and so is its gradient.

    def apply(clips: Params, hidden: jax.Array) -> jax.Array:
        return dequantize(quantize_frames(quantizer, clips, hidden))

    # Quantization is elementwise, so a tangent of ones gives each element's derivative.
    quantized, slope = jax.jvp(lambda x: apply(clips, x), (hidden,), (jnp.ones_like(hidden),))

    def clips_vjp(gradient: jax.Array) -> Params:
        if not clips:
            return clips
        _, vjp = jax.vjp(lambda clips: apply(clips, hidden), clips)
        (dclips,) = vjp(gradient)
        return dclips

    return quantized, slope, clips_vjp


def suits_kernel(
    recurrent: Tensor, state: LSTMState, clips: Params, quantizer: Quantizer | None
) -> bool:
    """Whether the native kernel is available, and `kernel_weights` can describe this matmul."""
    if not cpu.supports(state[0]):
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


def kernel_weights(
    recurrent: Tensor, state: LSTMState, clips: Params, quantizer: Quantizer | None
) -> cpu.Weights:
    """Describes the matmul ``Q(h) W_h`` by the plain arrays that the native kernel takes."""
    if quantizer is None:
        return cpu.Weights.of_floats(dequantize(recurrent))
    # Quantizing -inf and +inf reveals the quantizer's lowest and highest integer, and its scale.
    hidden, _ = state
    low = quantizer.codes(clips, jnp.full_like(hidden, -jnp.inf))
    high = quantizer.codes(clips, jnp.full_like(hidden, jnp.inf))
    if isinstance(recurrent, Quantized):
        matrices, scales = recurrent.codes.astype(jnp.float32), low.scale * recurrent.scale
    else:
        matrices, scales = recurrent, low.scale
    directions, _, gates_size = recurrent.shape
    terms = 1 / low.scale, low.codes[:, :1, :1], high.codes[:, :1, :1]
    rounding = jnp.concatenate([jnp.broadcast_to(x, (directions, 1, 1)) for x in terms], axis=-1)
    return cpu.Weights(matrices, jnp.broadcast_to(scales, (directions, 1, gates_size)), rounding)
