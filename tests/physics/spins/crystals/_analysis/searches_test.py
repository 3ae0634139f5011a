"""Searches through cumulants that cross at a known temperature and height."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy.special import expit, logit

from gossamer.physics.spins.crystals._analysis import searches


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("start", [40.0, 50.0, 68.0])
@pytest.mark.parametrize("height", [0.66, 0.61, 0.35])  # several axes, one, and a weak one
def test_the_window_moves_to_the_crossing(height, start, monkeypatch):
    def window(center, width, _):
        grid = center * np.linspace(1 - width, 1 + width, 7)
        return [SimpleNamespace(temperatures=grid, slope=slope) for slope in (2, 4)]

    def average(run):
        binder = 2 / 3 * expit(logit(1.5 * height) - run.slope * (run.temperatures / 50 - 1))
        return {"binder": np.array([binder, 0.01 * (2 / 3 - binder), np.ones(7)])}

    monkeypatch.setattr(searches, "average", average)
    monkeypatch.setattr(searches, "find_peak", lambda _: SimpleNamespace(kurtosis=3.0))
    found = searches.find_ordering(window, start, 0.12, searches.ATTEMPTS)
    assert found.kind == "continuous"
    assert abs(found.temperature - 50) < found.error < 2


def test_curves_that_only_merge_have_no_crossing():
    gap = np.linspace(0.01, 0.02, 7)
    cumulants = 2 / 3 - np.array([gap, gap * np.linspace(1, 2, 7)])
    assert searches.cross_in_order(np.arange(7.0), cumulants, np.full((2, 7), 1e-4)) is None
