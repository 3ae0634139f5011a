"""The search for the highest stable learning rate."""

import math

import pytest

from gossamer.papers.learners.self_adjusting_trials import find_highest_stable


@pytest.mark.parametrize("first", [0.25, 2.0, 16.0])
def test_the_search_ends_just_below_the_limit_from_either_side(first):
    assert find_highest_stable(lambda rate: rate < 2.1, first) == pytest.approx(2.0)


@pytest.mark.parametrize("converges", [True, False])
def test_a_search_that_finds_no_limit_gives_no_number(converges):
    assert math.isnan(find_highest_stable(lambda rate: converges, 1.0))
