"""How the rings' test chooses its learning rates, with a stand-in for the training."""

import dataclasses

import pytest

from gossamer.papers.learners import asynchronous_trials as trials
from gossamer.papers.learners.workers import Arm

ARM = Arm("fixed ring", 16, 256)


@dataclasses.dataclass
class Training:
    """Diverges above `limit`, and has its lowest loss at the rate `best`."""

    limit: float
    best: float = 9.0

    def in_lockstep(self, arm, rate, shuffle=0):
        return {"rate": rate, "converged": rate < self.limit, "mean": abs(rate - self.best)}


@pytest.mark.parametrize(
    ("trainings", "expected"),
    [
        ([Training(3.5), Training(2.2), Training(9.0)], 2.0),  # the highest that all survive
        ([Training(3.5, best=1.2)] * 3, 1.26),  # the best lies below the limit
    ],
)
def test_the_tuned_rate_is_the_best_one_that_is_stable_on_every_split(trainings, expected):
    assert trials._tune_rate(trainings, ARM)["rate"] == [expected] * 3


@pytest.mark.parametrize(("limit", "expected"), [(5.0, 4.0), (2.1, 2.0)])
def test_a_run_that_diverges_is_repeated_at_lower_rates(limit, expected):
    run = trials._until_stable(Training(limit), ARM, 4.0)
    assert (run["rate"], run["converged"]) == (pytest.approx(expected), True)


def test_a_run_that_never_converges_is_kept_as_it_is():
    run = trials._until_stable(Training(0.0), ARM, 4.0)
    assert (run["rate"], run["converged"]) == (4.0, False)
