"""Positions and widths of the lines in a measured spectrum, and their names.

A spectrum is a smooth background and a few Voigt lines, which are symmetric in absorption and have
a dispersive part in reflectance.  Lines are added one by one, each where it explains most, while
they explain more than noise does.
"""

from typing import NamedTuple

import numpy as np

from ._search import Trial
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
