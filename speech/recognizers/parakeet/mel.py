"""The features of Parakeet, for arrays of NumPy and of JAX.

y[n]     = x[n] - 0.97 x[n - 1]                        pre-emphasis
energies = log(|DFT(w y)|^2 M + 2^-24)                 centered frames of 25 ms every 10 ms
features = energies, standardized over the recording, filter by filter
"""

from functools import lru_cache
from typing import Any

import numpy as np

from ...features.filter_bank import slaney_filters

RATE = 16000
HOP = 160  # samples from one frame to the next
_WINDOW, _TRANSFORM_SIZE = 400, 512  # samples of a frame, and of it with the zeros around it
_PREEMPHASIS = 0.97
_POWER_FLOOR = 2**-24
_DEVIATION_FLOOR = 1e-5


def extract(waveforms: Any, lengths: Any, num_filters: int) -> tuple[Any, Any]:
    """Computes features; those of a recording do not depend on its padding.

    Args:
        waveforms: ``[batch, samples]`` at 16 kHz, float32 in [-1, 1].
        lengths: ``[batch]``, the samples before the padding.
        num_filters: mel filters of the model.

    Returns:
        Features ``[batch, samples // 160, num_filters]``, zero where padded, and ``[batch]``, the
        frames before the padding.
    """
    energies, num_frames = log_energies(waveforms, lengths, num_filters)
    return standardize(energies, num_frames), num_frames


def log_energies(waveforms: Any, lengths: Any, num_filters: int) -> tuple[Any, Any]:
    """Computes the features of `extract` before they are standardized, and their lengths."""
    xp = waveforms.__array_namespace__()  # numpy or jax.numpy
    num_samples = waveforms.shape[1]
    previous = xp.pad(waveforms, ((0, 0), (1, 0)))[:, :-1]
    emphasized = waveforms - _PREEMPHASIS * previous
    # Pre-emphasis leaks the last sample into the padding.
    emphasized = xp.where(np.arange(num_samples)[None] < lengths[:, None], emphasized, 0)

    starts = HOP * np.arange(num_samples // HOP)
    centered = xp.pad(emphasized, ((0, 0), (_WINDOW // 2, _WINDOW // 2)))
    frames = centered[:, starts[:, None] + np.arange(_WINDOW)]  # [batch, frames, window]
    analysis, filters = _constants(num_filters)
    spectrum = frames @ analysis  # [batch, frames, 2 * bins], real parts first
    power = spectrum[..., : len(filters)] ** 2 + spectrum[..., len(filters) :] ** 2
    return xp.log(power @ filters + _POWER_FLOOR), lengths // HOP


def standardize(energies: Any, num_frames: Any) -> Any:
    """Gives each filter of each recording the mean 0 and the variance 1, and its padding zeros."""
    xp = energies.__array_namespace__()
    # [batch, frames, 1]
    valid = (np.arange(energies.shape[1])[None] < num_frames[:, None])[..., None]
    count = num_frames[:, None, None].astype(np.float32)
    mean = xp.where(valid, energies, 0).sum(1, keepdims=True) / xp.maximum(count, 1)
    deviations = xp.where(valid, energies - mean, 0)
    # The sample variance, with n - 1.
    variance = (deviations**2).sum(1, keepdims=True) / xp.maximum(count - 1, 1)
    return deviations / (xp.sqrt(variance) + _DEVIATION_FLOOR)


@lru_cache
def _constants(num_filters: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the matrices from a frame to its spectrum, and from its power to mel energies.

    The first applies a Hann window and the Fourier transform, real parts before imaginary ones.
    """
    spectrum = np.fft.rfft(np.diag(np.hanning(_WINDOW)), _TRANSFORM_SIZE, axis=1)
    analysis = np.concatenate([spectrum.real, spectrum.imag], axis=1)
    filters = slaney_filters(np.fft.rfftfreq(_TRANSFORM_SIZE, 1 / RATE), num_filters, RATE / 2)
    return analysis.astype(np.float32), filters.astype(np.float32)
