"""Removes from each channel what it merely overhears of another.

The microphone of a call hears the far speaker over the loudspeaker, and that of an interview hears
the other guest. Such an echo is removed in three steps, for each excerpt of a recording:

1. The cross-correlation of two channels tells whether one repeats the other, and how much later.
2. A linear filter predicts the echo from its source, and the prediction is subtracted. That leaves
   the channel's own speech, also where both talk at once.
3. Where no more is left than the filter's usual error, the rest is replaced by background noise.
   A recognizer would understand even a faint echo.

A channel without an echo keeps its samples exactly.

References:
    C. Knapp and G. Carter, "The generalized correlation method for estimation of time delay", 1976.
    Y. Avargel and I. Cohen, "System identification in the short-time Fourier transform domain with
    crossband filtering", 2007.
"""

import collections
import itertools
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from ...core.kernels import blas
from . import excerpts

_EXCERPT_SECONDS = 20  # share one filter
_MARGIN_SECONDS = 1  # covers the longest delay and the length of the filter
_MAX_DELAY_SECONDS = 0.5
_MAX_SOURCES = 4  # whose echoes are removed from one channel; bounds the time for many channels
_HOP_SECONDS = 0.032
_HOPS_PER_FRAME = 4
_EARLY_TAPS, _LATE_TAPS = 2, 12  # frames before and after the delay: 0.4 s of reverberation
_BINS_AT_ONCE = 64  # bounds the memory of the least squares
_DRIFTS = np.linspace(-150e-6, 150e-6, 101)  # of one clock against another; quartz is within these
_DRIFT_GROUP_FRAMES = 16
_DRIFT_BINS = 256  # up to 2 kHz

# Chosen on simulated rooms with reverberation times of 0.2 to 0.8 s.
_MIN_PROMINENCE = 12.0  # of a correlation peak, in standard deviations
_RIDGE = 1e-3  # relative to the source's power at a frequency
_MIN_WEIGHTED_POWER = 1e-3  # of the mean power; quieter frames get no more weight in the fit
_ERROR_QUANTILE = 0.3  # of the frames with an echo; those below it are taken to hold nothing else
_ABOVE_ERROR = 8.0  # factor of power by which own sound exceeds the filter's usual error
_MAX_ERROR = 1.0  # a residual with this share of the echo's power always counts as own sound
_NOISE_QUANTILE = 0.1  # of all frames; those below it are the background
_ABOVE_NOISE = 3.0  # factor of power by which sound exceeds the background
_DECAY = 0.7  # of the echo's power per frame, for the reverberation that outlasts the filter
_MIN_OWN_FRAMES = 3  # in a row; the filter's errors at onsets are shorter
_HANGOVER_FRAMES = 8  # are kept on either side of own sound, for its weak consonants


class Echo(NamedTuple):
    """The evidence that one channel repeats another."""

    prominence: float  # of the correlation peak, in standard deviations
    source: int  # index of the channel that has the sound first
    target: int  # index of the channel that repeats it
    delay: int  # samples


