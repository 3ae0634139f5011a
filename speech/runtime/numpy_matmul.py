"""Matmuls in NumPy, or in native kernels for quantized weights.

The kernels (`core.kernels`) are available if gossamer was installed with a compiler;
they give exactly the same integer sums, without dequantizing the weights.

A quantized weight is `Coded`: codes with a scale for each *group* of consecutive inputs. A
quantized activation is `Codes`, with a scale for each *part*: an equal slice of its features, such
as one direction of a bidirectional LSTM. So groups belong to the weight, and parts to its input. A
`Site` is an activation's quantizer, and `numbers` are dequantized values.
"""

import functools
from typing import NamedTuple

import numpy as np

from ...core.kernels.cpp import library, numpy_calls
from ...core.quantization.files.packed_file import Coded

# From this many rows on, a float LSTM step is faster in BLAS, which reads the weight once for all
# rows, than in the kernel. Measured with 256 cells.
_MIN_BLAS_ROWS = 8


class State(NamedTuple):
    """Hidden and cell state, ``[rows, size]`` each; a row for each direction, or recording."""

    hidden: np.ndarray
    cell: np.ndarray


class Site(NamedTuple):
    """An activation quantizer: x -> clip(round(x / scale), low, high) scale."""

    scale: np.ndarray  # [], or one for each row [rows, 1]
    low: np.ndarray | int
    high: np.ndarray | int

    def codes(self, x: np.ndarray) -> np.ndarray:
        """Integer codes of float values ``[..., size]``."""
        # On the few rows of a search step, `np.clip` spends most of its time in Python.
        codes = x * (1 / self.scale)
        np.rint(codes, out=codes)
        np.maximum(codes, self.low, out=codes)
        return np.minimum(codes, self.high, out=codes)

    def __call__(self, x: np.ndarray) -> np.ndarray:
        """Fake-quantizes float values ``[..., size]``."""
        return self.codes(x) * self.scale

    def of_row(self, row: int) -> "Site":
        """Returns the scalar quantizer of one row, such as one direction of an LSTM.

        Each field has a value per row, or a single one for all rows, which the modulo selects.
        """
        return Site(*(np.ravel(field)[row % np.size(field)] for field in self))


