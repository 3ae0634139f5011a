"""Makes one channel of several that hear the same speech, by following the one that hears best.

Reverberation gives each microphone of a room another waveform, so channels are compared by their
spectrograms. Noise and reverberation fill the valleys between syllables, so the best channel is the
one whose envelope varies most.

References:
    M. Wolf and C. Nadeu, "Channel selection measures for multi-microphone speech recognition",
    Speech Communication 57, 2014.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from ...core.kernels import blas
from . import excerpts
from .excerpts import Excerpt

_FRAME_SECONDS = 0.064  # resolves the harmonics of a voice
_HOP_SECONDS = 0.016
_BINS = slice(12, 220)  # of such a frame: 190 to 3,400 Hz, which a telephone passes too
_BANDS = 13  # of equal width, each with an envelope
_FADE_SECONDS = 0.02  # from one channel to another

# Chosen on simulated rooms with reverberation times of 0.2 to 0.8 s.
_FLOOR = 0.1  # of the mean power at a frequency; what is below depends on noise and reverberation
_SMOOTHED_FRAMES = 5  # are averaged, since reverberation makes single ones fluctuate
_MIN_LIKENESS = 0.45  # correlation of spectrograms; one talker had above 0.55, two below 0.25
_ABOVE_BACKGROUND = 2.0  # factor between loud and quiet frames, from which a channel has sound
_LOUD_QUANTILE, _QUIET_QUANTILE = 0.95, 0.1
_MIN_POWER = 1e-9  # -90 dB of full scale, the last bit of 16
_SWITCH_FACTOR = 1.2  # by which a channel must be clearer to take over
_TIE_FACTOR = 1.01  # within which channels are equally clear, as exact copies are


class Comparison(NamedTuple):
    """What the channels hear in about a second."""

    power: np.ndarray  # [channels], in the band of speech
    has_sound: np.ndarray  # [channels], False for silence and steady noise
    clarity: np.ndarray  # [channels], the envelope variance; 0 without sound
    is_alike: np.ndarray  # [channels, channels], whether two hear the same


def compare_all(
    blocks: Iterable[np.ndarray], sample_rate: int
) -> Iterator[tuple[Excerpt, Comparison]]:
    """Cuts blocks ``[samples, channels]`` into seconds, and compares the channels around each."""
    for second in excerpts.regroup(blocks, sample_rate, sample_rate // 2):
        yield second, _compare(second.samples, sample_rate)


def find_best(seconds: Sequence[Comparison]) -> int:
    """Finds the index of the channel that hears best; of equal ones, the loudest."""
    clarity = np.sum([second.clarity for second in seconds], axis=0)
    power = np.sum([second.power for second in seconds], axis=0)
    # A channel that only crackles has a lively envelope too, but no other hears the same.
    is_shared = np.any([second.is_alike.sum(0) > 1 for second in seconds], axis=0)
    if is_shared.any():
        clarity, power = clarity * is_shared, power * is_shared
    return int(np.argmax(power * (_TIE_FACTOR * clarity >= clarity.max())))


def merge(blocks: Iterable[np.ndarray], sample_rate: int, first: int) -> Iterator[np.ndarray]:
    """Turns blocks ``[samples, channels]`` into ``[samples, 1]``.

    Whatever other channels hold of their own is mixed in, so that no speech is lost.

    Args:
        blocks: the recording.
        sample_rate: in Hz.
        first: index of the channel to begin with.
    """
    current, fade_samples = first, round(_FADE_SECONDS * sample_rate)
    for (samples, core), comparison in compare_all(blocks, sample_rate):
        second, previous = samples[core], current
        rivals = comparison.clarity * comparison.is_alike[current]
        if rivals.max() > _SWITCH_FACTOR * comparison.clarity[current]:
            current = int(rivals.argmax())
        best = _cross_fade(second[:, previous], second[:, current], fade_samples)
        mixed = best + second[:, _find_independent(comparison, current)].sum(1)
        yield np.clip(mixed, -1, 1)[:, None]


def _compare(samples: np.ndarray, sample_rate: int) -> Comparison:
    """Compares the channels of ``[samples, channels]``; only `power` depends on their gains."""
    size, hop = round(_FRAME_SECONDS * sample_rate), round(_HOP_SECONDS * sample_rate)
    padded = np.pad(samples.T, ((0, 0), (0, max(0, size + _SMOOTHED_FRAMES * hop - len(samples)))))
    frames = sliding_window_view(padded, size, axis=1)[:, ::hop]
    spectra = np.fft.rfft(frames * np.hanning(size).astype(np.float32), norm="ortho")[..., _BINS]
    powers = np.square(np.abs(spectra))  # [channels, frames, bins]

    bands = np.stack([band.sum(2) for band in np.array_split(powers, _BANDS, axis=2)], axis=2)
    envelopes = np.cbrt(bands / (bands.mean(1, keepdims=True) + _MIN_POWER))
    # Each band counts the same, so that a rumble does not hide the speech above it.
    levels = (envelopes**3).mean(2)
    loud, quiet = np.quantile(levels, [_LOUD_QUANTILE, _QUIET_QUANTILE], axis=1)
    power = powers.mean((1, 2))
    has_sound = (loud > _ABOVE_BACKGROUND * quiet) & (power > _MIN_POWER)
    clarity = envelopes.var(1).mean(1) * has_sound
    return Comparison(power, has_sound, clarity, _correlate(powers) > _MIN_LIKENESS)


def _correlate(powers: np.ndarray) -> np.ndarray:
    """Correlates spectrograms ``[channels, frames, bins]``, to ``[channels, channels]``.

    Without the mean of each frequency and of each frame, the pattern of harmonics and formants is
    left. Two talkers differ in it even if they start and stop together.
    """
    smoothed = sliding_window_view(powers, _SMOOTHED_FRAMES, axis=1).mean(-1)
    patterns = np.log(smoothed / (smoothed.mean(1, keepdims=True) + _MIN_POWER) + _FLOOR)
    patterns -= patterns.mean(1, keepdims=True)
    weights = patterns.std(1, keepdims=True)  # low at frequencies that hold only noise
    patterns -= patterns.mean(2, keepdims=True)
    vectors = (weights * patterns).reshape(len(patterns), -1)
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True) + 1e-6
    with blas.single_threaded():  # too small a product to wake threads for
        return vectors @ vectors.T


def _find_independent(comparison: Comparison, current: int) -> list[int]:
    """Finds the clearest channel for each sound that the current channel does not hear."""
    taken = [current]
    for channel in np.argsort(-comparison.clarity):
        is_new = channel != current and not comparison.is_alike[channel, taken].any()
        if is_new and comparison.has_sound[channel]:
            taken.append(int(channel))
    return taken[1:]


def _cross_fade(old: np.ndarray, new: np.ndarray, fade_samples: int) -> np.ndarray:
    """Goes from one waveform over to another, where the two are quietest."""
    usable = len(old) // fade_samples * fade_samples
    if not usable:
        return new
    energies = (np.square(old) + np.square(new))[:usable].reshape(-1, fade_samples).sum(1)
    start = int(energies.argmin()) * fade_samples
    share = np.clip((np.arange(len(old), dtype=np.float32) - start) / fade_samples, 0, 1)
    return old + share * (new - old)
