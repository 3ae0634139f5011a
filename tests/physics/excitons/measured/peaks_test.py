"""Lines of known position, shape and noise."""

import numpy as np
import pytest

from gossamer.physics.excitons.measured._naming import Series, name_lines
from gossamer.physics.excitons.measured._search import Resonance
from gossamer.physics.excitons.measured.peaks import Peak

from .samples import fit_peaks

ENERGY = np.arange(1700.0, 1900.0, 1.0)
TRUTH = ((1728.5, 3.0, 1.0), (1852.6, 2.5, 0.2))  # position, half width, height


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


def make_spectrum(asymmetry):
    values = 0.3 + 1e-3 * (ENERGY - 1800) + 2e-6 * (ENERGY - 1800) ** 2
    for position, width, height in TRUTH:
        x = (ENERGY - position) / width
        values += height * (1 + asymmetry * x) / (1 + x**2)
    return values


@pytest.mark.release
@pytest.mark.parametrize("asymmetry", [0.0, 0.8])
def test_errors_hold_for_two_thirds(asymmetry):
    generator = np.random.default_rng(0)
    clean, repeats, inside = make_spectrum(asymmetry), 30, 0
    for _ in range(repeats):
        noisy = clean + 0.01 * generator.normal(size=len(clean))
        found = fit_peaks(ENERGY, noisy, dispersive=asymmetry > 0)
        assert len(found.peaks) == 2
        for peak, (position, _, _) in zip(found.peaks, TRUTH, strict=True):
            assert abs(peak.energy - position) < 5 * peak.error < 1
            inside += abs(peak.energy - position) < peak.error
    number = 2 * repeats
    assert abs(inside - 0.683 * number) < 3 * np.sqrt(number * 0.683 * 0.317)


@pytest.mark.slow
def test_noise_has_no_lines():
    noise = np.random.default_rng(1).normal(size=len(ENERGY))
    with pytest.raises(ValueError, match="no line that stands out of the noise"):
        fit_peaks(ENERGY, noise, dispersive=True)
    with pytest.raises(ValueError, match="at least 20 points, got 5"):
        fit_peaks(ENERGY[:5], noise[:5], dispersive=True)


def test_names():
    """A trion below 1s and a broad feature stay without a name; all distances are 10% larger."""
    states = {"1s": (1728.0, 1.0), "2s": (1852.0, 0.1), "3s": (1873.0, 0.03), "4s": (1881.0, 0.01)}
    places = {"trion": 1670.0, "1s": 1700.0, "2s": 1836.4, "3s": 1859.5}
    heights = {"trion": 0.4, "1s": 1.0, "2s": 0.1, "3s": 0.03}
    peaks = {name: Peak(places[name], 0.1, 2.0, heights[name]) for name in places}
    found = name_peaks((*peaks.values(), Peak(1840.0, 30.0, 20.0, 5.0)), states)
    assert found == {name: peak for name, peak in peaks.items() if name != "trion"}
