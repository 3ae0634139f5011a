"""The features of Whisper, for arrays of NumPy and of JAX.

    log_mel   = log max(|DFT(w x)|^2 M, epsilon)           80 filters, frames of 25 ms every 10 ms
    features  = max(log10 of that, its maximum - 8) / 4 + 1

Whisper expects 16 kHz. At other rates the same frequencies are analyzed, and powers are scaled to
match 16 kHz; filters above the Nyquist frequency see silence.

References:
    A. Radford et al., "Robust Speech Recognition via Large-Scale Weak Supervision", 2022,
        arXiv:2212.04356.
"""

import math
from functools import lru_cache
from typing import Any

import numpy as np

from .filter_bank import frame_size, slaney_filters

FILTERS = 80
RATE = 16000  # samples per second that Whisper expects
POWER_FLOOR = 1e-10
RANGE = 8.0  # dynamic range kept below a recording's maximum, in powers of ten


def log_mel(waveform: Any, paddings: Any, sample_rate: int) -> tuple[Any, Any]:
    """Logarithms of mel energies.

    Args:
        waveform: ``[..., samples]`` in [-1, 1], of at least one frame.
        paddings: ``[..., samples]``, 1 at padded samples.
        sample_rate: samples per second.

    Returns:
        ``[..., frames, 80]``, zero at padded frames, and the paddings of frames.
    """
    xp = waveform.__array_namespace__()  # numpy or jax.numpy
    window, hop = frame_size(sample_rate)
    analysis, filters = _constants(sample_rate, window)
    starts = hop * np.arange(1 + (waveform.shape[-1] - window) // hop)
    spectrum = waveform[..., starts[:, None] + np.arange(window)] @ analysis
    power = spectrum[..., : len(filters)] ** 2 + spectrum[..., len(filters) :] ** 2
    energies = xp.log(xp.maximum(power @ filters, np.float32(POWER_FLOOR)))
    paddings = paddings[..., starts + window - 1]
    return xp.where(paddings[..., None] == 0, energies, np.float32(0)), paddings


def normalize(energies: Any, paddings: Any) -> Any:
    """Normalizes `log_mel` energies ``[..., frames, 80]`` as Whisper does; padded frames are 0."""
    xp = energies.__array_namespace__()  # numpy or jax.numpy
    valid, low = paddings[..., None] == 0, np.float32(math.log(POWER_FLOOR))
    powers = xp.where(valid, energies, low) * np.float32(1 / math.log(10))
    loudest = xp.max(powers, axis=(-2, -1), keepdims=True)
    return xp.where(valid, xp.maximum(powers, loudest - RANGE) / 4 + 1, np.float32(0))


def window(waveform: np.ndarray, frames: int, filters: int = FILTERS) -> np.ndarray:
    """The input of Whisper itself: centered frames of a recording that is padded with silence.

    Args:
        waveform: ``[samples]`` at 16 kHz, no longer than the frames.
        frames: of 10 ms; Whisper was trained on 3,000.
        filters: 80, or 128 from large-v3 on.

    Returns:
        ``[frames, filters]`` float32.
    """
    size, hop = frame_size(RATE)
    number = min(frames, (len(waveform) + size) // hop)  # the others are silent
    samples = np.pad(
        np.asarray(waveform, np.float32), (0, min(2 * size, frames * hop - len(waveform)))
    )
    samples = np.pad(samples, size // 2, "reflect")
    analysis, bank = _constants(RATE, size, filters)
    spectrum = (
        np.lib.stride_tricks.sliding_window_view(samples, size)[::hop][:number].copy() @ analysis
    )
    power = spectrum[:, : len(bank)] ** 2 + spectrum[:, len(bank) :] ** 2
    energies = np.log(np.maximum(np.pad(power @ bank, [(0, frames - number), (0, 0)]), POWER_FLOOR))
    return normalize(energies, np.zeros(frames))


@lru_cache
def _constants(
    sample_rate: int, window: int, num_filters: int = FILTERS
) -> tuple[np.ndarray, np.ndarray]:
    """The two matrices of Whisper's mel spectrogram, for frames of `window` samples.

    The first, ``[window, 2 * bins]``, applies a Hann window and the Fourier transform, with real
    parts before imaginary ones. The second, ``[bins, num_filters]``, sums powers into mel bands.
    Bins above 8 kHz are left out.
    """
    frequencies = np.fft.rfftfreq(window, 1 / sample_rate)
    in_band = frequencies <= RATE / 2
    hann = 0.5 - 0.5 * np.cos(2 * np.pi * np.arange(window) / window)
    # A frame's sum grows with its number of samples; the factor gives the level of 16 kHz.
    spectrum = RATE / sample_rate * np.fft.rfft(np.diag(hann), axis=1)[:, in_band]
    filters = slaney_filters(frequencies[in_band], num_filters, RATE / 2)
    analysis = np.concatenate([spectrum.real, spectrum.imag], axis=1)
    return analysis.astype(np.float32), filters.astype(np.float32)
