"""The interval's coverage and the predicted power, by simulation."""

import numpy as np
import pytest

from gossamer.papers import claims
from gossamer.papers.recognizers.speaker_intervals import over_splits, predict_power

SPEAKERS = 64
TRUTH = 1.0  # points of WER
REPETITIONS = 1000  # A share near 95% then has a standard error of 0.7 points.


def simulate(generator, num_splits, scatter, *, speakers=SPEAKERS, halves=True):
    """Returns differences of errors, and words; `scatter` is of runs, speakers and cells."""
    words = np.tile(generator.integers(40, 90, speakers), (num_splits, 1))
    if halves:
        for first in range(0, num_splits, 2):
            is_tested = generator.permutation(speakers) % 2 == 0
            words[first] *= is_tested
            words[first + 1 : first + 2] *= ~is_tested
    shapes = (num_splits, 1), (1, speakers), (num_splits, speakers)
    noise = sum(generator.normal(0, *pair) for pair in zip(scatter, shapes, strict=True))
    return words * (TRUTH + noise) / 100, words


def coverage(estimates):
    return np.mean([x.low <= TRUTH <= x.high for x in estimates])


@pytest.mark.release
@pytest.mark.parametrize("num_splits", [4, 7, 24])
@pytest.mark.parametrize("scatter", [(0, 0, 4), (1, 0, 1), (0, 3, 1), (0.5, 2, 4)])
def test_the_interval_covers_the_truth_whichever_noise_dominates(num_splits, scatter):
    generator = np.random.default_rng(0)
    estimates = [over_splits(*simulate(generator, num_splits, scatter)) for _ in range(REPETITIONS)]
    assert 0.925 <= coverage(estimates) <= 0.98


@pytest.mark.slow
def test_students_interval_over_splits_would_be_too_narrow():
    generator = np.random.default_rng(0)
    runs = [simulate(generator, 24, (0.5, 2, 4)) for _ in range(200)]
    estimates = [claims.over_seeds(100 * errors.sum(1) / words.sum(1)) for errors, words in runs]
    assert coverage(estimates) < 0.85


@pytest.mark.slow
def test_the_predicted_power_is_the_share_of_experiments_that_show_the_effect():
    generator, scatter = np.random.default_rng(0), (0.7, 2, 4)
    pilot = simulate(generator, 400, scatter, speakers=400, halves=False)
    predicted = predict_power(*pilot, effect=TRUTH, num_splits=12, num_speakers=SPEAKERS)
    shown = [over_splits(*simulate(generator, 12, scatter)).low > 0 for _ in range(REPETITIONS)]
    assert 0.4 < predicted < 0.9
    assert np.mean(shown) == pytest.approx(predicted, abs=0.06)  # four standard errors


def test_without_shared_speakers_it_is_students_interval():
    estimate = over_splits(np.diag([1, 2, 6]), 100 * np.eye(3), comparisons=2)
    np.testing.assert_allclose(estimate, claims.over_seeds([1, 2, 6], comparisons=2))


def test_one_split_bounds_nothing_and_equal_models_differ_by_nothing():
    assert over_splits([[1, 2]], [[50, 50]])[:3] == (3, -np.inf, np.inf)
    assert over_splits(np.zeros((2, 2)), np.zeros((2, 2)))[:3] == (0, 0, 0)


def test_similar_comparisons_of_a_pilot_pool_their_scatter():
    quiet, words = simulate(np.random.default_rng(0), 8, (1, 3, 4), halves=False)

    def power(amounts):
        return predict_power(amounts, words, effect=TRUTH, num_splits=12, num_speakers=SPEAKERS)

    # The mean of the variances 1 and 49 is that of five times the noise.
    assert power([quiet, 7 * quiet]) == pytest.approx(power(5 * quiet))
