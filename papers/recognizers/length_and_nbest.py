"""arXiv:2203.15176: length perturbation and n-best label smoothing lower a transducer's errors.

`regularizers` applies both to a batch, and `comparison.compare` trains with them.
"""

from typing import Any

import numpy as np

from ...speech import nbest_smooth
from ...speech.features.length_perturbation import drop_and_insert, length_perturb, lost_share
from .. import figures
from ..claims import Claim
from ..trials import Trials
from . import comparison, plan, regularizers
from .comparison import Published, claim_fewer_errors
from .transducers import NBEST, VARIANT_NBEST, Transducers

SHORT, FULL = plan.SHORT, plan.FULL
CAPTION = (
    "Word errors on new speakers, and their change, with the intervals of single comparisons. A "
    "gray dot is a fold of speakers."
)
CHANGED_RULES = (
    "The intervals are widened for the six comparisons of WER in this paper and 2108.10803. As a "
    "single comparison, the interval of claim (a) would be 0.3 to 11.9%.",
    "The thresholds of claims (b) and (c) are the paper's own gains.",
    comparison.OVERFITTING_RULE,
)

_NAMES = {"baseline": "baseline", "length": "length", "nbest": "n-best", "both": "both"}


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains a transducer on each fold without the two, with each, and with both."""
    return comparison.compare(Transducers(sizes, data, trials), "length", "nbest", together=True)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the paper's three claims."""
    is_published = results["as_published"]
    return [
        claim_fewer_errors(
            results,
            "a",
            "Dropping and inserting frames at random helps by itself.",
            drop_and_insert if is_published else length_perturb,
            "length",
            Published(11.2, 10.7, "table 1"),
        ),
        claim_fewer_errors(
            results,
            "b",
            "So does replacing a transcript at random by one of its n best hypotheses.",
            nbest_smooth,
            "nbest",
            Published(11.2, 10.9, "table 2"),
        ),
        claim_fewer_errors(
            results,
            "c",
            "The two can add up.",
            regularizers.perturb_as_published if is_published else regularizers.perturb,
            "both",
            Published(9.4, 9.2, "tables 1 and 3, with language models; no gain without them"),
            than=comparison.better_alone(results, "length", "nbest"),
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipe = results["recipe"]
    lost = lost_share(recipe["length"], regularizers.DROP_RUN, drawn_runs=True)
    if results["as_published"]:
        number = NBEST
        forms = (
            "Both methods are as published, but on frames of 20 ms; together, smoothing comes "
            "first and length perturbation after it. The long form has variants of ours."
        )
    else:
        number = VARIANT_NBEST
        forms = (
            "Both methods are variants of ours. One draw decides on deleting and inserting, which "
            "follow SpecAugment and about cancel. Together, the two methods act in the same steps. "
            f"Each strength was chosen from two, and the last {regularizers.CLEAN_SHARE:.0%} of "
            "the steps have no noise."
        )
    return [
        forms,
        f"Deletions take {lost:.0%} of a recording. With a probability of {recipe['nbest']:g}, one "
        f"of the baseline's {number} best hypotheses replaces a transcript.",
        *comparison.describe(results, "length"),
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the word errors of the four recipes."""
    figure, (left, right) = figures.row_of_panels("Word errors", "Change from the baseline")
    errors = {label: np.array(results[name]["test"]) for name, label in _NAMES.items()}
    figures.plot_estimates(left, errors, "%")
    baseline = errors.pop("baseline")
    figures.plot_differences(right, {name: x - baseline for name, x in errors.items()}, "points")
    return figure