def remove(blocks: Iterable[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Passes on blocks ``[samples, channels]`` without the echoes of channels in each other."""
    size, margin = _EXCERPT_SECONDS * sample_rate, _MARGIN_SECONDS * sample_rate
    for samples, core in excerpts.regroup(blocks, size, margin):
        cleaned, num_sources = samples.copy(), collections.Counter()
        # Each step takes its source as cleaned so far. So two channels cannot both lose a sound
        # on the grounds that the other has it.
        for _, source, target, delay in find_echoes(samples, sample_rate):
            num_sources[target] += 1
            if num_sources[target] > _MAX_SOURCES:
                continue
            delayed = np.pad(cleaned[:, source], (delay, 0))[: len(samples)]
            cleaned[:, target] = _cancel(cleaned[:, target], delayed, sample_rate)
        yield cleaned[core]


def find_echoes(samples: np.ndarray, sample_rate: int) -> list[Echo]:
    """Finds the echoes among the channels of ``[samples, channels]``, clearest first (GCC-PHAT)."""
    max_delay = round(_MAX_DELAY_SECONDS * sample_rate)
    if len(samples) < 2 * max_delay:
        return []
    # Fading keeps the edges, which all channels share, from correlating.
    position = np.arange(len(samples), dtype=np.float32)
    fade = np.minimum(1, np.minimum(position, position[::-1]) / (_HOP_SECONDS * sample_rate))
    fft_size = 1 << (len(samples) + max_delay).bit_length()
    spectra = (np.fft.rfft(fade * channel, fft_size) for channel in samples.T)
    phases = [spectrum / (np.abs(spectrum) + 1e-12) for spectrum in spectra]
    energies = np.square(np.diff(samples, axis=0)).sum(0)
    loudest_first = [int(index) for index in np.argsort(-energies) if energies[index] > 0]

    echoes, delays = [], np.arange(max_delay)
    for louder, fainter in itertools.combinations(loudest_first, 2):
        correlation = np.abs(np.fft.irfft(phases[fainter] * phases[louder].conj()))
        forward, backward = correlation[delays], correlation[-delays]
        deviation = np.sqrt(np.square([forward, backward]).mean()) + 1e-12
        backward[0] = 0  # without any delay, the louder channel is the source
        for source, target, peaks in ((louder, fainter, forward), (fainter, louder, backward)):
            prominence = float(peaks.max() / deviation)
            if prominence > _MIN_PROMINENCE:
                echoes.append(Echo(prominence, source, target, int(peaks.argmax())))
    return sorted(echoes, reverse=True)


def _cancel(target: np.ndarray, source: np.ndarray, sample_rate: int) -> np.ndarray:
    """Cancels the echo of `source` in `target`; both are ``[samples]``, and aligned in time."""
    hop = round(_HOP_SECONDS * sample_rate)
    heard, played = _stft(target, hop), _stft(source, hop)
    played = _follow_drift(heard, played)
    # Weighting by the inverse residual lets the frames without own speech decide the filter.
    with blas.single_threaded():  # on these small matrices, threads mostly wait for each other
        echo = _predict(heard, played, _power(heard))
        echo = _predict(heard, played, _power(heard - echo))
    residual = heard - echo

    is_background = _power(residual) <= np.quantile(_power(residual), _NOISE_QUANTILE)
    background = residual[:, is_background]
    is_echo = _find_echo_only(_power(residual), _power(echo), float(_power(background).mean()))
    if not is_echo.any():
        return target
    # Digital silence would make the room's own noise seem a loud sound when it returns.
    noise = _stft(np.random.default_rng(0).standard_normal(len(target), np.float32), hop)
    noise *= np.sqrt(_power(background.T) / _power(noise.T))[:, None]
    return _inverse_stft(np.where(is_echo, noise, residual), hop)[: len(target)]


def _follow_drift(heard: np.ndarray, played: np.ndarray) -> np.ndarray:
    """Puts `played` on the clock of `heard`; both are ``[bins, frames]``.

    A loudspeaker and a microphone with a clock each let the delay creep, which no fixed filter
    follows. That turns the phase of each frequency steadily. The drift is the one whose removal
    makes the cross-spectra of all times add up best.
    """
    radians_per_hop = 2 * np.pi * np.arange(len(heard)) / _HOPS_PER_FRAME  # of each frequency
    hops = np.arange(heard.shape[1]) - heard.shape[1] / 2
    cross = heard * played.conj()
    cross /= np.sqrt(np.abs(cross)) + 1e-12  # so that a few loud frames do not decide

    # It is enough to try the lower frequencies, and groups of frames.
    starts, low = np.arange(0, len(hops), _DRIFT_GROUP_FRAMES), slice(_DRIFT_BINS)
    groups = np.add.reduceat(cross[low], starts, axis=1)
    angles = np.outer(radians_per_hop[low], hops[starts])
    coherences = [np.abs((groups * np.exp(1j * drift * angles)).sum(1)).sum() for drift in _DRIFTS]
    drift = _DRIFTS[np.argmax(coherences)]
    return played * np.exp(-1j * drift * np.outer(radians_per_hop, hops)).astype(played.dtype)


def _predict(heard: np.ndarray, played: np.ndarray, variances: np.ndarray) -> np.ndarray:
    """Predicts `heard` from `played` by a filter at each frequency, fitted by least squares.

    Both are ``[bins, frames]``; a frame counts with the inverse of its entry in `variances`.
    """
    weights = 1 / (variances / (_power(heard).mean() + 1e-20) + _MIN_WEIGHTED_POWER)
    num_taps = _LATE_TAPS + 1 + _EARLY_TAPS
    padded = np.pad(played, ((0, 0), (_LATE_TAPS, _EARLY_TAPS)))
    echo = np.empty_like(heard)
    for first in range(0, len(heard), _BINS_AT_ONCE):
        bins = slice(first, first + _BINS_AT_ONCE)
        taps = sliding_window_view(padded[bins], num_taps, axis=1).copy()  # [bins, frames, taps]
        weighted = (taps.conj() * weights[:, None]).swapaxes(1, 2)
        covariance = weighted @ taps
        ridge = _RIDGE * covariance[:, :1, :1].real + 1e-12
        correlation = weighted @ heard[bins, :, None]
        filters = np.linalg.solve(covariance + ridge * np.eye(num_taps), correlation)
        echo[bins] = (taps @ filters.astype(taps.dtype))[..., 0]
    return echo


def _find_echo_only(residual: np.ndarray, echo: np.ndarray, noise: float) -> np.ndarray:
    """Marks the frames ``[frames]`` with an echo and no sound of the channel's own.

    Args:
        residual: ``[frames]``, the power that is left after the echo was subtracted.
        echo: ``[frames]``, the power that was subtracted.
        noise: the power of the background.
    """
    lasting = np.array(list(itertools.accumulate(echo, lambda old, new: max(_DECAY * old, new))))
    has_echo = lasting > noise + 1e-20
    if not has_echo.any():
        return has_echo
    usual_error = np.quantile(residual[has_echo] / lasting[has_echo], _ERROR_QUANTILE)
    threshold = min(_ABOVE_ERROR * usual_error, _MAX_ERROR) * lasting + _ABOVE_NOISE * noise
    is_unexplained = residual > threshold
    is_unexplained[-_HOPS_PER_FRAME - _EARLY_TAPS :] = False  # no filter predicts the abrupt end
    is_own = ~_widen(~is_unexplained, _MIN_OWN_FRAMES // 2)
    return _widen(has_echo, _HANGOVER_FRAMES) & ~_widen(is_own, _HANGOVER_FRAMES)


def _widen(flags: np.ndarray, reach: int) -> np.ndarray:
    """Marks the frames ``[frames]`` that have a set flag within `reach` frames."""
    return sliding_window_view(np.pad(flags, reach), 2 * reach + 1).sum(1) > 0


def _power(spectra: np.ndarray) -> np.ndarray:
    """Returns the mean squared magnitude of each column."""
    return np.square(np.abs(spectra)).mean(0)


def _window(hop: int) -> np.ndarray:
    """Returns a Hann window whose overlapping squares add up to 1."""
    window = np.hanning(_HOPS_PER_FRAME * hop + 1)[:-1]
    return (window / np.sqrt(np.square(window).sum() / hop)).astype(np.float32)


def _stft(waveform: np.ndarray, hop: int) -> np.ndarray:
    """Computes the short-time Fourier transform ``[bins, frames]``, padded to be invertible."""
    size = _HOPS_PER_FRAME * hop
    frames = sliding_window_view(np.pad(waveform, size), size)[::hop]
    return np.ascontiguousarray(np.fft.rfft(frames * _window(hop)).T, np.complex64)


def _inverse_stft(spectra: np.ndarray, hop: int) -> np.ndarray:
    """Returns the waveform of ``[bins, frames]`` by overlap-add, followed by some padding."""
    frames = np.fft.irfft(spectra.T) * _window(hop)
    hops = np.zeros((len(frames) + _HOPS_PER_FRAME, hop), np.float32)
    for index, part in enumerate(np.split(frames, _HOPS_PER_FRAME, axis=1)):
        hops[index : index + len(frames)] += part
    return hops[_HOPS_PER_FRAME:].ravel()
