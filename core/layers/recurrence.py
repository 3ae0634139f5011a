"""LSTM recurrence with a custom gradient.

With the gates stacked as ``[input, forget, candidate, output]``, P_t the projected inputs and Q the
quantizer of the hidden state (the identity in float),

    z_t = P_t + Q(h_{t-1}) W_h
    c_t = sigmoid(z^f_t) c_{t-1} + sigmoid(z^i_t) tanh(z^g_t)
    h_t = sigmoid(z^o_t) tanh(c_t)

Everything but the matmul stays in float, as does the carried cell. The backward scan carries
only ``dh, dc`` and returns ``dz``; what is not recurrent is done once for all frames after it:
the weight gradient ``dW_h = sum_t Q(h_{t-1})^T dz_t``, where automatic differentiation would read
and write a matrix of the size of ``W_h`` at every step, and the gradient of the clips of Q.

On an accelerator, a frame takes about as long as launching its kernels. So both scans of training
are unrolled there, and arranged for two kernels a frame: the matmul, and everything else.

Codes are quantized integer values, and a `Quantized` tensor is codes times a scale; a `Tensor` is
that or a float array. `quantizer.codes(clips, x)` quantizes x, given the quantizer's parameters
`clips`, its clipping thresholds. `recurrent` is W_h, `slope` is the elementwise derivative of Q,
and a prefix d marks a gradient. `product_of_numbers` is a floating-point matmul. `name` labels the
matmul for `audit`, which lists the bit widths of a model's matmuls.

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
from ..jax_tools.lasting_derivatives import lasting_vjp
from ..jax_tools.unrolling import unrolled_scan
from ..kernels.integers import MAX_IN_BFLOAT16
from ..kernels.matmul.layout import PackedCodes
from ..quantization.quantizer import Params, Quantizer
from ..quantization.quantizers import DYNAMIC
from ..quantization.tensor import Quantized, Tensor, dequantize, matmul, product_of_numbers

LSTMState = tuple[jax.Array, jax.Array]  # hidden [..., batch, size], cell [..., batch, size]
Gates = Sequence[jax.Array]  # input, forget, candidate and output, each [..., size]

_NUM_DERIVATIVES = 6  # that `linearize_cell` returns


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
            Its dtype is that of the matmuls' operands, and of what is stored for the gradient.
        recurrent: ``W_h``, ``[..., size, 4 size]``, float or quantized; if bfloat16, only its
            products use that precision.
        state: hidden and cell state before the first frame, each ``[..., batch, size]``.
            Its dtype is that of the gates.
        clips: parameters of the quantizer.
        quantizer: of the hidden state, before the product with ``W_h``; its scale must be static.
        name: of ``W_h``, for the audit.

    Returns:
        The unquantized hidden states ``[time, ..., batch, size]`` in `output_dtype`, and the final
        state.
    """
    # Under `shard_map`, a custom gradient needs operands that vary over the same mesh axes.
    operands = varying.alike(projected, recurrent, state, clips)
    with jax.named_scope(REFERENCE):  # The scope lets `quantize` see the matmul inside the VJP.
        outputs: Any = _scan(*operands, quantizer, name)
    return outputs


def output_dtype(projected: jax.Array, state: LSTMState, quantizer: Quantizer | None) -> Any:
    """The dtype in which `lstm_scan` returns the hidden states of all frames."""
    # Quantized states are quantized again later, and must then give the same integers.
    return projected.dtype if quantizer is None else state[0].dtype


@functools.partial(jax.custom_vjp, nondiff_argnums=(4, 5))
def _scan(projected, recurrent, state, clips, quantizer, name):
    """The recurrence as a plain scan; under differentiation, `_scan_forward` replaces it."""
    weights = _cast_codes(recurrent, jnp.float32)

    def step(state, projected_frame):
        hidden, cell = state
        previous = (
            hidden.astype(projected.dtype) if quantizer is None else quantizer.codes(clips, hidden)
        )
        z = projected_frame.astype(cell.dtype) + matmul(previous, weights, name=name)
        hidden, cell, *_ = advance_cell(z, cell)
        return (hidden, cell), hidden.astype(output_dtype(projected, state, quantizer))

    last, hidden = jax.lax.scan(step, state, projected)
    return hidden, last


