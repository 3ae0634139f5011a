"""The native matmul and LSTM for NumPy's arrays, without JAX.

Weights stay packed, in four or eight bits, and are unpacked in registers. A row is one input
vector. `site` is (1 / scale, lowest code, highest code) of the quantizer of an LSTM's hidden state.
"""

import ctypes
import os
from typing import NamedTuple

import numpy as np

from ...guards import resources
from . import library
from .library import CODE_INPUTS, FLOAT_INPUTS, MAX_INPUTS, ROUNDED_INPUTS
from .lines import LINE, pack_lines, shape_of_lines

HUGE_PAGE = 2 << 20  # bytes


class Packed(NamedTuple):
    """Codes of a weight ``[inputs, outputs]`` in the layout of the kernels."""

    lines: np.ndarray  # [blocks, lines, 64] uint8
    bits: int  # 4 or 8
    shape: tuple[int, ...]  # (inputs, outputs)


class _Weight(ctypes.Structure):
    """`Weight` of calls.h."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("lines", "steps", "scales", "bias")),
        *((name, ctypes.c_int) for name in ("bits", "inputs", "outputs", "group")),
        ("epilogue", ctypes.c_void_p),
    )


class _Inputs(ctypes.Structure):
    """`Inputs` of calls.h."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("numbers", "smoothing")),
        *((name, ctypes.c_int) for name in ("rows", "kind", "rotation", "stepped_bits")),
    )


def pack(codes: np.ndarray, bits: int) -> Packed:
    """Packs signed integers ``[inputs, outputs]`` of 2 to 8 bits; see products.cpp for the layout.

    Up to 4 bits take half a byte.
    """
    bits = 4 if bits <= 4 else 8
    return Packed(_align(pack_lines(np.asarray(codes), bits, np)), bits, codes.shape)


def multiply(x: np.ndarray, weight: Packed) -> np.ndarray:
    """Multiplies integer inputs by a packed weight; ``[rows, outputs]``, exact below 2^24.

    `x` is ``[rows, inputs]`` float32, integers that span at most 255.
    """
    return Projection(weight)(x, CODE_INPUTS)


def project(
    x: np.ndarray,
    weight: Packed,
    scale: np.ndarray,
    bias: np.ndarray | None = None,
    *,
    rounds: bool = True,
) -> np.ndarray:
    """``x W + b`` for float inputs, ``[rows, outputs]`` float32; multithreaded if large enough.

    Args:
        x: ``[rows, inputs]``.
        weight: the packed codes.
        scale: ``[groups, outputs]``; several groups must have equal size, a multiple of four.
        bias: ``[outputs]``.
        rounds: whether to quantize each row to 8 bits with its own scale, which is more than twice
            as fast; otherwise the weight is dequantized.
    """
    return Projection(weight, scale, bias)(x, ROUNDED_INPUTS if rounds else FLOAT_INPUTS)


