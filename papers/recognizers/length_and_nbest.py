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
    "WER on unseen speakers, and its change from the baseline, with intervals that are not "
    "corrected for multiple comparisons. Each gray dot is one cross-validation fold."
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
            "Length perturbation (randomly dropping and inserting frames) lowers WER.",
            drop_and_insert if is_published else length_perturb,
            "length",
            Published(11.2, 10.7, "table 1"),
        ),
        claim_fewer_errors(
            results,
            "b",
            "N-best smoothing (randomly replacing a transcript with a top hypothesis) lowers WER.",
            nbest_smooth,
            "nbest",
            Published(11.2, 10.9, "table 2"),
        ),
        claim_fewer_errors(
            results,
            "c",
            "The gains of the two methods can add up.",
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
            "Both methods follow the paper, but use 20 ms frames. When combined, smoothing runs "
            "first and length perturbation second. The full experiment uses our variants."
        )
    else:
        number = VARIANT_NBEST
        forms = (
            "Both methods are our variants. One random draw enables both deletion and insertion, "
            "which run after SpecAugment and roughly cancel in length. When combined, the methods "
            "run in the same steps. Each strength was tuned over two values, and the last "
            f"{regularizers.CLEAN_SHARE:.0%} of the steps have no noise."
        )
    return [
        forms,
        f"Deletions remove {lost:.0%} of a recording. With probability {recipe['nbest']:g}, one "
        f"of the baseline's {number} best hypotheses replaces a transcript.",
        *comparison.describe(results, "length"),
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the word errors of the four recipes."""
    figure, (left, right) = figures.row_of_panels("WER", "Change from the baseline")
    errors = {label: np.array(results[name]["test"]) for name, label in _NAMES.items()}
    figures.plot_estimates(left, errors, "%")
    baseline = errors.pop("baseline")
    figures.plot_differences(right, {name: x - baseline for name, x in errors.items()}, "points")
    return figure
