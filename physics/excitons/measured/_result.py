"""The result of fitting a material to measured lines or spectra."""

from typing import NamedTuple

import numpy as np

from ..fitting import POSITIVE, Fit, Line
from ..materials import Material
from ._reading import Spectrum
from .peaks import PeakFit


class Study(NamedTuple):
    """A fitted material, and what it was fitted to."""

    fit: Fit  # errors are those of the lines, or larger where these scatter more or are ambiguous
    start: Material  # the guess from which the fit began
    lines: list[Line]  # to which the material was fitted
    spectra: list[tuple[Spectrum, PeakFit]]  # empty if lines were measured
    notes: tuple[str, ...]  # for the user: what was assumed or left out

    def describe(self, name: str) -> tuple[str, str]:
        """Value and uncertainty of a parameter, in words where it has none."""
        value, error = float(getattr(self.fit.material, name)), self.fit.errors.get(name)
        if error is None:
            return f"{value:g}", "kept"
        if not error < (value / 2 if name in POSITIVE else np.inf):
            return "", "not fixed by these lines"
        digits = max(0, 1 - int(np.floor(np.log10(max(error, 1e-9)))))
        return f"{value:.{digits}f}", f"{error:.{digits}f}"