def flip_second(frames: jax.Array, lengths: jax.Array) -> jax.Array:
    """Reverses the valid frames of the second direction, if there is one; its own inverse.

    Args:
        frames: ``[batch, time, directions, size]``.
        lengths: ``[batch]``, valid frames of each row. The padding after them stays where it is.
    """
    if frames.shape[2] == 1:
        return frames
    # The scope tells readers of the jaxpr that the custom gradient equals that of the body.
    with jax.named_scope(REFERENCE):
        flipped: Any = _flip_second(*varying.alike(frames, lengths))
    return flipped


@lasting_vjp
def _flip_second(frames, lengths):
    """Reverses by one gather; the custom VJP is the same gather, where autodiff would scatter."""
    _, times, directions = jnp.indices((1, *frames.shape[1:3]), sparse=True)
    lengths = lengths[:, None, None]
    sources = jnp.where((directions == 1) & (times < lengths), lengths - 1 - times, times)
    return jnp.take_along_axis(frames, sources[..., None], axis=1, mode="promise_in_bounds")


_flip_second.defvjp(
    lambda frames, lengths: (_flip_second(frames, lengths), lengths),
    lambda lengths, gradient: (_flip_second(gradient, lengths), None),
)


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


def _cast_codes(recurrent: Tensor, dtype: Any) -> Tensor:
    """Casts quantized weights' integers to `dtype` before the scan, and not at every frame."""
    if isinstance(recurrent, Quantized) and not isinstance(recurrent.codes, PackedCodes):
        return recurrent.replace(recurrent.codes.astype(dtype))
    return recurrent


def _scan_forward(projected, recurrent, state, clips, quantizer, name):
    """The forward rule of the custom VJP: returns (hidden states, last state), and the residuals.

    The residuals include each frame's local derivatives, so the backward scan needs no gates.
    """
    first_hidden, first_cell = state
    # Its scale is the same in all frames, so later frames only replace its integer values.
    quantized_start = None if quantizer is None else quantizer.codes(clips, first_hidden)

    # The matmul's operand is carried too, so that its quantizer or cast joins the cell's kernel.
    def step(weights, carry, projected_frame):
        """Advances one frame; also returns its hidden state and `linearize_cell`'s derivatives."""
        _, previous_cell, operand = carry
        matmul_input = operand if quantized_start is None else quantized_start.replace(operand)
        z = projected_frame.astype(previous_cell.dtype) + matmul(matmul_input, weights, name=name)
        hidden, cell, tanh_cell, gates = advance_cell(z, previous_cell)
        values = hidden if quantizer is None else quantizer.codes(clips, hidden).codes
        operand = values.astype(operand.dtype)
        derivatives = linearize_cell(gates, tanh_cell, previous_cell)
        derivatives = [derivative.astype(projected.dtype) for derivative in derivatives]
        return (hidden, cell, operand), (operand if quantizer is None else hidden, derivatives)

    def run(scan, dtype):
        """Scans all frames with `scan`, holding the quantized values of h and W_h in `dtype`."""
        if quantized_start is None:
            first_operand = first_hidden.astype(projected.dtype)
        else:
            first_operand = quantized_start.codes.astype(dtype)
        step_with_weights = functools.partial(step, _cast_codes(recurrent, dtype))
        first_carry = first_hidden, first_cell, first_operand
        (last_hidden, last_cell, _), frames = scan(step_with_weights, first_carry, projected)
        return (last_hidden, last_cell), frames

    # Accelerators multiply small integers in bfloat16; holding them in it saves a cast per frame.
    fits_bfloat16 = all(
        isinstance(operand, Quantized) and operand.max_abs_code <= MAX_IN_BFLOAT16
        for operand in (quantized_start, recurrent)
    )
    last, (hidden, derivatives) = jax.lax.platform_dependent(
        cpu=lambda: run(jax.lax.scan, jnp.float32),
        default=lambda: run(_forward_unrolled, jnp.bfloat16 if fits_bfloat16 else jnp.float32),
    )
    residuals = recurrent, first_hidden, clips, hidden, derivatives
    return (hidden, last), residuals


