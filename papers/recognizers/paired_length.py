"""Length perturbation as published against the baseline, in a sequential test of paired runs.

All settings and criteria in this file were fixed before the runs, and nothing is tuned.

The two runs of a pair share their speakers, initial weights, batches, masks and dropout. Both end
with some epochs without length perturbation, so that both can fit their training data, and both
are decoded by beam search. The result counts against the paper only if every run does fit.

In a pilot with a milder perturbation, a pair's relative WER reduction had a standard deviation of
6.9%, so at least 21 pairs are needed to detect the paper's 4.5%. The test can therefore repeat the
8-fold cross-validation up to three times. It looks at the result after each repetition, and stops
at the first verdict. Bonferroni's correction for three looks keeps the confidence at 95%.
"""

import dataclasses
import functools
import math
from collections.abc import Mapping
from typing import Any

from ...speech.features import drop_and_insert
from .. import claims
from ..claims import Claim, Control, Estimate, Verdict
from ..trials import Trials, by_key
from .comparison import MAX_TRAINING_WER, TRAINING_SAMPLE, reduction
from .plan import Plan
from .regularizers import PUBLISHED, Recipe
from .transducers import Transducers

LOOKS = 3
RULE = claims.gain(4.5)  # percent of the baseline's WER; arXiv:2203.15176, table 1

_BASELINE = Recipe(learning_rate=1e-2, masks=True)  # the pilot's choice on AN4's validation set
_PAIR = {"baseline": _BASELINE, "length": _BASELINE._replace(length=PUBLISHED["length"])}
_CONTROL = {"reseeded": _BASELINE._replace(reseeded=True)}
# In a pilot on one fold, the perturbed model fit its training data after six such epochs.
_CLEAN_EPOCHS = 6
_CLEAN_RATE = 5e-3  # half of the first peak, since the model is nearly trained
_BEAM = 8


def measure(sizes: Plan, data: str | None, trials: Trials, looks: int = LOOKS) -> dict[str, Any]:
    """Trains pairs of transducers until `RULE` gives a verdict, or for `looks` repetitions.

    Returns:
        WERs in percent, ``{"test": [pairs], "train": [pairs]}``, under "baseline" and "length".
        A gain also gets its control, under "reseeded".
    """
    sizes = dataclasses.replace(sizes, as_published=True, repetitions=LOOKS)
    study = Transducers(sizes, data, trials)

    def score(recipes: Mapping[str, Recipe], num_pairs: int) -> dict[str, Any]:
        cases = [(recipes, pair) for pair in range(num_pairs)]
        return by_key(study.trials.each("paired runs", functools.partial(_score, study), cases))

    results = {}
    for look in range(1, looks + 1):
        num_pairs = look * sizes.folds
        results = score(_PAIR, num_pairs)
        verdict = RULE(wer_reduction(results))
        if verdict == Verdict.SHOWN:
            results |= score(_CONTROL, num_pairs)
        if verdict != Verdict.TOO_SMALL:
            break
    return results


def judge_pairs(results: Mapping[str, Any]) -> Claim:
    """Judges the results of `measure`."""
    control = None
    if "reseeded" in results:
        control = Control("The baseline with another seed", wer_reduction(results, "reseeded"))
    return Claim(
        "a",
        "Length perturbation lowers the WER with the paper's settings.",
        drop_and_insert,
        f"Relative WER reduction in {len(results['baseline']['test'])} paired runs",
        wer_reduction(results),
        RULE,
        "%",
        control=control,
    )


def wer_reduction(results: Mapping[str, Any], name: str = "length") -> Estimate:
    """Estimates a recipe's relative WER reduction from the baseline, in percent."""
    estimate = reduction(results, name, "baseline", comparisons=LOOKS)
    if max(*results[name]["train"], *results["baseline"]["train"]) > MAX_TRAINING_WER:
        return estimate._replace(high=math.inf)  # Longer training might show a gain.
    return estimate


def _score(study: Transducers, recipes: Mapping[str, Recipe], pair: int) -> dict[str, Any]:
    """Trains each recipe, and returns its WER on the test speakers and on training speakers."""
    fold, scores = study.folds[pair], {}
    for name, recipe in recipes.items():
        clean = recipe._replace(length=0.0, learning_rate=_CLEAN_RATE)
        variables = study.continue_training(
            study.variables(recipe, pair), clean, pair, _CLEAN_EPOCHS
        )
        wer = functools.partial(study.count_errors, study.network(), variables, beam=_BEAM)
        scores[name] = {"test": wer(fold.test), "train": wer(fold.train[::TRAINING_SAMPLE])}
    return scores
