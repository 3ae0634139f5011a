"""The DBLSTM of arXiv:2108.12074 in 4 bits: the plan, the pilot and the claims of its table 1.

`four_bit_hybrid_trials` has the training; `four_bits` joins these claims with those of the RNN-T.
"""

import dataclasses
import functools
from typing import Any

import numpy as np

from ...core.quantization import fixed, max_abs, pact, sawb
from .. import claims
from ..claims import Claim, Control, Estimate, Row
from ..trials import Trials, by_key
from . import dblstm
from .four_bit_hybrid_trials import NOT_RETRAINED, POLICIES, Recipe, run_splits
from .speaker_intervals import over_splits, predict_power


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    recipe: Recipe
    rate: float  # at which fine-tuning starts, under every policy
    splits: int


SHORT = Plan(Recipe(layers=2, cells=32, steps=200, fine_tuning_steps=60), rate=4e-3, splits=4)
FULL = Plan(Recipe(layers=3, cells=64, steps=600, fine_tuning_steps=200), rate=4e-3, splits=12)
_MEDIUM = Recipe(3, 192, 10_000, 2000, peak_rate=2e-3, batch=64, most_pdfs=1000)
# The network and the batch of the paper's 300 hours. Our rates are for AdamW, and untuned.
_PAPER = Recipe(
    4, 512, 40_000, 8000, peak_rate=1e-3, batch=128, bottleneck=256, most_pdfs=dblstm.PAPERS_PDFS
)
SCALES = {"medium": Plan(_MEDIUM, rate=8e-4, splits=4), "paper": Plan(_PAPER, rate=4e-4, splits=4)}
PILOT_RATES, PILOT_SPLITS = (2.5e-4, 1e-3, 4e-3), 3

# Table 1 for 300 hours: WER in percent, as the mean of Switchboard and CallHome.
PUBLISHED = {"float": 13.9, "8 bits": 13.9, "MAX": 15.0, "SAWB": 14.6, "PACT": 14.4, "BAC": 14.2}
MINIMAL_LOSS = 0.5  # points of WER, by the abstract
TIME_SAVED = 10  # percent, by section 4.1
SAWB_GAIN = 2  # percent of the held-out loss; section 4.1 says only that the gain is below this
# Beyond the abstract's "minimal" loss, and as large as the paper's own result.
_MUCH_WORSE = claims.Rule(1, MINIMAL_LOSS, round(PUBLISHED["MAX"] - PUBLISHED["float"], 1))
# Each row of table 1 changes one quantizer of the row above.
_IMPROVEMENTS = (
    ("SAWB", "MAX", sawb, "For a DBLSTM's weights, SAWB beats clipping at the maximum."),
    ("PACT", "SAWB", pact, "For its activations, learned thresholds (PACT) beat the maximum."),
    ("BAC", "PACT", fixed, "Bound-aware clipping beats learned thresholds."),
)


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures what `run_splits` returns, as arrays ``[splits, ...]``."""
    aligned = dblstm.load(data, plan.recipe.most_pdfs)
    study = trials.of("4-bit DBLSTM", (plan.recipe, plan.rate), aligned.speakers.contents())
    run = functools.partial(run_splits, plan.recipe, aligned)
    cases = [((plan.rate,), number) for number in study.seeds(plan.splits)]
    splits = [result for (result,) in study.each_mapped("splits of DBLSTMs", run, cases)]
    sizes = dataclasses.asdict(plan.recipe)
    return {"data": aligned.speakers.name, "recipe": sizes} | by_key(splits)


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Fine-tunes at each of `PILOT_RATES`, and scores the validation speakers."""
    aligned = dblstm.load(data, FULL.recipe.most_pdfs)
    study = trials.of("4-bit DBLSTM pilot", (FULL.recipe, PILOT_RATES), aligned.speakers.contents())
    run = functools.partial(run_splits, FULL.recipe, aligned, is_pilot=True)
    cases = [(PILOT_RATES, number) for number in study.seeds(PILOT_SPLITS)]
    splits = study.each_mapped("pilot splits of DBLSTMs", run, cases)
    return {
        "rates": PILOT_RATES,
        "by rate": [by_key(of_rate) for of_rate in zip(*splits, strict=True)],
        "tested speakers": aligned.speakers.num_tested,
    }