class Codes(NamedTuple):
    """Quantized activations: integer codes, and one scale per equal part of a row."""

    whole: np.ndarray  # [rows, size], integers stored as float32
    scale: np.ndarray  # [parts] float32

    @property
    def numbers(self) -> np.ndarray:
        """The dequantized values."""
        return self.whole * np.repeat(self.scale, self.whole.shape[1] // len(self.scale))


Value = np.ndarray | Codes


class Weight:
    """A float or quantized matrix ``[in, out]`` that multiplies rows."""

    def __init__(self, stored: np.ndarray | Coded):
        """Keeps the stored matrix, and decides whether the native kernels can multiply by it.

        The kernels' weight layouts and calls are prepared on first use, and cached.
        """
        self._stored = stored
        # The number of groups of inputs that have their own scales; 0 for a float weight.
        self._groups = len(np.atleast_2d(stored.scale)) if isinstance(stored, Coded) else 0
        self._is_native = self._groups > 0 and library.load() is not None
        if isinstance(stored, Coded) and self._groups > 1:
            # The kernels need groups of equal size, a multiple of four.
            self._is_native &= len(stored.codes) % (4 * self._groups) == 0
        # The codes in the kernels' layout, by the number of separately scaled parts of the input.
        self._packed: dict[int, list[numpy_calls.Packed]] = {}
        # Prepared kernel calls, by the input's quantizer; a layer always passes the same one. The
        # key of a matmul is the bytes of its input's scales. The key of an LSTM recurrence is the
        # hidden state's (scale, lowest code, highest code), or () if that state is float.
        self._matmul_calls: dict[bytes, list[numpy_calls.Projection]] = {}
        self._lstm_calls: dict[tuple[float, ...], numpy_calls.Recurrence] = {}

    def __getstate__(self) -> dict[str, object]:
        """Leaves out the prepared calls, whose addresses hold only in this process."""
        return {**vars(self), "_matmul_calls": {}, "_lstm_calls": {}}

    def project(self, x: np.ndarray, bias: np.ndarray) -> np.ndarray:
        """``x W + b``; the kernel for quantized weights first quantizes each row of `x` to int8."""
        if not self._is_native:
            return x @ self._numbers + bias
        return numpy_calls.project(x, self._pack(1)[0], self._scale, bias)

    def multiply(self, x: Value) -> np.ndarray:
        """``x W``, ``[rows, in] -> [rows, out]``.

        If `x` is quantized too, the native kernels are available, and the weight has one group of
        scales, this is an exact integer matmul that is scaled afterwards. Otherwise `x` is float.
        """
        if not isinstance(x, Codes) or self._groups != 1 or not self._is_native:
            float_inputs = x.numbers if isinstance(x, Codes) else x
            if not self._is_native:
                return float_inputs @ self._numbers
            # The kernel dequantizes the weight; `rounds=False` leaves the inputs in float.
            return numpy_calls.project(float_inputs, self._pack(1)[0], self._scale, rounds=False)
        # Each part of `x` has its own scale, so it needs its own matmul: x W = x1 W1 + x2 W2.
        multiply_first_part, *other_calls = self._prepare_matmul_calls(x.scale)
        if not other_calls:
            # `x.whole` holds the integers, and `CODE_INPUTS` tells the kernel so.
            return multiply_first_part(x.whole, library.CODE_INPUTS)
        width = x.whole.shape[1] // len(x.scale)
        total = multiply_first_part(x.whole[:, :width], library.CODE_INPUTS)
        for part, multiply_part in enumerate(other_calls, start=1):
            part_codes = x.whole[:, part * width : (part + 1) * width]
            total += multiply_part(part_codes, library.CODE_INPUTS)
        return total

    def recur(self, z: np.ndarray, site: Site | None, state: State) -> tuple[np.ndarray, State]:
        """Runs an LSTM with this recurrent weight.

        Args:
            z: input projections, ``[frames, rows, 4 size]``.
            site: quantizer of the hidden state, with one scale.
            state: before the first frame.

        Returns:
            Hidden states ``[frames, rows, size]``, and the last state.
        """
        # The native kernel has two modes: all float, which beats BLAS only for a few rows, and all
        # integer, for a weight with one group of scales.
        if site is None and library.load() is not None and z.shape[1] < _MIN_BLAS_ROWS:
            outputs, *last = self._prepare_lstm_call(None)(z, *state)
            return outputs, State(*last)
        if site is not None and self._is_native and self._groups == 1:
            outputs, *last = self._prepare_lstm_call(site)(z, *state)
            return outputs, State(*last)
        # Otherwise, step in NumPy; `site(x)` quantizes and dequantizes.
        outputs = np.empty((*z.shape[:2], z.shape[2] // 4), np.float32)
        for frame, projected in enumerate(z):
            hidden = state.hidden if site is None else site(state.hidden)
            recurrent_term = hidden @ self._numbers if site is None else self.multiply(hidden)
            state = advance(projected + recurrent_term, state.cell)
            outputs[frame] = state.hidden
        return outputs, state

    def _prepare_matmul_calls(self, scales: np.ndarray) -> list[numpy_calls.Projection]:
        """Returns a cached integer matmul for each separately scaled part of the input.

        For a weight ``[512, out]`` and two input `scales`, the first multiplies by the weight's
        rows 0 to 255, and the second by the others. The caller adds up their results.
        """
        key = scales.tobytes()
        if key not in self._matmul_calls:
            weight_blocks = self._pack(len(scales))
            self._matmul_calls[key] = [
                # An integer sum is scaled by the input's scale times the weight's.
                numpy_calls.Projection(block, input_scale * self._scale)
                for block, input_scale in zip(weight_blocks, scales, strict=True)
            ]
        return self._matmul_calls[key]

    def _prepare_lstm_call(self, site: Site | None) -> numpy_calls.Recurrence:
        """Returns a cached native function that runs an LSTM with this recurrent weight.

        It multiplies in integers if `site` quantizes the hidden state, and in float for None.
        """
        key = tuple(map(float, site or ()))  # (scale, low, high), or empty
        if key in self._lstm_calls:
            return self._lstm_calls[key]
        if site is None:
            self._lstm_calls[key] = numpy_calls.Recurrence(self._numbers)
        else:
            (packed_weight,) = self._pack(parts=1)
            output_scale = site.scale * self._scale[0]  # the hidden state's times the weight's
            hidden_quantizer = float(1 / site.scale), float(site.low), float(site.high)
            self._lstm_calls[key] = numpy_calls.Recurrence(
                packed_weight, hidden_quantizer, output_scale
            )
        return self._lstm_calls[key]

    @functools.cached_property
    def _numbers(self) -> np.ndarray:
        """The matrix in float32, dequantized if it is stored as codes."""
        return self._stored.numbers if isinstance(self._stored, Coded) else self._stored

    @functools.cached_property
    def _scale(self) -> np.ndarray:
        """The scales of the codes, ``[groups, out]``."""
        assert isinstance(self._stored, Coded)
        shape = self._groups, self._stored.codes.shape[1]
        return np.ascontiguousarray(np.broadcast_to(self._stored.scale, shape))

    def _pack(self, parts: int) -> list[numpy_calls.Packed]:
        """The codes in the kernels' layout, split into `parts` equal blocks of inputs; cached."""
        assert isinstance(self._stored, Coded)
        codes, _, bits = self._stored
        if parts not in self._packed:
            self._packed[parts] = [numpy_calls.pack(part, bits) for part in np.split(codes, parts)]
        return self._packed[parts]


def advance(z: np.ndarray, cell: np.ndarray) -> State:
    """One LSTM step, from the gates' inputs `z` ``[rows, 4 size]``: input, forget, cell, output."""
    size = cell.shape[-1]
    gates = 0.5 * np.tanh(0.5 * z) + 0.5  # the logistic function
    candidate = np.tanh(z[..., 2 * size : 3 * size])
    cell = gates[..., size : 2 * size] * cell + gates[..., :size] * candidate
    return State(gates[..., 3 * size :] * np.tanh(cell), cell)
