"""Warnings for magnets to which the closed estimates and classical spin waves do not apply."""

import re
import warnings
from collections.abc import Callable
from typing import Any

EASY_PLANE = (
    "this estimate does not apply to an easy plane in two dimensions, which has no long-range "
    "order. Use `crystals.scan_transition` for its Kosterlitz-Thouless temperature."
)
SPIN_HALF = (
    "a moment of 1 Bohr magneton means spin 1/2, for which single-ion anisotropy is a constant and "
    "opens no magnon gap. This result holds for classical spins only; for spin 1/2, use an "
    "anisotropic exchange instead."
)
_MOMENT_TOLERANCE = 0.1  # Bohr magnetons; chosen by hand, for computed moments such as 1.05


def is_spin_half(moment: Any) -> Any:
    """Tells whether moments in Bohr magnetons are those of spin 1/2, with g = 2."""
    return abs(moment - 1) < _MOMENT_TOLERANCE


def as_scale(estimate: Callable[[Any], float], magnet: Any) -> float:
    """Computes an estimate without these warnings, to guide a simulation of classical spins."""
    with warnings.catch_warnings():
        for message in EASY_PLANE, SPIN_HALF:
            warnings.filterwarnings("ignore", re.escape(message))
        return estimate(magnet)
