"""arXiv:2108.10803: noise in the predictor's input reduces an RNN-T's exposure bias.

In training the predictor sees true prefixes, and in decoding its own errors. Exposure bias is here
the rise of the loss on new speakers when a tenth of a prefix's labels are wrong.
`regularized_training` applies both kinds of noise, and `regularizer_study` has the design.
"""

from typing import Any

from ... import speech
from .. import claims, figures
from ..claims import Claim, Control, Row
from ..trials import Trials
from . import regularizer_claims, regularizer_study, rnnt, split_figures
from .regularized_training import TOP_K
from .regularizer_claims import Published, claim_fewer_errors, reduction

SHORT = regularizer_study.SHORT
FULL = regularizer_study.Plan(rnnt.FULL, splits=8, recipes=regularizer_study.TUNED)
_BATCH = 250  # recordings, of five synchronous GPUs; this and the rate are those of section 4.1
SCALES = regularizer_study.list_scales(rnnt.as_in_paper("2108.10803", _BATCH, peak_rate=2e-3))
CAPTION = "The paper's tables 1 and 2 from our runs, and the exposure bias. A gray dot is a split."

PUBLISHED = {
    "switchout": Published(11.6, 11.4, "table 1"),
    "sampling": Published(11.6, 11.2, "table 2"),
}
LEAST_BIAS_REDUCTION = 20.0  # percent; regularizers that do not aim at the bias take off 5 to 10
_LABELS = {"switchout": "SwitchOut", "sampling": "scheduled sampling"}
_TRAINED = (*_LABELS, "length")  # the last is the control


def measure(plan: regularizer_study.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains an RNN-T on each split without noise, with each kind, and with a control."""
    recipes = {name: plan.recipes[name] for name in _TRAINED}
    return regularizer_study.measure(plan, data, trials, recipes)


def estimate_seconds(plan: regularizer_study.Plan) -> float:
    """Estimates the time of all training on one device."""
    return regularizer_study.estimate_seconds(plan, len(_TRAINED))


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Tunes both methods on the validation speakers."""
    return regularizer_study.pilot(data, trials, ["switchout", "sampling"])


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the paper's claims; the one on WER has a part for each method."""
    by_length = reduction(results, "length", quantity="bias")

    def claim_less_bias(letter: str, text: str, function: Any, name: str) -> Claim:
        return Claim(
            letter,
            text,
            function,
            "Exposure bias reduction relative to the baseline",
            reduction(results, name, quantity="bias"),
            claims.at_least(LEAST_BIAS_REDUCTION),
            "%",
            control=Control("Length perturbation, which changes no label", by_length),
            published="Not measured",
        )

    switch, sample = speech.bernoulli_switchout, speech.top_k_sampling
    return [
        claim_less_bias("a", "SwitchOut reduces exposure bias.", switch, "switchout"),
        claim_less_bias("b", "So does scheduled sampling.", sample, "sampling"),
        claim_fewer_errors(
            results, "c", "SwitchOut lowers WER.", switch, "switchout", PUBLISHED["switchout"]
        ),
        claim_fewer_errors(
            results,
            "c",
            "Scheduled sampling lowers WER.",
            sample,
            "sampling",
            PUBLISHED["sampling"],
        ),
        Claim(
            "c",
            "The gain holds for an RNN-T that is already strong.",
            None,
            "Would need a model like the paper's, trained on 300 hours of speech",
            published="9.7% to 9.6% (table 3)",
        ),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns each method's relative reduction of WER and of exposure bias."""
    switchout_bias, sampling_bias, switchout, sampling, _ = (x.figure for x in judge(results))
    return [
        Row("Baseline WER", "11.6%", f"{regularizer_claims.wer(results, 'baseline'):.1f}%"),
        Row("Relative gain, SwitchOut", f"{PUBLISHED['switchout'].gain}%", switchout),
        Row("Relative gain, scheduled sampling", f"{PUBLISHED['sampling'].gain}%", sampling),
        Row("Less exposure bias, SwitchOut", "not measured", switchout_bias),
        Row("Less exposure bias, sampling", "not measured", sampling_bias),
    ]


def compare_sizes(plan: regularizer_study.Plan) -> list[Row]:
    """Returns the paper's network, batch and training beside ours."""
    return regularizer_claims.compare_sizes(plan.setup, published_batch=_BATCH)


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipes = results["recipes"]
    return [
        regularizer_claims.describe(results),
        f"SwitchOut has the temperature {recipes['switchout']['switchout']:g}. Scheduled sampling "
        f"draws {recipes['sampling']['sampling']:.0%} of the labels from the {TOP_K} most likely.",
        f"Exposure bias is the loss increase when {regularizer_study.CORRUPTED:.0%} of the "
        "prediction network's input labels are replaced by random labels from the batch.",
    ]


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and the power of the full experiment."""
    effects = {_LABELS[name]: published.gain for name, published in PUBLISHED.items()}
    bias_power = regularizer_claims.power(pilot_results, LEAST_BIAS_REDUCTION, FULL.splits, "bias")
    return [
        regularizer_claims.describe_tuning(pilot_results, _LABELS),
        regularizer_claims.describe_power(pilot_results, effects, FULL.splits)
        + f" For an exposure bias reduction of twice the threshold, it is {bias_power:.0%}.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the reductions of WER and of exposure bias."""
    figure, (left, right) = figures.row_of_panels("Relative WER reduction", "Less exposure bias")
    regularizer_claims.plot_gains(left, results, _LABELS, "errors")
    split_figures.mark_published(left, dict(enumerate(x.gain for x in PUBLISHED.values())))
    regularizer_claims.plot_gains(right, results, _LABELS | {"length": "control"}, "bias")
    return figure
