"""How the rings' test chooses its learning rates, with a stand-in for the training."""

import dataclasses

import pytest

from gossamer.papers.learners import asynchronous_trials as trials
from gossamer.papers.learners.workers import Arm, Run

ARM = Arm("fixed ring", 16, 256)


@dataclasses.dataclass
class Training:
    """Diverges above each split's limit, and has its lowest loss at the rate `best`."""

    limits: tuple[float, ...]
    best: float = 9.0

    def in_lockstep(self, arm, runs):
        for split, rate, _ in runs:
            self.lowest = rate
            converged = rate < self.limits[split]
            yield {"rate": rate, "converged": converged, "mean": abs(rate - self.best)}


@pytest.mark.parametrize(
    ("training", "expected"),
    [
        (Training((3.5, 2.2, 9.0)), 2.0),  # the highest that all survive
        (Training((3.5,) * 3, best=1.2), 1.26),  # the best lies below the limit
    ],
)
def test_the_tuned_rate_is_the_best_one_that_is_stable_on_every_split(training, expected):
    assert trials._tune_rate(training, ARM, range(3))["rate"] == [expected] * 3
    assert training.lowest == pytest.approx(expected / trials.RATE_FACTOR, abs=0.01)


def test_a_run_that_diverges_is_repeated_at_lower_rates_and_kept_if_none_helps():
    runs = trials.until_stable(Training((2.1, 0.0, 5.0)), ARM, [Run(x, 4.0) for x in range(3)])
    assert [run["rate"] for run in runs] == pytest.approx([2.0, 4.0, 4.0])
    assert [run["converged"] for run in runs] == [True, False, True]
