"""Runs the small LSTM layers of a deployed ONNX graph in the native kernel of the recurrence.

As a scan, a layer calls the native quantized matmul and several loops for each frame. The kernel of
the recurrence takes all frames in one call, but multiplies floats: the recurrent matrix is
dequantized once a call, and the hidden state is not quantized. That pays where the calls cost more
than the matmuls. The projection of the inputs is a quantized matmul either way.

`plain_lstm_frames` is the jitted scan that the ONNX importer uses for an LSTM layer. The
tracer finds this replacement for it in `call_rewrites`.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ...kernels.choice import choose
from ...kernels.lstm import cpu
from .recurrent import plain_lstm_frames

# With AVX2 and 400 frames, the kernel takes 0.74 of the scan's time for 32 units, 0.83 for 64, as
# long for 96, and three times as long for 512. With 64 units, it wins from about 200 frames on.
_MAX_SIZE, _MIN_FRAMES = 64, 200


def suits_kernel(equation: JaxprEqn) -> bool:
    """Tells whether a call of `plain_lstm_frames` has float32, few units and many frames.

    A call that `vmap` or a derivative has transformed keeps its name, but not its shapes.
    """
    # Operands: projected inputs [time, batch, 4 size], recurrent matrix [4 size, size], first
    # hidden state and cell [batch, size]. Results: all hidden states and cells [time, batch, size].
    types: list[Any] = [variable.aval for variable in (*equation.invars, *equation.outvars)]
    has_expected_ranks = [x.ndim for x in types] == [3, 2, 2, 2, 3, 3]
    if not has_expected_ranks or any(x.dtype != jnp.float32 for x in types):
        return False
    projected, recurrent = types[:2]
    frames, batch, gates = projected.shape
    _, size = recurrent.shape
    return frames >= _MIN_FRAMES and batch > 0 and size <= _MAX_SIZE and gates == 4 * size


@jax.custom_jvp
def run(projected: Any, recurrent: Any, hidden: Any, cell: Any) -> Sequence[jax.Array]:
    """Computes `plain_lstm_frames`, on a CPU in the kernel."""
    operands = projected, recurrent, hidden, cell
    in_kernel = _call_kernel if cpu.supports(*operands) else None
    return choose(*operands, xla=plain_lstm_frames, cpu=in_kernel)


@run.defjvp
def _run_jvp(primals: Any, tangents: Any) -> Any:
    return jax.jvp(plain_lstm_frames, primals, tangents)


def _call_kernel(projected: Any, recurrent: Any, hidden: Any, cell: Any) -> Sequence[jax.Array]:
    """Runs one direction of an LSTM in the native kernel, which is batch-major and bidirectional.

    Args:
        projected: the inputs' contribution to the four gates, ``[time, batch, 4 size]``.
        recurrent: the matrix that multiplies the hidden state, ``[4 size, size]``.
        hidden: the initial hidden state, ``[batch, size]``.
        cell: the initial cell state, ``[batch, size]``.

    Returns:
        The hidden states and the cell states of all frames, each ``[time, batch, size]``.
    """
    time, batch, _ = projected.shape
    projected = _reorder_gates(projected).swapaxes(0, 1)[:, :, None]  # [batch, time, 1, 4 size]
    matrices = _reorder_gates(recurrent.T)[None]  # [1, size, 4 size]
    lengths = jnp.full(batch, time, jnp.int32)
    weights = cpu.Weights.of_floats(matrices)
    frames, _ = cpu.forward(weights, lengths, projected, (hidden[None], cell[None]))
    return frames.hidden[:, :, 0].swapaxes(0, 1), frames.cells[:, :, 0].swapaxes(0, 1)


def _reorder_gates(x: jax.Array) -> jax.Array:
    """Reorders the gates along the last axis, from ONNX's order to the kernel's."""
    input_gate, output_gate, forget_gate, candidate = jnp.split(x, 4, axis=-1)
    return jnp.concatenate([input_gate, forget_gate, candidate, output_gate], axis=-1)