def run_lstm(
    projected: np.ndarray,
    recurrent: Packed | np.ndarray,
    hidden: np.ndarray,
    cell: np.ndarray,
    *,
    site: tuple[float, float, float] = (1.0, 0.0, 0.0),
    scale: np.ndarray | float = 1.0,
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The recurrence of an LSTM layer.

    Args:
        projected: ``[frames, rows, 4 size]`` float32, the gates in the order input, forget,
            candidate, output.
        recurrent: ``[size, 4 size]``, codes or floats.
        hidden: ``[rows, size]`` before the first frame.
        cell: ``[rows, size]`` before the first frame.
        site: ``(inverse, low, high)`` of hidden codes, if any: clip(round(inverse h), low, high).
        scale: of products of codes, ``[4 size]``.

    Returns:
        Hidden states ``[frames, rows, size]``, and the hidden and cell state after the last frame.
    """
    return Recurrence(recurrent, site, scale)(projected, hidden, cell)


class Recurrence:
    """`run_lstm` with a fixed weight, which is checked once: a beam search makes many calls."""

    def __init__(
        self,
        recurrent: Packed | np.ndarray,
        site: tuple[float, float, float] = (1.0, 0.0, 0.0),
        scale: np.ndarray | float = 1.0,
    ):
        """Checks the weight and stores its addresses; `run_lstm` describes the arguments."""
        if isinstance(recurrent, Packed):
            _check_lines(recurrent)
        else:
            numbers = np.ascontiguousarray(recurrent, np.float32)
            # A width of 32 bits tells the kernel that these are floats.
            recurrent = Packed(numbers, 32, recurrent.shape)
        self._size = size = recurrent.shape[0]
        _check_shape("recurrent", recurrent.shape, (size, 4 * size))
        scale = np.ascontiguousarray(np.broadcast_to(scale, 4 * size), np.float32)
        self._arrays = recurrent.lines, scale  # keeps their addresses valid
        # The first arguments of the kernel `lstm`; `run_lstm` describes `site`.
        self._weight = _at(recurrent.lines), recurrent.bits, _at(scale), *map(ctypes.c_float, site)

    def __call__(
        self, projected: np.ndarray, hidden: np.ndarray, cell: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Returns the hidden states of all frames, and the last hidden and cell state."""
        kernels = library.load()
        assert kernels is not None
        frames, rows, _ = projected.shape
        size = self._size
        projected = np.ascontiguousarray(projected, np.float32)
        _check_shape("projected", projected.shape, (frames, rows, 4 * size))
        _check_shape("hidden", hidden.shape, (rows, size))
        _check_shape("cell", cell.shape, (rows, size))
        # One array holds [hidden, cell, *outputs], since asking NumPy for an address takes as long
        # as a small matmul. The kernel updates the two states in place.
        results = np.empty((2 + frames, rows, size), np.float32)
        results[0], results[1] = hidden, cell
        first, stride = results.ctypes.data, results.strides[0]
        # The addresses of the hidden state, the cell state and the first frame's output.
        addresses = [ctypes.c_void_p(first + index * stride) for index in range(3)]
        kernels.lstm(*self._weight, _at(projected), frames, rows, size, *addresses)
        return results[2:], results[0], results[1]


class Projection:
    """`project` with a fixed weight, whose sizes are checked once; the kernel trusts them."""

    def __init__(
        self, weight: Packed, scale: np.ndarray | None = None, bias: np.ndarray | None = None
    ):
        """Checks the sizes and builds the kernel's struct; `project` describes the arguments."""
        _check_lines(weight)
        self.shape = inputs, outputs = weight.shape
        groups = 1
        if scale is not None:
            scale, groups = np.ascontiguousarray(scale, np.float32), max(len(scale), 1)
            _check_shape("scale", scale.shape, (groups, outputs))
            if groups > 1 and inputs % (4 * groups):
                raise ValueError(
                    f"`scale` must be for equal groups of a multiple of four of the {inputs} "
                    f"inputs, got {groups} groups."
                )
        if bias is not None:
            bias = np.ascontiguousarray(bias, np.float32)
            _check_shape("bias", bias.shape, (outputs,))
        sizes = weight.bits, inputs, outputs, inputs // groups
        self.lines, self.scale, self.bias = weight.lines, scale, bias  # keeps the addresses valid
        # None: this weight has no `steps`, the integer scales that groups of inputs may have.
        self.pointer = ctypes.byref(_Weight(_at(weight.lines), None, _at(scale), _at(bias), *sizes))
        self.threads = _cores()

    def __call__(self, x: np.ndarray, kind: int) -> np.ndarray:
        """Returns ``x W + b`` for inputs of some `kind`, such as `CODE_INPUTS`."""
        return _project(x, self, kind)


def _project(x: np.ndarray, weight: Projection, kind: int) -> np.ndarray:
    """Checks the size of the inputs, and calls the kernel."""
    kernels = library.load()
    assert kernels is not None
    inputs, outputs = weight.shape
    x = np.ascontiguousarray(x, np.float32)
    _check_shape("x", x.shape, (len(x), inputs))
    y = np.empty((len(x), outputs), np.float32)
    # The inputs are neither smoothed (None) nor rotated (a block size of 1).
    inputs_struct = ctypes.byref(_Inputs(_at(x), None, len(x), kind, 1))
    kernels.project_alone(weight.pointer, inputs_struct, _at(y), weight.threads)
    return y


def _align(lines: np.ndarray) -> np.ndarray:
    """Copies bytes to the start of a cache line or, if they are many, of a huge page.

    NumPy aligns to 16 bytes, so each line of a weight would straddle two cache lines.
    """
    # NumPy asks Linux for huge pages from this size on, and gets them for the aligned part only.
    boundary = HUGE_PAGE if lines.size >= 2 * HUGE_PAGE else LINE
    buffer = np.empty(lines.size + boundary, np.uint8)
    start = -buffer.ctypes.data % boundary  # bytes up to the next multiple of `boundary`
    aligned = buffer[start : start + lines.size].reshape(lines.shape)
    aligned[...] = lines
    return aligned


def _check_lines(weight: Packed) -> None:
    """Raises unless a packed weight has the dtype and size that the kernels will read."""
    lines, bits, (inputs, outputs) = weight
    if bits not in (4, 8) or lines.dtype != np.uint8 or not lines.flags.c_contiguous:
        raise ValueError(f"`weight` must be what `pack` gives, got {bits} bits in {lines.dtype}.")
    if not 0 < inputs <= MAX_INPUTS or outputs < 1:
        raise ValueError(
            f"`weight` must have outputs and 1 to {MAX_INPUTS} inputs, got {weight.shape}."
        )
    _check_shape("weight.lines", lines.shape, shape_of_lines(inputs, outputs, bits))


def _check_shape(name: str, shape: tuple[int, ...], expected: tuple[int, ...]) -> None:
    if tuple(shape) != expected:
        raise ValueError(f"`{name}` must have the shape {expected}, got {tuple(shape)}.")


def _cores() -> int:
    """The cores available to this process, at most OMP_NUM_THREADS."""
    cores = resources.count_cores()
    limit = os.environ.get("OMP_NUM_THREADS", "")
    return min(cores, int(limit)) if limit.isdecimal() else cores


def _at(array: np.ndarray | None) -> ctypes.c_void_p:
    """The address of an array's data; a null pointer for None."""
    return ctypes.c_void_p(None if array is None else array.ctypes.data)
