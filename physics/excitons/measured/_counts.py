"""What a camera does to a spectrum: it saturates, and it counts for each interval of wavelength."""

import numpy as np

from ...units import PLANCK

JACOBIAN_NOTE = (
    "luminescence over wavelength is read as the file has it; a fit multiplies it by the Jacobian "
    "wavelength^2 / hc, so that areas over energy count photons"
)
_FULL_SCALE = 2**16 - 1  # counts of a camera of 16 bits
_FLAT_POINTS = 5  # Noise made three equal in one of 261 measured spectra.
_CORNER = 5.0  # steps of the last digit; a top that rounding has flattened falls by one to three
_DARK_SHARE = 0.05  # of the points of luminescence, which are taken to have no light


def find_saturated(values: np.ndarray) -> np.ndarray:
    """Marks the points ``[num]`` at which a detector was at its limit.

    These have the largest value, if that is the full scale of 16 bits or makes a flat top with a
    corner. A largest value that most points have is a baseline.
    """
    is_top = values == values.max(initial=-np.inf)
    if not 0 < is_top.sum() < len(values) / 2 or values.max() <= 0:
        return np.zeros(len(values), bool)
    if values.max() == _FULL_SCALE:
        return is_top
    # Some points in a row must have the largest value.
    is_flat = np.convolve(is_top, np.ones(_FLAT_POINTS)).max() == _FLAT_POINTS
    beside = np.convolve(is_top, np.ones(3), mode="same") > 0  # the top and its neighbors
    # The smallest step between the higher values tells to which digit the file is rounded.
    last_digit = np.diff(np.unique(values[values >= np.median(values)])).min()
    has_corner = np.ptp(values[beside]) >= _CORNER * last_digit
    return is_top & is_flat & has_corner


def describe_saturation(energy: np.ndarray, values: np.ndarray, is_saturated: np.ndarray) -> str:
    """Words the note on saturated points; `energy` is in meV."""
    low, high = energy[is_saturated][[0, -1]]
    return (
        f"the detector is saturated, and the flat top is left out: {is_saturated.sum()} points at "
        f"{values.max():g} between {low:.0f} and {high:.0f} meV; a line there rests on its flanks"
    )


def apply_jacobian(energy: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Converts luminescence for each nm into that for each meV, by |d wavelength / dE| = hc / E^2.

    The camera's offset is no light. It stays as it is, since it would otherwise bend the baseline.
    """
    offset = np.quantile(values, _DARK_SHARE)
    return offset + (values - offset) * PLANCK / energy**2
