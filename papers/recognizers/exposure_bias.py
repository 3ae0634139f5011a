"""arXiv:2108.10803: noise in the predictor's input reduces a transducer's exposure bias.

In training the predictor sees true prefixes, and in decoding its own errors. Exposure bias is here
the rise of the loss on new speakers when a tenth of a prefix's labels are wrong.
`regularizers` applies both kinds of noise, and `comparison.compare` trains with them.
"""

from typing import Any

import numpy as np

from ...speech import bernoulli_switchout, top_k_sampling
from ...speech.training.label_noise import scheduled_sampling, switchout
from .. import claims, figures
from ..claims import Claim, Control
from ..trials import Trials
from . import comparison, plan, regularizers
from .comparison import Published, claim_fewer_errors, reduction
from .transducers import Transducers

SHORT, FULL = plan.SHORT, plan.FULL
CAPTION = (
    "Loss increase caused by wrong labels in the label history, and the change in WER. Each gray "
    "dot is one cross-validation fold."
)
CHANGED_RULES = (
    "The exposure bias threshold, twice the effect of n-best smoothing in the full experiment, was "
    "chosen after seeing that the control also passes a threshold of zero.",
    "The WER thresholds, which are the paper's gains, and the correction for six comparisons were "
    "chosen after seeing results. They change no verdict.",
    "The combination of both methods, which the paper does not try, was dropped after it reduced "
    "WER by a relative 0.8% (-6.2 to 7.8). It still counts among the six comparisons.",
    comparison.OVERFITTING_RULE,
)
LEAST_BIAS_REDUCTION = 20.0  # percent; regularizers that do not aim at the bias take off 5 to 10

_NAMES = {
    "switchout": "SwitchOut",
    "sampling": "scheduled\nsampling",
    "length": "length\n(control)",
}


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains a transducer on each fold without noise, with each kind, and with the control."""
    return comparison.compare(Transducers(sizes, data, trials), *_NAMES)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the paper's claims; the one on word errors has a part for each method."""
    switch = bernoulli_switchout if results["as_published"] else switchout
    sample = top_k_sampling if results["as_published"] else scheduled_sampling
    by_length = reduction(results, "length", "baseline", "bias")

    def claim_less_bias(letter: str, text: str, function: Any, name: str) -> Claim:
        return Claim(
            letter,
            text,
            function,
            f"Exposure bias reduction relative to the baseline{comparison.name_form(results)}",
            reduction(results, name, "baseline", "bias"),
            claims.at_least(LEAST_BIAS_REDUCTION),
            "%",
            control=Control("Length perturbation, which changes no label", by_length),
            published="Not measured",
        )

    return [
        claim_less_bias("a", "SwitchOut reduces exposure bias.", switch, "switchout"),
        claim_less_bias(
            "b", "So does scheduled sampling from a language model.", sample, "sampling"
        ),
        claim_fewer_errors(
            results,
            "c",
            "SwitchOut lowers the WER of a tuned RNN-T.",
            switch,
            "switchout",
            Published(11.6, 11.4, "table 1"),
        ),
        claim_fewer_errors(
            results,
            "c",
            "Scheduled sampling lowers the WER of a tuned RNN-T.",
            sample,
            "sampling",
            Published(11.6, 11.2, "table 2"),
        ),
        Claim(
            "c",
            "The gain holds for an RNN-T that is already strong.",
            None,
            "Would need a model like the paper's, trained on 300 hours of speech",
            published="WER from 9.7% to 9.6%, with i-vectors and language models (table 3)",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    temperature, rate = results["recipe"]["switchout"], results["recipe"]["sampling"]
    if results["as_published"]:
        forms = (
            f"Both methods follow the paper: SwitchOut has a temperature of {temperature:g}, and "
            f"{rate:.0%} of the labels are sampled from the {regularizers.TOP_K} most likely. The "
            "full experiment uses our variants."
        )
    else:
        forms = (
            "Both methods are our variants. SwitchOut replaces exactly n labels, at a temperature "
            f"of {temperature:g}. Scheduled sampling draws from all labels given the true prefix, "
            f"with a probability that rises to {rate:g}. Each strength was tuned over two values, "
            f"and the last {regularizers.CLEAN_SHARE:.0%} of the steps have no noise."
        )
    return [
        forms,
        *comparison.describe(results, "sampling"),
        f"We measure exposure bias as the loss increase when {comparison.CORRUPTED:.0%} of the "
        "prediction network's input labels are replaced by random labels from the batch.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws exposure bias and word errors."""
    figure, (left, right) = figures.row_of_panels("Exposure bias", "Change in WER")
    labels = {"baseline": "baseline"} | _NAMES
    biases = {label: results[name]["bias"] for name, label in labels.items()}
    figures.plot_estimates(left, biases, "nats per label")
    left.set_ylim(bottom=0.0)
    baseline = np.array(results["baseline"]["test"])
    changes = {_NAMES[name]: results[name]["test"] - baseline for name in ("switchout", "sampling")}
    figures.plot_differences(right, changes, "points")
    return figure