def _forward_unrolled(step, state, projected):
    """Like ``jax.lax.scan(step, state, projected)``, but with fewer kernels on an accelerator.

    `step` returns the next state, and the outputs (hidden state, six derivatives). Storing an array
    costs a kernel per frame, so the six are concatenated inside the loop, and split after it.
    """

    def joining_step(state, z):
        # Without the barrier, XLA computes a frame's cell again in the kernels of later frames.
        state, (hidden, derivatives) = jax.lax.optimization_barrier(step(state, z))
        return state, (hidden, jnp.concatenate(derivatives, axis=-1))

    last, (hidden, derivatives) = unrolled_scan(joining_step, state, projected)
    # XLA cancels this split against the concatenation in `_backward_unrolled`.
    return last, (hidden, jnp.split(derivatives, _NUM_DERIVATIVES, axis=-1))


def _scan_backward(quantizer, name, residuals, gradients):
    """Backpropagates through time; the weight's gradient is one matmul after the loop."""
    del name
    recurrent, first_hidden, clips, hidden, derivatives = residuals
    hidden_gradients, dlast = gradients
    weights, weights_vjp = jax.vjp(dequantize, recurrent)
    previous_hidden = jnp.concatenate([first_hidden[None].astype(hidden.dtype), hidden[:-1]])
    # The range of float16 is too small for gradients times dequantized weights.
    dtype = jnp.bfloat16 if derivatives[0].dtype == jnp.bfloat16 else weights.dtype
    # Q(h), its elementwise derivative, and the VJP for the quantizer's clipping thresholds.
    quantized, slope, clips_vjp = differentiate(quantizer, clips, previous_hidden)
    dfirst, (dz, dquantized) = jax.lax.platform_dependent(
        jnp.swapaxes(weights, -1, -2).astype(dtype),
        dlast,
        (hidden_gradients, derivatives, slope),
        cpu=_backward_on_cpu,
        default=_backward_unrolled,
    )
    # dW_h = sum of Q(h)^T dz over time t and batch b; h is the hidden size, z the gates' size.
    dweights = jnp.einsum(
        "t...bh,tb...z->...hz",
        quantized.astype(dtype),
        dz.astype(dtype),
        preferred_element_type=weights.dtype,
        out_sharding=jax.typeof(weights).sharding,  # the batch may be sharded
    )
    (drecurrent,) = weights_vjp(dweights)
    # dz, with its batch axis moved back, is the gradient of `projected`.
    return jnp.moveaxis(dz, 1, -2), drecurrent, dfirst, clips_vjp(dquantized)


def _backward_on_cpu(transposed, dlast, frames):
    """The backward scan; returns the initial state's gradient, and each frame's dz and dQ(h).

    dz is ``[time, batch, ..., 4 size]``, since the weight's gradient sums over its first two axes.
    """

    def step(carry, frame):
        """Backpropagates (dh, dc) through one frame; also returns its dz and dQ(h)."""
        (dh, dc), (dh_out, derivatives, slope) = carry, frame
        by_gate, dc = backpropagate_cell(dh + dh_out, dc, derivatives)
        dz = jnp.concatenate(by_gate, axis=-1).astype(derivatives[0].dtype)
        dquantized = product_of_numbers(dz, transposed).astype(dh.dtype)
        dh = dquantized if slope is None else dquantized * slope
        return (dh, dc), (jnp.moveaxis(dz, -2, 0), dquantized)

    return jax.lax.scan(step, dlast, frames, reverse=True)


