"""The stored experiments on the regularizers could have found the papers' gains."""

import json
from pathlib import Path

import pytest
import scipy.stats

from gossamer.papers.recognizers import length_and_smoothing, predictor_noise, regularizer_claims

RESULTS = Path(__file__).parents[3] / "docs/papers/results"


@pytest.mark.checkout
@pytest.mark.parametrize(
    ("number", "paper", "method"),
    [
        ("2203.15176", length_and_smoothing, "length"),
        ("2203.15176", length_and_smoothing, "nbest"),
        ("2108.10803", predictor_noise, "sampling"),
    ],
    ids=["length", "nbest", "sampling"],
)
def test_the_published_gain_would_be_found_four_times_in_five(number, paper, method):
    results = json.loads((RESULTS / f"{number}.json").read_bytes())["results"]
    estimate = regularizer_claims.reduction(results, method)
    half_width = estimate.high - estimate.value
    # Student's interval is wider than the normal one, so this overstates the error.
    error = half_width / scipy.stats.norm.ppf(0.975)
    assert scipy.stats.norm.sf(half_width, paper.PUBLISHED[method].gain, error) >= 0.8
