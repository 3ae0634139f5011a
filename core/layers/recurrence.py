"""LSTM recurrence with a custom gradient.

With P_t the projected inputs and Q the quantizer of the hidden state (the identity in float), the
input of the gates is

    z_t = P_t + Q(h_{t-1}) W_h.

Everything but the matmul stays in float, as does the carried cell. Backpropagation through time
gives ``dz``; what is not recurrent is done once for all frames after it: the weight gradient
``dW_h = sum_t Q(h_{t-1})^T dz_t``, where automatic differentiation would read and write a matrix of
the size of ``W_h`` at every step, and the gradient of the clips of Q.

The passes through time are those of `kernels.lstm`. They come in two memory layouts: `_TimeMajor`
for XLA's scans, and `_BatchMajor` for training on a CPU, whose kernel then needs no copies.

`recurrent` is W_h, `clips` are the clipping thresholds of Q, `slope` is its elementwise derivative,
and a prefix d marks a gradient. `name` labels the matmul for `audit`, which lists the bit widths of
a model's matmuls.

References:
    Hochreiter and Schmidhuber, Long short-term memory, 1997.
    Fasoli et al., 4-bit quantization of LSTM-based speech recognition models, 2021,
    arXiv:2108.12074 (which tensors are quantized).
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ..jax_tools import varying
from ..jax_tools.jaxprs import REFERENCE
from ..jax_tools.lasting_derivatives import lasting_jvp, lasting_vjp
from ..kernels.integers import MAX_IN_BFLOAT16
from ..kernels.lstm import batch_major, unrolled, xla
from ..kernels.lstm.cell import Gates, LSTMState
from ..kernels.matmul.layout import PackedCodes
from ..quantization.quantizer import Params, Quantizer
from ..quantization.tensor import Quantized, Tensor, dequantize, dequantized_matmul, matmul
from .mixed_precision import cast, widen
from .recurrent_quantization import kernel_weights, linearize_quantizer, suits_kernel

Outputs = tuple[jax.Array, LSTMState]  # the hidden states of all frames, and the last state


def run_lstm(
    projected: jax.Array,
    recurrent: Tensor,
    lengths: jax.Array,
    state: LSTMState,
    clips: Params,
    quantizer: Quantizer | None = None,
    *,
    name: str = "",
    dtype: DTypeLike | None = None,
    is_training: bool = False,
) -> Outputs:
    """Runs the recurrence over a padded batch, a second direction from its last valid frame.

    Args:
        projected: ``x W_x + b``, ``[batch, time, directions, 4 size]``.
        recurrent: ``W_h``, ``[directions, size, 4 size]``, float or quantized.
        lengths: ``[batch]`` int32, valid frames of each row.
        state: hidden and cell state before the first frame, each ``[directions, batch, size]``.
        clips: parameters of the quantizer.
        quantizer: of the hidden state, see `lstm_scan`.
        name: of ``W_h``, for the audit.
        dtype: to which the scans cast a float ``W_h``; None casts nothing.
        is_training: permits the faster passes of a CPU, which have no second derivative.

    Returns:
        The unquantized hidden states ``[batch, time, directions, size]``, and the final state.
    """

    def with_time_first(operands: _Operands) -> Outputs:
        projected, recurrent, state, clips, lengths = operands
        assert lengths is not None
        frames = jnp.moveaxis(flip_second(projected, lengths), 0, 2)  # [time, directions, batch]
        hidden, last = lstm_scan(frames, cast(recurrent, dtype), state, clips, quantizer, name)
        return flip_second(jnp.moveaxis(hidden, 2, 0), lengths), last

    def with_batch_first(operands: _Operands) -> Outputs:
        in_float32 = operands._replace(projected=widen(operands.projected))
        hidden, last = _recur(_BatchMajor(quantizer), in_float32)
        return hidden.astype(_output_dtype(operands, quantizer)), last

    # Under `shard_map`, a scan's operands must be typed as varying over the same mesh axes.
    operands = _Operands(*varying.alike(projected, recurrent, state, clips, lengths))
    if is_training and suits_kernel(recurrent, state, clips, quantizer):
        return jax.lax.platform_dependent(operands, cpu=with_batch_first, default=with_time_first)
    return with_time_first(operands)


def lstm_scan(
    projected: jax.Array,
    recurrent: Tensor,
    state: LSTMState,
    clips: Params,
    quantizer: Quantizer | None = None,
    name: str = "",
) -> Outputs:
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
        The unquantized hidden states ``[time, ..., batch, size]``, and the final state. The hidden
        states have the dtype of `projected`, or with a quantizer that of `state`.
    """
    # Under `shard_map`, a custom gradient needs operands that vary over the same mesh axes.
    operands = _Operands(*varying.alike(projected, recurrent, state, clips))
    with jax.named_scope(REFERENCE):  # The scope lets `quantize` see the matmul inside the VJP.
        return _recur(_TimeMajor(quantizer, name), operands)


