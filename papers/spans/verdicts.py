"""arXiv:2106.04753: spans of training texts explain a classifier better than whole texts.

`experiment` measures one repetition. Each has a seed and a set of queries of its own, so the
intervals cover both; all repetitions train on the same texts.
"""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import scipy.stats

from ... import language
from ...core import attribution
from .. import claims, figures
from ..claims import Claim, Control, Estimate, Row, over_seeds
from ..trials import Trials, by_key
from .classifier import Recipe
from .experiment import TOP, Experiment, Setup, time_one_step

QUERY_SETS = 8  # into which a split is divided


@dataclasses.dataclass(frozen=True)
class Plan:
    """The size of the test."""

    setup: Setup
    seeds: int  # at most `QUERY_SETS`
    step_size: float = 1e-3  # of TracInF's variants; the pilot's choice


SHORT = Plan(Setup(texts=320), seeds=3)
FULL = Plan(Setup(texts=1024), seeds=5)  # the fewest with a power of 80%, by the pilot
# The authors' code has RoBERTa-large, this batch and these epochs. It trains only two layers; for
# all layers we take a usual rate.
_ROBERTA = Recipe("FacebookAI/roberta-large", "RoBERTa-large", 24, 20, batch=512, peak_rate=2e-5)
SCALES = {
    "medium": Plan(Setup(2048, Recipe(layers=6, epochs=5, batch=64, peak_rate=1e-4)), QUERY_SETS),
    "paper": Plan(Setup(4096, _ROBERTA), QUERY_SETS),
}
CAPTION = "Means with 95% intervals; each gray dot is one seed."
CHANGED_RULES = (
    "An earlier run on the test split judged (a) by the gain over random spans, which scores of "
    "whole texts achieve too. Localization replaced it before this run.",
)

_PILOT_SEEDS = 3
_STEP_SIZES = (1e-3, 1e-2)  # that the pilot tries
_GAIN = claims.gain(0.02)  # in cosine similarity
_FAITHFUL = claims.at_least(0.5)  # rank correlation
_LABELS = {
    "chance": "random, same class",
    "TracIn": "TracIn",
    "influence": "influence functions",
    "TracInF": "TracInF",
    "TracIn++": "TracIn++",
    "text cosine": "TracInF, cosines",
    "default": "TracIn++, cosines",
    "retrieval": "TF-IDF retrieval",
}
# The claims that a method has a higher semantic agreement than a rival.
_LEADS = {
    ("TracIn++", "TracIn"): "TracIn++ beats TracIn on this metric.",
    ("TracIn++", "influence"): "TracIn++ beats influence functions.",
    ("TracIn++", "TracInF"): "TracIn++ gains from using spans (our addition).",
    ("TracIn++", "retrieval"): "TracIn++ beats plain retrieval (our addition).",
    ("default", "TracIn"): "With cosines (our default), it beats TracIn.",
    ("default", "influence"): "With cosines, it beats influence functions.",
}


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures all methods on the test split."""
    seeds = trials.seeds(plan.seeds)
    (results,) = _repeat(plan.setup, data, "test", seeds, [plan.step_size], trials)
    origin = "generated" if data is None else f"of {Path(data).absolute().name}"
    name = f"{plan.setup.texts:,} training texts and {sum(results['queries'])} queries, {origin}"
    return {"data": name, "encoder": plan.setup.recipe.title} | results


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of all fine-tuning on one device."""
    return plan.seeds * plan.setup.steps * time_one_step(plan.setup.recipe)


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Chooses the step size at which TracIn++ agrees best, on the validation split."""
    # These seeds follow those of the test, which thus explains other classifiers.
    seeds = trials.seeds(QUERY_SETS + _PILOT_SEEDS)[QUERY_SETS:]
    tried = _repeat(FULL.setup, data, "val", seeds, _STEP_SIZES, trials)
    agreements = [float(np.mean(x["methods"]["TracIn++"]["agreement"])) for x in tried]
    best = int(np.argmax(agreements))
    return {"step_sizes": list(_STEP_SIZES), "agreements": agreements, "best": best} | tried[best]


def _repeat(
    setup: Setup,
    data: str | None,
    split: str,
    seeds: range,
    step_sizes: Sequence[float],
    trials: Trials,
) -> list[dict[str, Any]]:
    """Returns, for each step size, the measures of all seeds."""
    experiment = Experiment(setup, data, split, QUERY_SETS)
    study = trials.of("spans", setup, experiment.contents())
    cases = [(tuple(step_sizes), (seed, query_set)) for query_set, seed in enumerate(seeds)]
    of_seeds = study.each_mapped("classifiers trained and explained", experiment.run, cases)
    return [by_key(results) for results in zip(*of_seeds, strict=True)]


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims for the published score, and some for our default too."""
    methods = results["methods"]

    def localizes(method: str, text: str) -> Claim:
        estimate = over_seeds(methods[method]["localization"])
        control = Control("Another query's ranking", over_seeds(methods[method]["control"]))
        function, quantity = language.score_spans, "Localization"
        return Claim("a", text, function, quantity, estimate, _GAIN, digits=3, control=control)

    def leads(method: str, rival: str) -> Claim:
        text, estimate = _LEADS[method, rival], _lead(results, method, rival)
        control = Control("Random", _lead(results, "chance", rival))
        function, quantity = language.score_spans, "Agreement gain"
        return Claim("d", text, function, quantity, estimate, _GAIN, digits=3, control=control)

    return [
        localizes("TracIn++", "Any span of a training text can serve as an explanation."),
        localizes("default", "The same, with cosines (our default)."),
        Claim(
            "b",
            "A Hessian-free attribution method is faithful to the model.",
            attribution.tracin_f,
            "Faithfulness of TracInF",
            over_seeds(methods["TracInF"]["faithfulness"]),
            _FAITHFUL,
            digits=2,
            control=Control("Random", over_seeds(methods["chance"]["faithfulness"])),
        ),
        Claim(
            "c",
            "Semantic agreement matches human judgment better than other metrics.",
            None,
            "Needs a user study",
        ),
        *(leads(method, rival) for method, rival in _LEADS),
        Claim("d", "The advantage holds on several real datasets.", None, "We test one"),
    ]


