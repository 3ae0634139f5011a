"""arXiv:2108.10803: noise in the predictor's input reduces a transducer's exposure bias.

In training the predictor sees true prefixes, and in decoding its own errors. Exposure bias is here
the rise of the loss on new speakers when a tenth of a prefix's labels are wrong.
`regularizers.perturb` applies both kinds of noise, and `comparison.compare` trains with them.
"""

from typing import Any

import numpy as np

from ...speech.training.label_noise import scheduled_sampling, switchout
from .. import claims, figures
from ..claims import Claim
from ..trials import Trials
from . import comparison, plan, regularizers
from .comparison import LEAST_GAIN, reduction
from .transducers import Transducers

SHORT, FULL = plan.SHORT, plan.FULL
STRENGTHS = {"switchout": (0.7, 2.0), "sampling": (0.1, 0.25)}
CAPTION = (
    "How much wrong labels in a prefix raise the loss, and the change in word errors. A gray dot "
    "is a fold of speakers."
)

_NAMES = {"switchout": "SwitchOut", "sampling": "scheduled\nsampling", "both": "both"}


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains a transducer on each fold without the two, with each, and with both."""
    return comparison.compare(Transducers(sizes, data, trials), STRENGTHS)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims; the one on word errors has a part for each recipe."""
    quantities = {"bias": "Less bias than the baseline", "test": "Fewer word errors"}

    def claim(letter: str, text: str, function: Any, name: str, measure: str) -> Claim:
        estimate = reduction(results, name, "baseline", measure)
        rule = claims.gain(LEAST_GAIN)
        return Claim(letter, text, function, quantities[measure], estimate, rule, "%")

    sampling = "Scheduled sampling from a language model reduces it too."
    return [
        claim("a", "SwitchOut reduces exposure bias.", switchout, "switchout", "bias"),
        claim("b", sampling, scheduled_sampling, "sampling", "bias"),
        claim("c", "SwitchOut improves a tuned transducer.", switchout, "switchout", "test"),
        claim("c", "Scheduled sampling improves it.", scheduled_sampling, "sampling", "test"),
        claim("c", "Both together improve it.", regularizers.perturb, "both", "test"),
        Claim(
            "c",
            "That holds for a transducer that is already strong.",
            None,
            "The paper's was trained on 300 hours of speech",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipe = results["recipe"]
    return [
        *comparison.describe(results),
        f"The chosen temperature of SwitchOut is {recipe['switchout']:g}. The share of sampled "
        f"labels rises to {recipe['sampling']:g}.",
        f"Exposure bias is the rise of the loss when {comparison.CORRUPTED:.0%} of the labels "
        "that the predictor sees are drawn from other places.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws exposure bias and word errors."""
    figure, (left, right) = figures.row_of_panels("Exposure bias", "Change in word errors")
    labels = {"baseline": "baseline"} | _NAMES
    biases = {label: results[name]["bias"] for name, label in labels.items()}
    figures.plot_estimates(left, biases, "nats for each label")
    left.set_ylim(bottom=0.0)
    baseline = np.array(results["baseline"]["test"])
    changes = {label: results[name]["test"] - baseline for name, label in _NAMES.items()}
    figures.plot_differences(right, changes, "points")
    return figure