def flip_second(frames: jax.Array, lengths: jax.Array) -> jax.Array:
    """Computes `xla.reverse_second`, with the same gather as its gradient instead of a scatter."""
    if frames.shape[2] == 1:
        return frames
    # The scope tells readers of the jaxpr that the custom gradient equals that of the body.
    with jax.named_scope(REFERENCE):
        flipped: Any = _flip_second(*varying.alike(frames, lengths))
    return flipped


_flip_second = lasting_vjp(xla.reverse_second)
_flip_second.defvjp(
    lambda frames, lengths: (_flip_second(frames, lengths), lengths),
    lambda lengths, gradient: (_flip_second(gradient, lengths), None),
)


class _Operands(NamedTuple):
    """The arrays of the recurrence, or their gradients."""

    projected: jax.Array
    recurrent: Tensor
    state: LSTMState
    clips: Params
    lengths: jax.Array | None = None  # only `_BatchMajor` reverses a direction itself


def _run(layout: "_Layout", operands: _Operands) -> Outputs:
    """The recurrence; under differentiation, `_forward` replaces it."""
    return layout.run(operands)


def _forward(layout: "_Layout", operands: _Operands) -> tuple[Outputs, Any]:
    outputs, saved = layout.forward(operands)
    return outputs, (operands.recurrent, operands.clips, saved)


def _backward(layout: "_Layout", residuals: Any, gradients: Outputs) -> tuple[_Operands]:
    """Backpropagates through time, and then through the quantizers of W_h and of h."""
    recurrent, clips, saved = residuals
    weights, weights_vjp = jax.vjp(dequantize, recurrent)
    # Quantize the hidden states again, as the forward pass did.
    previous_hidden = layout.previous_hidden(saved)
    quantized, slope, clips_vjp = linearize_quantizer(layout.quantizer, clips, previous_hidden)
    dz, dweights, dfirst, dquantized = layout.backward(weights, saved, quantized, slope, gradients)
    (drecurrent,) = weights_vjp(dweights)
    # z = projected + Q(h) W_h, so dz is the gradient of `projected`.
    return (_Operands(dz, drecurrent, dfirst, clips_vjp(dquantized)),)


_recur: Any = jax.custom_vjp(_run, nondiff_argnums=(0,))
_recur.defvjp(_forward, _backward)

_Gradients = tuple[jax.Array, jax.Array, LSTMState, jax.Array]  # of z, W_h, the first state, Q(h)


@dataclasses.dataclass(frozen=True)
class _TimeMajor:
    """The passes over frames ``[time, ..., batch, size]``, by XLA's scans."""

    quantizer: Quantizer | None
    name: str

    def run(self, operands: _Operands) -> Outputs:
        """The plain scan, which `quantize` and second derivatives read."""
        projected, recurrent, state, clips, _ = operands
        weights = _cast_codes(recurrent, jnp.float32)

        def multiply(hidden: jax.Array) -> jax.Array:
            if self.quantizer is None:
                return matmul(hidden.astype(projected.dtype), weights, name=self.name)
            return matmul(self.quantizer.codes(clips, hidden), weights, name=self.name)

        def record(previous_hidden: jax.Array, state: LSTMState, gates: Gates) -> jax.Array:
            del previous_hidden, gates
            return state[0].astype(_output_dtype(operands, self.quantizer))

        last, hidden = xla.forward(multiply, state, projected, record)
        return hidden, last

    def forward(self, operands: _Operands) -> tuple[Outputs, Any]:
        """Returns the outputs, and what `backward` needs: each frame's local derivatives."""
        projected, recurrent, state, clips, _ = operands
        (first_hidden, _), quantizer = state, self.quantizer
        # Its scale is the same in all frames, so later frames only replace its integer values.
        start = None if quantizer is None else quantizer.codes(clips, first_hidden)
        quantize = None if quantizer is None else lambda x: quantizer.codes(clips, x).codes

        def run(scan: Callable[..., Any], dtype: DTypeLike) -> Any:
            """Scans all frames, holding the quantized values of h and W_h in `dtype`."""
            first = (
                first_hidden.astype(projected.dtype) if start is None else start.codes.astype(dtype)
            )
            weights = _cast_codes(recurrent, dtype)

            def multiply(operand: jax.Array) -> jax.Array:
                hidden = operand if start is None else start.replace(operand)
                return matmul(hidden, weights, name=self.name)

            return xla.forward_with_derivatives(multiply, quantize, state, first, projected, scan)

        # Accelerators multiply small integers in bfloat16; holding them so saves a cast per frame.
        fits_bfloat16 = all(
            isinstance(operand, Quantized) and operand.max_abs_code <= MAX_IN_BFLOAT16
            for operand in (start, recurrent)
        )
        accelerators_dtype = jnp.bfloat16 if fits_bfloat16 else jnp.float32
        last, (hidden, derivatives) = jax.lax.platform_dependent(
            cpu=lambda: run(jax.lax.scan, jnp.float32),
            default=lambda: run(unrolled.scan_forward, accelerators_dtype),
        )
        return (hidden, last), (first_hidden, hidden, derivatives)

    def previous_hidden(self, saved: Any) -> jax.Array:
        """Returns the hidden state that has entered each frame."""
        first_hidden, hidden, _ = saved
        return jnp.concatenate([first_hidden[None].astype(hidden.dtype), hidden[:-1]])

    def backward(
        self,
        weights: jax.Array,
        saved: Any,
        quantized: jax.Array,
        slope: jax.Array | None,
        gradients: Outputs,
    ) -> _Gradients:
        """Backpropagates through time; `quantized` and `slope` are those of `previous_hidden`."""
        (_, _, derivatives), (dhidden, dlast) = saved, gradients
        # The range of float16 is too small for gradients times dequantized weights.
        dtype = jnp.bfloat16 if derivatives[0].dtype == jnp.bfloat16 else weights.dtype
        dfirst, (dz, dquantized) = jax.lax.platform_dependent(
            jnp.swapaxes(weights, -1, -2).astype(dtype),
            dlast,
            (dhidden, derivatives, slope),
            cpu=functools.partial(xla.backward, dequantized_matmul),
            default=functools.partial(unrolled.backward, dequantized_matmul),
        )
        # The sum of Q(h)^T dz over time t and batch b; h is the hidden size, z the gates' size.
        dweights = jnp.einsum(
            "t...bh,tb...z->...hz",
            quantized.astype(dtype),
            dz.astype(dtype),
            preferred_element_type=weights.dtype,
            out_sharding=jax.typeof(weights).sharding,  # the batch may be sharded
        )
        return jnp.moveaxis(dz, 1, -2), dweights, dfirst, dquantized


