"""The search for the highest stable learning rate, and the training of the small networks."""

import math

import numpy as np
import pytest

from gossamer.papers.learners import self_adjusting_trials as trials
from gossamer.papers.learners import tasks
from gossamer.papers.learners.workers import Arm, Run


def search(limits, first_rates):
    def converge(runs):
        return [run.rate < limits[run.split] for run in runs]

    return trials.find_highest_stable(converge, [Run(*x) for x in enumerate(first_rates)])


def test_each_search_ends_just_below_its_limit_from_either_side():
    assert search([2.1, 2.1, 4.1], [0.25, 2.0, 16.0]) == pytest.approx([2.0, 2.0, 4.0])


def test_a_search_that_finds_no_limit_gives_no_number():
    assert search([0, 1.1, math.inf], [1.0] * 3) == pytest.approx(
        [math.nan, 1, math.nan], nan_ok=True
    )


@pytest.mark.release
def test_mapped_seeds_get_the_diagnoses_of_single_runs(map_as_on_an_accelerator):
    small = trials._Small(tasks.digits(), Arm("complete", 5, 100), steps=20)
    alone = trials._diagnose(small, [0, 1])
    map_as_on_an_accelerator()
    for found, expected in zip(trials._diagnose(small, [0, 1]), alone, strict=True):
        for name in expected:  # The effective rates are rounded to three digits.
            np.testing.assert_allclose(found[name], expected[name], atol=2e-3)
