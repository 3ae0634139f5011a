"""Speed perturbation in hundredths, as a polyphase filter that BLAS applies.

At the speed p / 100, output sample n is the recording, interpolated at the time n p / 100:

    y[n] = sum_k x[k] h(n p / 100 - k),    h: a sinc under a Kaiser window.

The weights repeat after 100 outputs and p inputs. So with the recording cut into rows that begin
p samples apart, a matmul gives rows of 100 outputs. Its matrix is banded: each of a few groups of
outputs gets a small matrix of its own, which covers only the inputs near that group.

Below 0.75 of the Nyquist frequency the error is under -85 dB; the filter passes half of the
amplitude at 0.97. soxr's filter is steeper, but takes three times as long.
"""

import functools
import math
from typing import NamedTuple

import numpy as np

from .augmentation import speed_perturb

SPEEDS_PER_UNIT = 100  # also the outputs after which the weights repeat
_GROUPS = 5  # of outputs; more groups multiply fewer zeros, but in smaller, slower matmuls
_ZERO_CROSSINGS = 16  # of the sinc, on each side
_CUTOFF = 0.97  # of the lower Nyquist frequency, so that little is aliased
_KAISER_BETA = 10.0  # for a stopband of -100 dB
# Multiplications up to which OpenBLAS stays in the calling thread. Beyond, its threads would spin
# on the cores of the other readers and of the step.
_SERIAL_MATMUL = 2**18


class _Filter(NamedTuple):
    """The weights of one speed."""

    weights: np.ndarray  # [groups, inputs, outputs of a group] float32
    lead: int  # inputs of the first group before the first output's time
    hop: int  # inputs from one group's first to the next one's


def change_speed(waveform: np.ndarray, sample_rate: int, speed: float) -> np.ndarray:
    """Returns a float32 recording ``[samples]`` at a speed, as ``[round(samples / speed)]``.

    At the speed 1.1, each row of 100 outputs advances by 110 inputs. The row is made in 5 groups of
    20 outputs, each by a matmul of a window of inputs with that group's weights; these windows
    begin 22 inputs apart. A speed that is no multiple of 0.01 goes to the slower `speed_perturb`.
    """
    period = round(speed * SPEEDS_PER_UNIT)  # p, the input samples for 100 outputs
    if speed == 1 or speed != period / SPEEDS_PER_UNIT:
        return speed_perturb(waveform, sample_rate, speed=speed)
    weights, lead, hop = _design_filter(period)
    _, num_inputs, group_size = weights.shape
    length = round(len(waveform) / speed)

    # Rows of 100 outputs, in chunks so small that BLAS multiplies each in the calling thread.
    num_rows = length // SPEEDS_PER_UNIT + 1
    num_chunks = math.ceil(num_rows * num_inputs * group_size / _SERIAL_MATMUL)
    chunk_rows = math.ceil(num_rows / num_chunks)
    # Zeros on both sides, since the first window begins `lead` samples before the recording and the
    # last ends after it.
    padded = np.zeros(num_chunks * chunk_rows * period + _GROUPS * hop + num_inputs, np.float32)
    padded[lead : lead + len(waveform)] = waveform

    # `windows[chunk, group, row]` is the inputs of one group of one row. They are overlapping views
    # of `padded`, which BLAS reads in place. Unlike `as_strided`, `np.ndarray` checks their bounds.
    shape = num_chunks, _GROUPS, chunk_rows, num_inputs
    strides_in_samples = chunk_rows * period, hop, period, 1
    strides = [stride * padded.itemsize for stride in strides_in_samples]
    windows = np.ndarray(shape, np.float32, padded, strides=strides)
    # The matmul writes through a transposed view, so that `result` is in the order of time.
    result = np.empty((num_chunks, chunk_rows, _GROUPS, group_size), np.float32)
    np.matmul(windows, weights, out=result.swapaxes(1, 2))
    return result.reshape(-1)[:length]


@functools.cache
def _design_filter(period: int) -> _Filter:
    """Computes the windowed-sinc weights that resample `period` input samples to 100 outputs.

    The outputs form 5 groups of 20. Each group reads its own window of inputs, which begins `hop`
    inputs after that of the group before. ``weights[group, i, j]`` is the weight of input i of that
    window in the group's output j.
    """
    speed = period / SPEEDS_PER_UNIT
    # A wider sinc has a lower cutoff, which faster playback needs against aliasing.
    filter_stretch = max(1.0, speed)
    radius = _ZERO_CROSSINGS * filter_stretch  # in inputs
    hop = round(period / _GROUPS)
    # Each output's time in input samples, less `group * hop`; [groups, 1, outputs of a group].
    times = speed * np.arange(SPEEDS_PER_UNIT).reshape(_GROUPS, 1, -1)
    times -= hop * np.arange(_GROUPS)[:, None, None]
    # The input positions within `radius` of any output of a group, on the same time axis.
    inputs = np.arange(math.floor(times.min() - radius) + 1, math.ceil(times.max() + radius))
    distances = times - inputs[:, None]  # [groups, inputs, outputs of a group]

    # A Kaiser window is I_0(beta sqrt(1 - (distance / radius)^2)), and 0 beyond the radius.
    radicand = np.maximum(0, 1 - (distances / radius) ** 2)
    window = np.where(radicand > 0, np.i0(_KAISER_BETA * np.sqrt(radicand)), 0)
    weights = window * np.sinc(_CUTOFF * distances / filter_stretch)
    weights /= weights.sum(axis=1, keepdims=True)  # unit gain for a constant signal
    return _Filter(weights.astype(np.float32), lead=int(-inputs[0]), hop=hop)
