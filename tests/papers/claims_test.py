"""Intervals against SciPy's tests and against simulation, and the rules at their borders."""

import math

import numpy as np
import pytest
import scipy.stats

from gossamer.papers import claims
from gossamer.papers.claims import Claim, Control, Estimate, Verdict


def test_the_interval_over_seeds_is_that_of_students_test():
    values = [1.0, 2.5, 1.5, 4.0]
    estimate = claims.over_seeds(values)
    interval = scipy.stats.ttest_1samp(values, 0.0).confidence_interval(0.95)
    assert estimate[:3] == pytest.approx((2.25, *interval))


def test_a_detectable_gain_is_found_four_times_out_of_five():
    noise = np.random.default_rng(0).standard_normal((4000, 8))
    unit = noise[0] / noise[0].std(ddof=1)  # with exactly the deviation of the others' law
    found = scipy.stats.ttest_1samp(noise + claims.over_seeds(unit).detectable, 0.0, axis=1)
    assert np.mean(found.pvalue < 0.05) == pytest.approx(0.8, abs=0.025)  # four standard errors


@pytest.mark.parametrize(
    ("rule", "low", "high", "verdict"),
    [
        (claims.gain(5), 0.1, 5.1, Verdict.SHOWN),
        (claims.gain(5), 6, 7, Verdict.SHOWN),
        (claims.gain(5), 0.1, 4.9, Verdict.SMALLER),
        (claims.Rule(-1, 1, -2), -1, 0, Verdict.SMALLER),
        (claims.gain(5), -3, 4.9, Verdict.NOT_SHOWN),
        (claims.gain(5), -0.1, 5.1, Verdict.TOO_SMALL),
        (claims.at_least(2), 2.1, 9, Verdict.SHOWN),
        (claims.at_least(2), 0, 1.9, Verdict.NOT_SHOWN),
        (claims.at_least(2), 1, 3, Verdict.TOO_SMALL),
        (claims.at_most(2), -9, 1.9, Verdict.SHOWN),
        (claims.at_most(2), 2.1, 9, Verdict.NOT_SHOWN),
        (claims.at_most(2), 1, 3, Verdict.TOO_SMALL),
        (claims.at_most(2), math.nan, math.nan, Verdict.TOO_SMALL),
        (claims.at_most(2), -math.inf, math.nan, Verdict.TOO_SMALL),
    ],
)
def test_rules(rule, low, high, verdict):
    assert rule(Estimate((low + high) / 2, low, high)) == verdict


def test_six_comparisons_of_noise_find_an_effect_as_seldom_as_one():
    noise = np.random.default_rng(0).standard_normal((4000, 6, 8))
    unit = scipy.stats.zscore(noise[0, 0], ddof=1)
    estimate = claims.over_seeds(unit, comparisons=6)
    is_found = np.abs(noise.mean(-1)) > estimate.high * noise.std(-1, ddof=1)
    assert is_found.any(axis=1).mean() == pytest.approx(0.05, abs=0.014)  # four standard errors
    assert estimate.describe("%", 1) == "0.0% (-1.3 to 1.3, corrected for 6 comparisons)"


@pytest.mark.parametrize(
    ("value", "control", "verdict", "words"),
    [
        (6, 1, Verdict.SHOWN, "Noise: 1.0"),
        (6, 5, Verdict.UNDECIDED, "Noise: 5.0, which meets the threshold"),
        (6, None, Verdict.UNDECIDED, "None, so passing proves nothing"),
        (6, math.nan, Verdict.TOO_SMALL, "Noise: nan"),
        (2, None, Verdict.NOT_SHOWN, ""),
    ],
)
def test_only_a_control_that_fails_lets_a_claim_be_shown(value, control, verdict, words):
    control = None if control is None else Control("Noise", claims.over_range(control))
    claim = Claim("a", "", None, "", claims.over_range(value), claims.at_least(3), control=control)
    assert (claim.verdict, claim.control_result) == (verdict, words)


@pytest.mark.parametrize(
    ("value", "control", "verdict"),
    [(1, -1, Verdict.SMALLER), (1, 1, Verdict.UNDECIDED), (6, 1, Verdict.UNDECIDED)],
)
def test_a_control_with_any_gain_leaves_a_gain_undecided(value, control, verdict):
    control = Control("Noise", claims.over_range(control))
    claim = Claim("a", "", None, "", claims.over_range(value), claims.gain(5), control=control)
    assert claim.verdict == verdict


@pytest.mark.parametrize(
    ("rule", "words"),
    [(claims.gain(2.7), "above 0, and reach 2.7%."), (claims.at_most(5), "below 5%.")],
)
def test_a_criterion_has_its_bars_and_its_unit(rule, words):
    assert Claim("a", "", None, "", None, rule, "%").criterion.endswith(words)


def test_one_seed_decides_nothing():
    assert claims.gain(1)(claims.over_seeds([100.0])) == Verdict.TOO_SMALL


def test_results_in_words():
    def say(*numbers):
        return Claim("a", "", None, "Gain", Estimate(*numbers), claims.gain(1), "%").result

    assert say(1.26, -0.01, 2.5) == "Gain: 1.3% (0.0 to 2.5)"
    assert say(2.0, 2.0, 2.0) == "Gain: 2.0%"
    assert say(2.0, -math.inf, 3.0) == "Gain: 2.0% (at most 3.0)"
    assert Claim("a", "", None, "A theorem").verdict == Verdict.NOT_TESTABLE


@pytest.mark.parametrize("comparisons", [1, 6])
def test_the_power_is_the_share_of_simulated_experiments_that_show_the_gain(comparisons):
    experiments = np.random.default_rng(0).normal(2.0, 2.5, (400, 12))
    share = np.mean([claims.over_seeds(x, comparisons=comparisons).low > 0 for x in experiments])
    expected = claims.power(2.0, 2.5, 12, comparisons=comparisons)
    assert share == pytest.approx(expected, abs=0.075)  # three standard errors of 400 draws


@pytest.mark.parametrize("rule", [claims.gain(2), claims.at_most(1), claims.at_least(1)])
@pytest.mark.parametrize("value", [-3.0, 0.5, 1.5])
def test_an_interval_within_the_margin_decides_and_a_wider_one_does_not(rule, value):
    def verdict(half_width):
        return rule(claims.Estimate(value, value - half_width, value + half_width))

    assert verdict(0.99 * rule.margin(value)) != claims.Verdict.TOO_SMALL
    assert verdict(1.01 * rule.margin(value)) == claims.Verdict.TOO_SMALL
