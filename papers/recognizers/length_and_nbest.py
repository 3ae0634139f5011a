"""arXiv:2203.15176: length perturbation and n-best label smoothing lower a transducer's errors.

`regularizers.perturb` applies both to a batch, and `comparison.compare` trains with them.
"""

from typing import Any

import numpy as np

from ...speech.features.length_perturbation import length_perturb, lost_share
from ...speech.training.label_noise import nbest_smooth
from .. import claims, figures
from ..claims import Claim
from ..trials import Trials
from . import comparison, plan, regularizers
from .comparison import LEAST_GAIN, reduction
from .transducers import NBEST, Transducers

SHORT, FULL = plan.SHORT, plan.FULL
STRENGTHS = {"length": (0.02, 0.05), "nbest": (0.1, 0.3)}
CAPTION = "Word errors on new speakers, and their change. A gray dot is a fold of speakers."

_NAMES = {"baseline": "baseline", "length": "length", "nbest": "n-best", "both": "both"}


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains a transducer on each fold without the two, with each, and with both."""
    return comparison.compare(Transducers(sizes, data, trials), STRENGTHS)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's three claims."""
    fewer, rule = "Fewer word errors than the baseline", claims.gain(LEAST_GAIN)
    better = comparison.better_alone(results, "length", "nbest")
    return [
        Claim(
            "a",
            "Dropping and inserting frames at random helps by itself.",
            length_perturb,
            fewer,
            reduction(results, "length", than="baseline"),
            rule,
            "%",
        ),
        Claim(
            "b",
            "So does replacing a transcript at random by one of its n best hypotheses.",
            nbest_smooth,
            fewer,
            reduction(results, "nbest", than="baseline"),
            rule,
            "%",
        ),
        Claim(
            "c",
            "The two can add up.",
            regularizers.perturb,
            "Fewer word errors with both than with the better one",
            reduction(results, "both", than=better),
            rule,
            "%",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipe = results["recipe"]
    lost = lost_share(recipe["length"], regularizers.DROP_RUN, drawn_runs=True)
    return [
        *comparison.describe(results),
        f"The chosen length perturbation deletes {lost:.0%} of a perturbed recording, and inserts "
        f"about as much. With a probability of {recipe['nbest']:g}, one of the baseline's {NBEST} "
        "best hypotheses replaces a transcript.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the word errors of the four recipes."""
    figure, (left, right) = figures.row_of_panels("Word errors", "Change from the baseline")
    errors = {label: np.array(results[name]["test"]) for name, label in _NAMES.items()}
    figures.plot_estimates(left, errors, "%")
    baseline = errors.pop("baseline")
    figures.plot_differences(right, {name: x - baseline for name, x in errors.items()}, "points")
    return figure
