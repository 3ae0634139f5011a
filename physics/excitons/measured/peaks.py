"""Positions and widths of the lines in a measured spectrum, and their names.

A spectrum is a smooth background and a few Voigt lines, which are symmetric in absorption and have
a dispersive part in reflectance.  Lines are added one by one, each where it explains most, while
they explain more than noise does.
"""

from typing import NamedTuple

import numpy as np

from ._free_shapes import fit_shapes
from ._naming import STRETCH as STRETCH
from ._naming import Series, name_lines
from ._search import BACKGROUND as BACKGROUND
from ._search import MOST as MOST
from ._search import START_WIDTHS as START_WIDTHS
from ._search import Resonance, Trial
from ._shapes import Shape, describe_lines


class Peak(NamedTuple):
    """One line."""

    energy: float  # meV
    error: float  # its standard deviation, meV
    width: float  # homogeneous half width at half maximum, meV
    height: float  # what the line adds or takes away at most, in the unit of the spectrum


class PeakFit(NamedTuple):
    """Lines of a spectrum, in ascending order."""

    peaks: tuple[Peak, ...]
    computed: np.ndarray  # [num]
    background: np.ndarray  # [num]


class ShapedFit(PeakFit):
    """A `PeakFit` that also knows the widths and the area of each peak; it unpacks as one does."""

    shapes: tuple[Shape, ...]

    @classmethod
    def of(cls, trial: Trial) -> "ShapedFit":
        """The lines of a finished fit."""
        fit = cls(tuple(Peak(*line[:4]) for line in trial.lines), trial.computed, trial.background)
        fit.shapes = describe_lines(trial)
        return fit


def fit_peaks(photon_energy: np.ndarray, values: np.ndarray, *, dispersive: bool) -> PeakFit:
    """Finds and fits the lines of a spectrum.

    The errors assume that the noise has one size throughout.  If neighboring points share their
    noise, the errors grow as the root of the number of such points.

    Args:
        photon_energy: meV, ``[num]``, ascending.
        values: the spectrum, ``[num]``, in any unit.
        dispersive: whether lines may be asymmetric or dips, as in reflectance.

    Raises:
        ValueError: if there are too few points, or no line.
    """
    return ShapedFit.of(fit_shapes(photon_energy, values, dispersive=dispersive))


def name_peaks(peaks: tuple[Peak, ...], states: dict[str, tuple[float, float]]) -> dict[str, Peak]:
    """Names lines by the states of a model that is nearly right.

    It takes the naming in which distances, strengths and widths suit the model best.  The distances
    from the brightest state may be off by a common factor.

    Args:
        peaks: lines of a spectrum; those less certain than they are wide are left out.
        states: photon energy in meV and strength of each state that may be seen.

    Returns:
        The named lines by state.  A state may get no line, and a line no state.
    """
    lines = [Resonance(*peak, peak.width, peak.height * peak.width) for peak in peaks]
    best = name_lines(lines, Series(states), (-np.inf, np.inf))[0]
    return {name: peaks[index] for name, index in best.items() if name in states}
