"""arXiv:2203.15176: length perturbation and n-best label smoothing lower an RNN-T's WER.

`regularized_training` applies both methods, and `regularizer_study` has the design.
"""

import dataclasses
from typing import Any

from ... import speech
from .. import figures
from ..claims import Claim, Row
from ..trials import Trials
from . import regularizer_claims, regularizer_study, rnnt, split_figures
from .regularized_training import NBEST, add_noise
from .regularizer_claims import Published, claim_fewer_errors, wer

SHORT = regularizer_study.SHORT
FULL = regularizer_study.Plan(rnnt.FULL, splits=16, recipes=regularizer_study.TUNED)
_BATCH = 64  # recordings; this and the rate are those of section 4.1
SCALES = regularizer_study.list_scales(rnnt.as_in_paper("2203.15176", _BATCH, peak_rate=1e-3))
CAPTION = "The paper's tables 1 to 3 without language models, from our runs. A gray dot is a split."

PUBLISHED = {
    "length": Published(11.2, 10.7, "table 1"),
    "nbest": Published(11.2, 10.9, "table 2"),
    "both": Published(9.4, 9.2, "table 3, with language models; no gain without them"),
}
_LABELS = {"length": "length perturbation", "nbest": "n-best smoothing", "both": "both"}


def measure(plan: regularizer_study.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains an RNN-T on each split without the two methods, with each, and with both."""
    length, nbest = plan.recipes["length"], plan.recipes["nbest"]
    both = dataclasses.replace(length, nbest=nbest.nbest)
    recipes = {"length": length, "nbest": nbest, "both": both}
    results = regularizer_study.measure(plan, data, trials, recipes)
    for run in results["runs"].values():
        del run["bias"]  # which only the other paper is about
    return results


def estimate_seconds(plan: regularizer_study.Plan) -> float:
    """Estimates the time of all training on one device."""
    return regularizer_study.estimate_seconds(plan, len(_LABELS))


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Tunes both methods on the validation speakers."""
    return regularizer_study.pilot(data, trials, ["length", "nbest"])


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the paper's three claims."""
    return [
        claim_fewer_errors(
            results,
            "a",
            "Length perturbation lowers WER.",
            speech.drop_and_insert,
            "length",
            PUBLISHED["length"],
        ),
        claim_fewer_errors(
            results,
            "b",
            "N-best smoothing lowers WER.",
            speech.nbest_smooth,
            "nbest",
            PUBLISHED["nbest"],
        ),
        claim_fewer_errors(
            results,
            "c",
            "The gains of the two methods can add up.",
            add_noise,
            "both",
            PUBLISHED["both"],
            than=min("length", "nbest", key=lambda name: wer(results, name)),
        ),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns the baseline's WER, and the three relative gains."""
    length, nbest, both = (claim.figure for claim in judge(results))
    return [
        Row("Baseline WER", "11.2%", f"{wer(results, 'baseline'):.1f}%"),
        Row("Relative gain, length perturbation", f"{PUBLISHED['length'].gain}%", length),
        Row("Relative gain, n-best smoothing", f"{PUBLISHED['nbest'].gain}%", nbest),
        Row("Both versus the better one", f"0 to {PUBLISHED['both'].gain}%", both),
    ]


def compare_sizes(plan: regularizer_study.Plan) -> list[Row]:
    """Returns the paper's network, batch and training beside ours."""
    return regularizer_claims.compare_sizes(plan.setup, published_batch=_BATCH)


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipe = results["recipes"]["both"]
    return [
        regularizer_claims.describe(results),
        f"Deletions of up to {recipe['drop_run']} frames and insertions of up to 3 each have the "
        f"probability {recipe['length']:g}. With probability {recipe['nbest']:g}, one of the "
        f"baseline's {NBEST} best hypotheses replaces a transcript.",
    ]


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and the power of the full experiment."""
    effects = {_LABELS[name]: published.gain for name, published in PUBLISHED.items()}
    return [
        regularizer_claims.describe_tuning(pilot_results, _LABELS),
        regularizer_claims.describe_power(pilot_results, effects, FULL.splits),
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws each recipe's gain over the baseline, beside the paper's."""
    figure, (panel,) = figures.row_of_panels("Relative WER reduction")
    regularizer_claims.plot_gains(panel, results, _LABELS, "errors")
    # Without language models, table 3 has the same WER as table 1.
    gains = [PUBLISHED[name].gain for name in ("length", "nbest", "length")]
    split_figures.mark_published(panel, dict(enumerate(gains)))
    return figure