def _excess(results: dict[str, Any], row: str, than: str, quantity: str) -> np.ndarray:
    """Returns one row's "errors" or "loss" minus another's, ``[splits, speakers]``."""
    return np.subtract(results[row][quantity], results[than][quantity])


def _cost(results: dict[str, Any], row: str) -> Estimate:
    """Estimates a row's WER minus that of float, in points."""
    return over_splits(_excess(results, row, "float", "errors"), results["words"])


def _loss_reduction(results: dict[str, Any], row: str, than: str) -> Estimate:
    """Estimates by how many percent one row's held-out loss is below another's."""
    reductions = _excess(results, than, row, "loss")
    return over_splits(reductions, results[than]["loss"], comparisons=len(_IMPROVEMENTS))


def _time_saved(results: dict[str, Any], row: str) -> Estimate:
    seconds = results["seconds"]
    return claims.over_seeds(100 * (1 - np.divide(seconds[row], seconds["PACT"])))


def _published(row: str, than: str = "float") -> str:
    return f"{PUBLISHED[row]}% WER versus {PUBLISHED[than]}% (table 1)"


def _published_cost(row: str, than: str = "float") -> float:
    return round(PUBLISHED[row] - PUBLISHED[than], 1)


def _rule_of_step(row: str, than: str) -> claims.Rule:
    """Returns the rule for the loss reduction of a step down table 1."""
    if row == "SAWB":  # The paper bounds this gain only from above, so any gain agrees with it.
        return claims.at_least(0)
    # It has no figures for the other losses, so its relative gain in WER stands in.
    return claims.gain(round(100 * (1 - PUBLISHED[row] / PUBLISHED[than]), 1))


