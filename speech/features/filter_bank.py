"""Feature constants: frame sizes, delta filters and mel filters.

Kaldi applies mean removal, pre-emphasis, a window and the Fourier transform to each frame.  All
four are linear, so one matrix ``A`` holds them; ``M`` has the triangular mel filters.

References:
    Povey et al., The Kaldi speech recognition toolkit, ASRU 2011.
    M. Slaney, "Auditory Toolbox", 1998 (another mel scale, and filters of equal area).
"""

import math
from functools import lru_cache

import numpy as np

WINDOW_SECONDS, HOP_SECONDS = 0.025, 0.01  # of a frame, and from one to the next
STACK = 2  # frames joined into one, of which every second is kept
FULL_SCALE = 32768.0  # Kaldi reads samples as 16-bit integers
ENERGY_FLOOR = np.finfo(np.float32).eps
DELTA_SCALES = (1.0, 5.0, 12.0)  # the standard deviations of speech are 1, 0.2 and 0.08
DELTA_FILTER = np.array([-2.0, -1.0, 0.0, 1.0, 2.0]) / 10  # regression slope over five frames
REACH = 4  # frames on either side that a second difference looks at
VARIANCE_FLOOR = 1e-5  # a filter whose energy never changes normalizes to zero
# The prior of `running_moments`.
PRIOR_FRAMES = 100.0  # a second
PRIOR_MEAN, PRIOR_VARIANCE = 15.0, 25.0  # of log-mel energies of the bundled telephone prompts


def frame_size(
    sample_rate: int,
    *,
    window_ms: float = 1000 * WINDOW_SECONDS,
    hop_ms: float = 1000 * HOP_SECONDS,
) -> tuple[int, int]:
    """Window and hop in samples, rounded down."""
    return int(sample_rate * window_ms / 1000), int(sample_rate * hop_ms / 1000)


def build(
    sample_rate: int,
    window: int,
    *,
    num_filters: int = 40,
    preemphasis: float = 0.97,
    low_frequency: float = 20.0,
    high_frequency: float | None = None,
) -> tuple[np.ndarray, np.ndarray]:
    """The matrices from a frame's samples to its spectrum, and from its power to mel energies.

    Args:
        sample_rate: samples per second.
        window: samples of a frame.
        num_filters: mel filters.
        preemphasis: coefficient c of x[n] - c x[n - 1], within each frame.
        low_frequency: lower edge of the first filter in Hz.
        high_frequency: upper edge of the last filter in Hz; None stands for half the sample rate.

    Returns:
        ``[window, 2 * bins]`` and ``[bins, num_filters]``.
    """
    analysis = _analysis_matrix(window, preemphasis)
    nyquist = sample_rate / 2
    high_frequency = nyquist if high_frequency is None else high_frequency
    num_bins = analysis.shape[1] // 2  # the real parts of all bins, then their imaginary parts
    filters = _mel_filters(num_bins, num_filters, low_frequency, high_frequency, nyquist)
    return analysis, filters


def slaney_filters(frequencies: np.ndarray, num_filters: int, highest: float) -> np.ndarray:
    """The mel filters of Whisper and Parakeet, ``[bins, num_filters]``.

    Args:
        frequencies: ``[bins]`` of the spectrum, in Hz.
        num_filters: triangles, evenly spaced on Slaney's scale from 0 Hz on.
        highest: upper edge of the last filter in Hz, at least 1,000.
    """
    # Slaney's scale is linear up to 1 kHz, which is 15 mels, with 3 mels per 200 Hz. Above, it is
    # logarithmic, with 27 mels for each factor of 6.4.
    highest_mel = 15 + 27 * math.log(highest / 1000, 6.4)
    mels = np.linspace(0, highest_mel, num_filters + 2)
    edges = np.where(mels < 15, 200 * mels / 3, 1000 * 6.4 ** ((mels - 15) / 27))  # in Hz
    # A triangle reaches from one neighbor's peak to the other's.
    low, middle, high = edges[:-2], edges[1:-1], edges[2:]
    rising = (frequencies[:, None] - low) / (middle - low)
    falling = (high - frequencies[:, None]) / (high - middle)
    # The last factor gives every triangle the same area.
    return np.maximum(0, np.minimum(rising, falling)) * 2 / (high - low)


@lru_cache
def _analysis_matrix(window: int, preemphasis: float) -> np.ndarray:
    """Folds mean removal, pre-emphasis, Povey's window and the Fourier transform into one matrix.

    For a frame of `window` samples, ``frame @ matrix`` is the real parts of its spectrum followed
    by the imaginary parts. A window of 200 samples is padded to 256, which gives 128 bins and a
    matrix ``[200, 256]``.
    """
    remove_mean = np.eye(window) - 1 / window
    emphasize = np.eye(window) - preemphasis * np.eye(window, k=-1)
    emphasize[0, 0] -= preemphasis  # the frame's first sample is its own predecessor
    hann = 0.5 - 0.5 * np.cos(2 * np.pi * np.arange(window) / (window - 1))
    # Povey's window is the Hann window to the power 0.85.
    preprocess = hann[:, None] ** 0.85 * (emphasize @ remove_mean)  # [sample out, sample in]
    transform_size = 1 << (window - 1).bit_length()  # the next power of two
    spectrum = np.fft.rfft(preprocess, transform_size, axis=0)  # [bins + 1, sample in]
    spectrum = spectrum[:-1].T  # Kaldi's filters leave out the bin at half the sample rate.
    return np.concatenate([spectrum.real, spectrum.imag], axis=1)


@lru_cache
def _mel_filters(
    num_bins: int, num_filters: int, low_frequency: float, high_frequency: float, nyquist: float
) -> np.ndarray:
    """Triangles of equal width on the mel scale, ``[num_bins, num_filters]``."""
    bin_mels = _mel(np.arange(num_bins) * nyquist / num_bins)
    edges = np.linspace(_mel(low_frequency), _mel(high_frequency), num_filters + 2)
    # A filter is 1 at its peak, and falls to 0 at the peaks of its neighbors.
    peaks, spacing = edges[1:-1], edges[1] - edges[0]
    distances = np.abs(bin_mels[:, None] - peaks[None, :])
    return np.maximum(0, 1 - distances / spacing)


def _mel(frequency: float | np.ndarray) -> np.ndarray:
    """Hz on the mel scale, by the formula of HTK and Kaldi."""
    return 1127 * np.log1p(np.asarray(frequency) / 700)
