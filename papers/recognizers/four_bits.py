"""arXiv:2108.12074: LSTM recognizers lose little in four bits, with bound-aware clipping.

`four_bit_transducer` tests the paper's RNN-T, and `four_bit_hybrid` its DBLSTM. This module joins
their results.
"""

import dataclasses
from typing import Any

import numpy as np

from .. import figures
from ..claims import Claim, Row
from ..trials import Trials
from . import four_bit_hybrid, four_bit_hybrid_trials, four_bit_transducer, split_figures

CAPTION = "The paper's tables 1 and 2, from our runs. A gray dot is a split."
CHANGED_RULES = (
    "SAWB's loss reduction was first held to the paper's relative gain in WER, 2.7%, which our "
    "interval rules out. But the paper's own loss reduction is under 2%, which it allows.",
)

_NETWORKS = {"hybrid": four_bit_hybrid, "transducer": four_bit_transducer}


@dataclasses.dataclass(frozen=True)
class Plan:
    """The plans of both networks."""

    hybrid: four_bit_hybrid.Plan
    transducer: four_bit_transducer.Plan


SHORT = Plan(four_bit_hybrid.SHORT, four_bit_transducer.SHORT)
FULL = Plan(four_bit_hybrid.FULL, four_bit_transducer.FULL)
SCALES = {
    name: Plan(hybrid, four_bit_transducer.SCALES[name])
    for name, hybrid in four_bit_hybrid.SCALES.items()
}


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Quantizes both networks on each split of the speakers."""
    transducer = four_bit_transducer.measure(plan.transducer, data, trials)
    hybrid = four_bit_hybrid.measure(plan.hybrid, data, trials)
    return {"data": transducer["data"], "hybrid": hybrid, "transducer": transducer}


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of both networks' training on one device."""
    hybrid = plan.hybrid.splits * four_bit_hybrid_trials.estimate_seconds(plan.hybrid.recipe)
    return hybrid + four_bit_transducer.estimate_seconds(plan.transducer)


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Tunes the learning rates of both networks on the validation speakers."""
    return {name: test.pilot(data, trials) for name, test in _NETWORKS.items()}


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims for both networks."""
    parts = [claim for name, test in _NETWORKS.items() for claim in test.judge(results[name])]
    return sorted(parts, key=lambda claim: claim.letter)


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns what naive quantization and the paper's recipe cost each network."""
    return [row for name, test in _NETWORKS.items() for row in test.compare(results[name])]


def compare_sizes(plan: Plan) -> list[Row]:
    """Returns the paper's networks, batches and training beside ours."""
    hybrid, transducer = plan.hybrid.recipe, plan.transducer
    setup = transducer.setup
    batches = f"{setup.batch}"
    if transducer.batch != setup.batch:
        batches += f", and {transducer.batch} in 4 bits"
    return [
        Row("DBLSTM: layers x cells per direction", "4 x 512", f"{hybrid.layers} x {hybrid.cells}"),
        Row("DBLSTM: batch, in segments", "128", f"{hybrid.batch}"),
        Row(
            "DBLSTM: training",
            "20 epochs of 262 hours",
            f"{hybrid.steps:,} steps, and {hybrid.fine_tuning_steps:,} more in 4 bits",
        ),
        Row(
            "RNN-T: layers x cells per direction",
            "6 x 640",
            f"{setup.network.encoder_layers} x {setup.network.encoder_size}",
        ),
        Row("RNN-T: batch, in utterances", "64, and 512 in 4 bits", batches),
        Row(
            "RNN-T: training",
            "20 epochs of 300 hours, and at least 8 more in 4 bits",
            f"{setup.first_steps + setup.steps:,} steps, and {transducer.steps:,} more in 4 bits",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    return [note for name, test in _NETWORKS.items() for note in test.describe(results[name])]


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilots chose, and the power of the full experiment."""
    designs = [test.describe_design(pilot_results[name]) for name, test in _NETWORKS.items()]
    return [note for design in designs for note in design]


def draw(results: dict[str, Any]) -> Any:
    """Draws what each policy costs each network."""
    figure, (left, right) = figures.row_of_panels("DBLSTM: WER", "RNN-T: WER")
    hybrid, published = results["hybrid"], four_bit_hybrid.PUBLISHED
    rows = [row for row in published if row != "float"]
    costs = {
        row: (np.subtract(hybrid[row]["errors"], hybrid["float"]["errors"]), hybrid["words"])
        for row in rows
    }
    split_figures.plot_splits(left, costs, "points more than in float")
    published_costs = [published[row] - published["float"] for row in rows]
    split_figures.mark_published(left, dict(enumerate(published_costs)))
    four_bit_transducer.plot(right, results["transducer"])
    return figure