def _published_step(row: str, than: str) -> str:
    if row == "SAWB":
        return f"A loss reduction of under {SAWB_GAIN}% (section 4.1)"
    return _published(row, than)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims on DBLSTMs, and each step down table 1."""
    improvements = [
        Claim(
            "b",
            text,
            function,
            f"Held-out loss reduction, {row} versus {than}",
            _loss_reduction(results, row, than),
            _rule_of_step(row, than),
            "%",
            control=Control("Float versus 8 bits", _loss_reduction(results, "float", "8 bits")),
            published=_published_step(row, than),
        )
        for row, than, function, text in _IMPROVEMENTS
    ]
    return [
        Claim(
            "a",
            "Naive 4-bit training (MAX) makes a DBLSTM much less accurate.",
            max_abs,
            "WER increase over float",
            _cost(results, "MAX"),
            _MUCH_WORSE,
            " points",
            control=Control("8 bits", _cost(results, "8 bits")),
            published=_published("MAX"),
        ),
        Claim(
            "b",
            "With bound-aware clipping (BAC), a 4-bit DBLSTM loses little accuracy.",
            fixed,
            "WER increase over float",
            _cost(results, "BAC"),
            claims.at_most(MINIMAL_LOSS),
            " points",
            control=Control(NOT_RETRAINED, _cost(results, NOT_RETRAINED)),
            published=_published("BAC"),
        ),
        Claim(
            "b",
            "With SAWB and BAC, it is more accurate than with naive quantization.",
            fixed,
            "WER reduction, BAC versus MAX",
            over_splits(_excess(results, "MAX", "BAC", "errors"), results["words"]),
            claims.gain(_published_cost("MAX", "BAC")),
            " points",
            control=Control("Float versus 8 bits", _cost(results, "8 bits")),
            published=_published("BAC", "MAX"),
        ),
        *improvements,
        Claim(
            "b",
            "On 2,000 hours, a 4-bit DBLSTM loses less than one point of WER.",
            None,
            "Would need the corpus, and weeks on our CPUs",
            published="11.0% WER versus 10.3% (table 1)",
        ),
        Claim(
            "c",
            "A DBLSTM trains faster with fixed clipping thresholds than with learned ones.",
            fixed,
            "Time saved in a training step (CPU time on a CPU), BAC versus PACT",
            _time_saved(results, "BAC"),
            claims.gain(TIME_SAVED),
            "%",
            control=Control("PACT, timed twice", _time_saved(results, "PACT again")),
            published=f"{TIME_SAVED}% on GPUs (section 4.1)",
        ),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns the WER in float, and the cost of naive quantization and of the paper's recipe."""
    in_float = over_splits(results["float"]["errors"], results["words"]).value
    return [Row("DBLSTM: WER in float", f"{PUBLISHED['float']}%", f"{in_float:.1f}%")] + [
        Row(
            f"DBLSTM, {name}: WER increase",
            f"{_published_cost(row)} points",
            _cost(results, row).describe(" points", 1),
        )
        for row, name in (("MAX", "naive 4 bits"), ("BAC", "4 bits with BAC"))
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipe, splits = results["recipe"], len(results["words"])
    is_unfinished = recipe == dataclasses.asdict(FULL.recipe) and splits < FULL.splits
    count = f"{splits} of the {FULL.splits} planned" if is_unfinished else splits
    notes = [
        f"The DBLSTM trains on {count} splits. Every policy, and float too, fine-tunes the same "
        "float network; the paper trained these rows from scratch. Targets come from one "
        "alignment of all speakers."
    ]
    if _loss_reduction(results, "float", "8 bits").low > 0:
        notes.append(
            "Even 8 bits raise the held-out loss measurably. So the control that we had fixed for "
            "the single quantizers passes too, and leaves their gains undecided."
        )
    return notes


def choose_rate(pilot_results: dict[str, Any]) -> int:
    """Returns the position of the rate with the fewest validation errors under all policies."""
    errors = [np.sum([x[row]["errors"] for row in POLICIES]) for x in pilot_results["by rate"]]
    return int(np.argmin(errors))


def predict_powers(pilot_results: dict[str, Any], splits: int) -> dict[str, float]:
    """Predicts the chance of a verdict on each claim, if the pilot's estimates are true.

    "SAWB", "PACT" and "BAC" are the steps down table 1. Under "..., by WER" stands the chance that
    WER would show the paper's own step.
    """
    by_rate = pilot_results["by rate"]
    chosen = by_rate[choose_rate(pilot_results)]
    sizes = {"num_splits": splits, "num_speakers": pilot_results["tested speakers"]}

    def power(row: str, than: str, quantity: str, rule: claims.Rule, **options: Any) -> float:
        totals = chosen["words"] if quantity == "errors" else chosen[row]["loss"]
        value = over_splits(_excess(chosen, row, than, quantity), totals).value
        pooled = [_excess(x, row, than, quantity) for x in by_rate]
        options.setdefault("effect", rule.margin(value))
        return predict_power(pooled, totals, **sizes, **options)

    powers = {
        "naive": power("MAX", "float", "errors", _MUCH_WORSE),
        "little loss": power("BAC", "float", "errors", claims.at_most(MINIMAL_LOSS)),
        "beats naive": power("MAX", "BAC", "errors", claims.gain(_published_cost("MAX", "BAC"))),
    }
    for row, than, *_ in _IMPROVEMENTS:
        rule, count = _rule_of_step(row, than), len(_IMPROVEMENTS)
        powers[row] = power(than, row, "loss", rule, comparisons=count)
        effect = _published_cost(than, row)
        powers[f"{row}, by WER"] = power(
            than, row, "errors", rule, comparisons=count, effect=effect
        )
    return powers


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and the power of the full experiment."""
    rates, powers = pilot_results["rates"], predict_powers(pilot_results, FULL.splits)
    chosen = rates[choose_rate(pilot_results)]
    by_wer = [powers.pop(f"{row}, by WER") for row, *_ in _IMPROVEMENTS]
    return [
        f"For the DBLSTM, validation WER chose the learning rate {chosen}, of {min(rates)} to "
        f"{max(rates)}. If the pilot's estimates are true, {FULL.splits} splits decide each claim "
        f"on accuracy with a power of at least {min(powers.values()):.0%}. Single quantizers are "
        "compared by held-out loss, as in the paper's figure 2: WER would "
        f"have a power of {min(by_wer):.0%} to {max(by_wer):.0%}."
    ]
