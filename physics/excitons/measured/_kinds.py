"""What a spectrum is of, and what is special in luminescence: its noise, spikes and faint lines.

The thresholds are rules of thumb, chosen by hand.
"""

import re
from typing import Literal

import numpy as np
from scipy.ndimage import gaussian_filter1d, median_filter
from scipy.signal import find_peaks

from . import _search

SYMMETRIC = re.compile(r"absor|current|optical density|\babs\b|\bod\b|\bpc\b", re.IGNORECASE)
Kind = Literal["absorption", "reflectance", "luminescence"]
_TITLES: dict[Kind, re.Pattern[str]] = {
    "absorption": re.compile(rf"{SYMMETRIC.pattern}|\bple\b|excitation", re.IGNORECASE),
    "reflectance": re.compile(r"refl|contrast|transm|r ?/ ?r|\brc\b", re.IGNORECASE),
    "luminescence": re.compile(r"lumin|fluoresc|emission|\b[pe]l\b", re.IGNORECASE),
}
_DARK = 0.05  # share of a spectrum's height, below which there is no light
_WIDEST_EMISSION = 200.0  # meV, full width at half maximum of a band that may be luminescence
_CAMERA_NOISE = 0.02  # share of the height of luminescence whose shot noise equals the camera's
_SPIKE = 10.0  # times the local scatter by which a cosmic ray exceeds its neighbors
_SMOOTHING = 2.5  # meV, the deviation of the Gaussian under which faint lines are looked for
_PROMINENCE = 7.0  # times the noise after that smoothing; noise alone reaches 5 or 6


def guess_kind(title: str, energy: np.ndarray, values: np.ndarray) -> Kind | None:
    """Guesses the kind of a spectrum, if its title says it or it is evidently luminescence."""
    if kind := read_kind(title):
        return kind
    return "luminescence" if _looks_like_luminescence(energy, values) else None


def read_kind(title: str) -> Kind | None:
    """Reads the kind of a spectrum from its title, if that says it."""
    for kind, words in _TITLES.items():
        if words.search(title.replace("_", " ")):
            return kind
    return None


def _looks_like_luminescence(energy: np.ndarray, values: np.ndarray) -> bool:
    """Tells whether a spectrum is a narrow band of counts, with darkness at higher energies.

    Absorption, in contrast, goes on above its lines.
    """
    smoothed, top = median_filter(values, 5), values.max()
    dark = np.quantile(smoothed, 0.05)  # Noise and the end of a detector go below the darkness.
    level = (smoothed - dark) / (smoothed.max() - dark or 1.0)
    is_dark = np.median(level[-(len(level) // 10) :]) < _DARK and smoothed.min() > -_DARK * top
    is_narrow = np.ptp(energy[level >= level.max() / 2]) < _WIDEST_EMISSION
    is_counts = top > 100 or np.isclose(top, [1, 100]).any()  # raw, or normalized to 1 or 100
    return bool(is_dark and is_narrow and is_counts)


def weigh_by_shot_noise(values: np.ndarray) -> np.ndarray:
    """Weighs the points of luminescence by one over their noise, in any unit."""
    level = median_filter(values, 5) - values.min()
    return 1 / np.sqrt(level + _CAMERA_NOISE * np.ptp(values))


def remove_spikes(energy: np.ndarray, values: np.ndarray, notes: list[str]) -> np.ndarray:
    """Replaces what cosmic rays leave: one or two points far above all their neighbors."""
    smoothed = median_filter(values, 5)
    scatter = np.maximum(median_filter(np.abs(np.gradient(values)), 21), np.ptp(smoothed) / 1000)
    # The top of a sharp line exceeds its neighbors too, but it also lifts the short median.
    line_height = np.abs(smoothed - median_filter(values, 21))
    is_spike = values - smoothed > _SPIKE * scatter + 2 * line_height
    if is_spike.any():
        places = ", ".join(f"{place:.0f}" for place in energy[is_spike][:5])
        notes.append(f"spikes of one or two points are left out, at {places} meV")
    return np.where(is_spike, smoothed, values)


def find_faint_maxima(energy: np.ndarray, values: np.ndarray) -> list[float]:
    """Finds the maxima in the darkness above the band of luminescence that exceed its noise.

    A faint neutral exciton lies there. The search for lines may pass it over, since the misfit of
    the bright band is larger, and then counts as noise.
    """
    points = _SMOOTHING / np.median(np.diff(energy))
    smoothed = gaussian_filter1d(values, points, mode="nearest")
    is_bright = smoothed - smoothed.min() > _DARK * np.ptp(smoothed)
    above = slice(np.flatnonzero(is_bright).max(initial=0), None)
    scatter = (values - smoothed)[above]
    if len(scatter) < 10 * max(points, 1) or not scatter.any():
        return []
    # The smoothing averages over 2 sqrt(pi) deviations, less those points that share their noise.
    averaged = max(2 * np.sqrt(np.pi) * points / _search.correlation_length(scatter), 1)
    noise = 1.48 * np.median(np.abs(scatter)) / np.sqrt(averaged)  # 1.48 for a normal's deviation
    least = max(_PROMINENCE * noise, 1e-4 * np.ptp(smoothed))
    return energy[above][find_peaks(smoothed[above], prominence=least)[0]].tolist()
