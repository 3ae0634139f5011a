"""Operands of the kernels of GPUs and TPUs, their product in NumPy, and a model of a GPU."""

import types

import jax
import jax.numpy as jnp
import numpy as np
import scipy.linalg
from jax.experimental import pallas

from gossamer.core.kernels.matmul.check import make_up_operands
from gossamer.core.kernels.matmul.layout import PackedCodes
from gossamer.core.kernels.matmul.operands import Format, Operands
from gossamer.core.quantization._tracing.stored import quantize_inputs


def draw(matrices, rows, inputs, outputs, bits, rotation):
    """Operands, their format, and their product; without a rotation, no smoothing and no steps."""
    random = np.random.default_rng(0)
    most = 2 ** (bits - 1)
    weights = codes = random.integers(-most, most, (matrices, inputs, outputs))
    steps = None
    if bits == 4 and rotation > 1:
        steps = random.integers(-15, 16, (matrices, inputs // 32, outputs))
        weights = codes * np.repeat(steps, 32, axis=1)
    packed = PackedCodes.of(codes, bits, steps)
    smoothing = jnp.empty((matrices, inputs)) if rotation > 1 else None
    x, scale = jnp.empty((matrices, rows, inputs)), jnp.empty((matrices, 1, outputs))
    format = Format(bits, rotation, quantize_inputs)
    operands = make_up_operands(Operands(x, packed.lines, packed.steps, scale, smoothing), format)
    operands = operands._replace(lines=packed.lines, steps=packed.steps)

    smoothed = operands.x * (1 if operands.smoothing is None else operands.smoothing[:, None])
    rotated = (smoothed.reshape(-1, rotation) @ scipy.linalg.hadamard(rotation)).reshape(x.shape)
    row_scales = (np.abs(rotated).max(-1, keepdims=True) / 127).astype(np.float32)
    sums = np.rint(rotated / row_scales).astype(np.int64) @ weights
    return operands, format, sums.astype(np.float32) * (row_scales * operands.scale)


def _launch(kernel, programs, results, shared=()):
    def run(*refs):
        kernel(pallas.program_id(0), *refs)

    # Shared memory is one more result here, since programs run one after the other.
    call = pallas.pallas_call(run, [*results, *shared], grid=(programs,), interpret=True)
    return lambda *arrays: call(*arrays)[: len(results)]


def _in_numpy(function, like, *arrays):
    """Runs an instruction on the host: it can raise there, and XLA need not fuse long chains."""
    result = jax.ShapeDtypeStruct(like.shape, like.dtype)
    return jax.pure_callback(lambda *arrays: function(*map(np.array, arrays)), result, *arrays)


def _load(ref, index):
    def load(memory, index):
        assert 0 <= index.min() <= index.max() < len(memory)
        return memory[index]

    return _in_numpy(load, jax.ShapeDtypeStruct(index.shape, ref.dtype), ref[...], index)


def _store(ref, index, value):
    def store(memory, index, value):
        assert 0 <= index.min() <= index.max() < len(memory)
        memory[index] = value
        assert np.array_equal(memory[index], value, equal_nan=True), "threads disagree"
        return memory

    ref[...] = _in_numpy(store, ref, ref[...], index, value)


def _exchange(value, distance):
    assert distance < 32
    return _in_numpy(lambda value: value[np.arange(128) ^ distance], value, value)


def _multiply_add(a, b, c):
    """The layouts of NVIDIA's "Matrix Fragments for mma.m16n8k32"; w: warp, lane = 4 g + t."""

    def multiply(a, b):
        left = a.view(np.int8).reshape(2, 2, 4, 8, 4, 4)  # input // 16, row // 8, w, g, t, byte
        right = b.view(np.int8).reshape(2, 4, 8, 4, 4)  # input // 16, w, column, t, byte
        product = np.einsum("klwgtb,kwntb->lwgn", left, right, dtype=np.int32)
        return product.reshape(2, 4, 8, 4, 2).transpose(0, 4, 1, 2, 3).reshape(4, 128)

    a, b, c = map(jnp.stack, (a, b, c))
    return list(c + _in_numpy(multiply, c, a, b))


# The module `mosaic`, for Pallas's interpreter.
MOSAIC = types.SimpleNamespace(
    launch=_launch,
    thread_index=lambda: jnp.arange(128),
    load=_load,
    store=_store,
    synchronize=lambda: None,
    exchange=_exchange,
    multiply_add=_multiply_add,
)