@dataclasses.dataclass(frozen=True)
class _BatchMajor:
    """The passes over frames ``[batch, time, directions, size]``, if a layer `suits_kernel`."""

    quantizer: Quantizer | None

    def run(self, operands: _Operands) -> Outputs:
        """Returns the outputs alone."""
        outputs, _ = self.forward(operands)
        return outputs

    def forward(self, operands: _Operands) -> tuple[Outputs, Any]:
        """Returns the outputs, and what `backward` needs: each frame's cell and gates."""
        projected, recurrent, state, clips, lengths = operands
        assert lengths is not None
        weights = kernel_weights(recurrent, state, clips, self.quantizer)
        projected = _refuse_derivative(projected, (weights, state))
        frames, last = batch_major.forward(weights, lengths, projected, state)
        _, first_cell = state
        saved = frames.previous_hidden, lengths, first_cell, frames.cells, frames.gates
        return (frames.hidden, last), saved

    def previous_hidden(self, saved: Any) -> jax.Array:
        """Returns the hidden state that has entered each frame, as a step with a batch of 1."""
        previous_hidden, *_ = saved
        batch, time, directions, size = previous_hidden.shape
        return previous_hidden.reshape(batch * time, directions, 1, size)

    def backward(
        self,
        weights: jax.Array,
        saved: Any,
        quantized: jax.Array,
        slope: jax.Array | None,
        gradients: Outputs,
    ) -> _Gradients:
        """Backpropagates through time; `quantized` and `slope` are those of `previous_hidden`."""
        (_, lengths, first_cell, cells, gates), (dhidden, dlast) = saved, gradients
        slope = None if slope is None else slope.reshape(cells.shape)
        dhidden = _refuse_derivative(dhidden, dlast)
        dz, dquantized, dfirst = batch_major.backward(
            weights, lengths, first_cell, (cells, gates, slope), (dhidden, dlast)
        )
        by_frame = quantized.reshape(cells.shape)
        dweights = [
            _sum_products(by_frame[:, :, direction], dz[:, :, direction])
            for direction in range(len(weights))
        ]
        return dz, jnp.stack(dweights), dfirst, dquantized.reshape(quantized.shape)


type _Layout = _TimeMajor | _BatchMajor


def _output_dtype(operands: _Operands, quantizer: Quantizer | None) -> Any:
    """The dtype of the hidden states of all frames."""
    # Quantized states are quantized again later, and must then give the same integers.
    return operands.projected.dtype if quantizer is None else operands.state[0].dtype


def _cast_codes(recurrent: Tensor, dtype: Any) -> Tensor:
    """Casts quantized weights' integers to `dtype` before the scan, and not at every frame."""
    if isinstance(recurrent, Quantized) and not isinstance(recurrent.codes, PackedCodes):
        return recurrent.replace(recurrent.codes.astype(dtype))
    return recurrent


def _sum_products(x: jax.Array, dz: jax.Array) -> jax.Array:
    """``sum x^T dz`` over a batch of frames."""
    rows, row_gradients = x.reshape(-1, x.shape[-1]), dz.reshape(-1, dz.shape[-1])
    # The batch may be sharded on explicit mesh axes, and its sum is replicated.
    replicated = jax.typeof(x).sharding.update(spec=jax.P())
    return jnp.matmul(rows.T, row_gradients, out_sharding=replicated)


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