def _lead(results: dict[str, Any], method: str, rival: str) -> Estimate:
    """Estimates by how much a method's semantic agreement is higher than a rival's."""
    methods = results["methods"]
    return over_seeds(np.subtract(methods[method]["agreement"], methods[rival]["agreement"]))


def compare(results: dict[str, Any]) -> list[Row]:
    """Sets our figures beside the abstract, which has none."""

    def mean(method: str, name: str = "agreement") -> float:
        return float(np.mean(results["methods"][method][name]))

    rivals = f"{mean('TracIn'):.3f}; {mean('influence'):.3f}"
    faithfulness = (mean(method, "faithfulness") for method in ("TracIn++", "chance"))
    return [
        Row("Semantic agreement of TracIn++", "highest", f"{mean('TracIn++'):.3f}"),
        Row("Of TracIn; of influence functions", "lower", rivals),
        Row("Of TracIn++ with cosines, our default", "", f"{mean('default'):.3f}"),
        Row("Of plain retrieval", "", f"{mean('retrieval'):.3f}"),
        Row("Faithfulness of TracInF", "guaranteed", f"{mean('TracInF', 'faithfulness'):.2f}"),
        Row("Of TracIn++; of random scores", "", "{:.2f}; {:.2f}".format(*faithfulness)),
    ]


def compare_sizes(plan: Plan) -> list[Row]:
    """Returns the classifier of the authors' code beside ours."""
    setup, recipe = plan.setup, plan.setup.recipe
    return [
        Row(
            "Classifier",
            "RoBERTa-large, in the authors' code",
            f"{recipe.layers} layers of {recipe.title}",
        ),
        Row("Batch, in texts", "512", f"{recipe.batch}"),
        Row(
            "Training",
            "20 epochs of MAMS",
            f"{recipe.epochs} epochs of {setup.texts:,} texts, {setup.steps:,} steps",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    encoder = results.get("encoder", Recipe.title)
    return [
        f"Each of {len(results['accuracy'])} seeds has its own queries. {encoder}'s lower layers "
        f"learn the sentiment toward an aspect, with {np.mean(results['accuracy']):.0f}% accuracy. "
        "A text's span is the clause of its aspect.",
        "Semantic agreement is the cosine between the sentence embeddings of the query's span and "
        f"of the top {TOP} training spans. Random scores and retrieval rank the predicted class.",
        "For localization, a second clause of every training text competes too. It is the gain in "
        "agreement of the top clauses over the other clauses of their texts, minus that gain for "
        "an average query of the class.",
        "Faithfulness is the rank correlation of summed scores with the fall of a query's loss in "
        "two more training steps.",
    ]


def describe_design(pilot: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and how likely the full test is to decide each claim."""
    tried = " and ".join(f"{x:g}" for x in pilot["step_sizes"])
    num_pilot_seeds = len(pilot["accuracy"])
    powers = [_power(claim, num_pilot_seeds) for claim in judge(pilot) if claim.rule]
    return [
        f"On validation queries, TracIn++ agreed best with the step size "
        f"{pilot['step_sizes'][pilot['best']]:g}, of {tried}.",
        f"By the means and scatter of {num_pilot_seeds} seeds there, {FULL.seeds} seeds decide "
        f"each claim with a power of at least {np.floor(100 * min(powers)):.0f}%.",
    ]


def _power(claim: Claim, num_pilot_seeds: int) -> float:
    """Returns the chance that the full test decides a claim, if the pilot's values are true."""
    assert claim.estimate is not None
    assert claim.rule is not None
    mean = claim.estimate.value
    quantile = scipy.stats.t.ppf((1 + claims.CONFIDENCE) / 2, num_pilot_seeds - 1)
    standard_error = (claim.estimate.high - mean) / quantile
    deviation = standard_error * num_pilot_seeds**0.5  # of one seed
    # Either verdict decides, so the more distant bar counts.
    distance = max(mean - claim.rule.bar, claim.rule.least - mean)
    return claims.power(distance, deviation, FULL.seeds)


def draw(results: dict[str, Any]) -> Any:
    """Draws the three measures of the methods."""
    methods = results["methods"]
    titles = "Semantic agreement", "Localization", "Faithfulness"
    figure, panels = figures.row_of_panels(*titles, width_ratios=(8, 4, 8))

    def select(measure: str, names: Sequence[str] = tuple(_LABELS)) -> dict[str, Any]:
        return {_LABELS[name]: methods[name][measure] for name in names}

    figures.plot_estimates(panels[0], select("agreement"), "cosine")
    of_spans = select("localization", ("TracIn++", "default", "retrieval"))
    figures.plot_differences(panels[1], of_spans, "gain in cosine")
    figures.plot_differences(panels[2], select("faithfulness"), "rank correlation")
    for panel in panels:
        for label in panel.get_xticklabels():
            label.set(rotation=45, horizontalalignment="right", rotation_mode="anchor")
    return figure