def _backward_unrolled(transposed, dlast, frames):
    """The backward scan for an accelerator, with one kernel between two frames' matmuls.

    A GPU's kernel writes arrays of one shape only, but dz is four times as large as dc. So here
    everything is ``[..., 4, batch, size]``: dc is repeated for each gate, and dh, which is the sum
    over the gates k of ``dz_k W_k^T``, is carried as these four terms.

    Args:
        transposed: W_h^T, ``[..., 4 size, size]``.
        dlast: the gradients (dh, dc) of the final state.
        frames: for each frame, the gradient of its output, the six derivatives of
            `linearize_cell`, and the quantizer's slope or None.

    Returns:
        The gradients (dh, dc) of the initial state, and each frame's dz and dQ(h).
    """
    hidden_gradients, derivatives, slopes = frames
    size = transposed.shape[-1]
    weights_by_gate = transposed.reshape(*transposed.shape[:-2], 4, size, size)

    def step(carry, frame):
        """Backpropagates through one frame, with a gate axis: ``[..., 4, batch, size]``."""
        dh_terms, dc = carry
        # The frame's arrays get a gate axis of size 1, to broadcast.
        dh_out, derivatives, slope = jax.tree.map(lambda x: x[..., None, :, :], frame)
        derivatives = jnp.split(derivatives, _NUM_DERIVATIVES, axis=-1)
        dh = _add_up_for_each_gate(dh_terms) + dh_out
        # Each gate's dz comes out in four equal copies, of which `_take_own_gate` keeps one.
        dz_by_gate, dc = backpropagate_cell(dh, dc, derivatives)
        dz = _take_own_gate(dz_by_gate).astype(derivatives[0].dtype)
        # The barrier keeps XLA from recomputing this frame in the kernels of later frames.
        dz, dc = jax.lax.optimization_barrier((dz, dc))
        dquantized_terms = product_of_numbers(dz, weights_by_gate).astype(dc.dtype)
        dquantized = dquantized_terms.sum(axis=-3)
        # [..., 4, batch, size] -> [batch, ..., 4 size], for the weight's gradient.
        dz = jnp.moveaxis(dz, -2, 0)
        dz = dz.reshape(*dz.shape[:-2], 4 * size)
        dh_terms = dquantized_terms if slope is None else dquantized_terms * slope
        return (dh_terms, dc), (dz, dquantized)

    dh, dc = (jnp.stack([gradient] * 4, axis=-3) for gradient in dlast)
    frames = hidden_gradients, jnp.concatenate(derivatives, axis=-1), slopes
    # The four terms must add up to dh, so each starts as a quarter of it.
    (dh_terms, dc), gradients = unrolled_scan(step, (dh / 4, dc), frames, reverse=True)
    dfirst = dh_terms.sum(axis=-3), dc[..., 0, :, :]
    return dfirst, gradients


def _add_up_for_each_gate(terms: jax.Array) -> jax.Array:
    """Replaces each of four terms ``[..., 4, batch, size]`` by their sum.

    XLA fuses these additions into their reader, but gives a broadcast sum a kernel of its own.
    """
    # On a 2 x 2 grid, adding the mirror image along each axis leaves the total in every cell.
    pairs = terms.reshape(*terms.shape[:-3], 2, 2, *terms.shape[-2:])
    pairs += jnp.flip(pairs, -4)
    pairs += jnp.flip(pairs, -3)
    return pairs.reshape(terms.shape)


def _take_own_gate(by_gate: Gates) -> jax.Array:
    """Merges four arrays ``[..., 4, batch, size]``: gate k of the result comes from array k."""
    taken, *others = by_gate
    gates = jnp.arange(4).reshape(4, 1, 1)
    for gate, other in enumerate(others, start=1):
        taken = jnp.where(gates == gate, other, taken)
    return taken


def differentiate(
    quantizer: Quantizer | None, clips: Params, hidden: jax.Array
) -> tuple[jax.Array, jax.Array | None, Callable[[Any], Params]]:
    """Fake-quantizes hidden states ``[time, ..., batch, size]`` for the backward pass.

    Returns:
        The values, their elementwise derivative (None without a quantizer), and the clips' VJP.
    """
    if quantizer is None:
        return hidden, None, lambda _: clips  # `clips` is empty, and so is its gradient.

    def apply(clips, hidden):
        return dequantize(quantize_frames(quantizer, clips, hidden))

    # Quantization is elementwise, so a tangent of ones gives each element's derivative.
    quantized, slope = jax.jvp(lambda x: apply(clips, x), (hidden,), (jnp.ones_like(hidden),))

    def clips_vjp(gradient):
        if not clips:
            return clips
        _, vjp = jax.vjp(lambda clips: apply(clips, hidden), clips)
        (dclips,) = vjp(gradient)
        return dclips

    return quantized, slope, clips_vjp


_scan.defvjp(_scan_forward, _scan_backward)
