"""Estimates and claims from the results of `regularizer_study`.

Each split trains the baseline with two seeds. A method is compared with the mean of both. Their
difference is the control: it shows what the test makes of no effect. Every claim was fixed in
advance and gets its own verdict, so no interval is corrected for the others.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from .. import claims
from ..claims import Claim, Control, Estimate, Row
from . import rnnt
from .regularizer_study import BASELINES
from .speaker_intervals import over_splits, predict_power
from .split_figures import plot_splits

Results = Mapping[str, Any]

MAX_TRAINING_WER = 10.0  # percent; a baseline with more errors does not overfit


class Published(NamedTuple):
    """A paper's WER on Hub5'00 without and with a method, in percent."""

    before: float
    after: float
    source: str

    @property
    def gain(self) -> float:
        """The relative reduction in percent."""
        return round(100 * (1 - self.after / self.before), 1)


def power(pilot_results: Results, effect: float, splits: int, quantity: str = "errors") -> float:
    """Predicts the full experiment's chance to find a relative gain, in percent, of a method.

    A few runs estimate the scatter poorly, so it is pooled over all of the pilot's candidates.
    """
    baseline = values(pilot_results, "baseline", quantity)
    names = [name for name in pilot_results["runs"] if name not in BASELINES]
    gains = [baseline - values(pilot_results, name, quantity) for name in names]
    sizes = {"num_splits": splits, "num_speakers": pilot_results["test_speakers"]}
    return predict_power(gains, baseline, effect=effect, **sizes)


def values(results: Results, name: str, quantity: str = "errors") -> np.ndarray:
    """Returns a run's quantity ``[splits, speakers]``; for the baseline, the mean of both seeds."""
    names = BASELINES if name == "baseline" else [name]
    return np.array([results["runs"][x][quantity] for x in names]).mean(axis=0)


def reduction(
    results: Results, name: str, than: str = "baseline", quantity: str = "errors"
) -> Estimate:
    """Estimates how much lower a quantity is with one recipe than with another, in percent."""
    own, other = values(results, name, quantity), values(results, than, quantity)
    return over_splits(other - own, other)


def wer(results: Results, name: str) -> float:
    """Returns a recipe's WER in percent."""
    return float(100 * values(results, name).sum() / np.sum(results["words"]))


def claim_fewer_errors(
    results: Results,
    letter: str,
    text: str,
    function: Callable[..., Any],
    name: str,
    published: Published,
    than: str = "baseline",
) -> Claim:
    """Judges a gain in WER; only a result below the paper's own gain counts against it."""
    estimate = reduction(results, name, than)
    if _training_wer(results) > MAX_TRAINING_WER:  # Longer training might show a gain.
        estimate = estimate._replace(high=np.inf)
    first, second = (np.array(results["runs"][x]["errors"]) for x in BASELINES)
    rival = "the baseline" if than == "baseline" else "the better single method"
    before, after, source = published
    return Claim(
        letter,
        text,
        function,
        f"Relative WER reduction versus {rival}",
        estimate,
        claims.gain(published.gain),
        "%",
        control=Control("The baseline with another seed", over_splits(first - second, first)),
        published=f"{published.gain}%: {before}% to {after}% ({source})",
    )


def compare_sizes(setup: rnnt.Setup, published_batch: int) -> list[Row]:
    """Returns a paper's network, batch and training beside ours; the two differ in the batch."""
    layers, cells = setup.network.encoder_layers, setup.network.encoder_size
    steps = setup.first_steps + setup.steps
    return [
        Row("Encoder: layers x cells per direction", "6 x 640", f"{layers} x {cells}"),
        Row("Batch, in utterances", f"{published_batch}", f"{setup.batch}"),
        Row(
            "Training",
            "30 epochs of 300 hours",
            f"{steps:,} steps, the first {setup.first_steps:,} without the regularizers",
        ),
    ]


def describe(results: Results) -> str:
    """Returns a sentence on the splits and the baseline."""
    splits = len(results["words"])
    return (
        f"Over {splits} splits, the baseline's WER is {wer(results, 'baseline'):.1f}% on unseen "
        f"speakers, and {_training_wer(results):.1f}% on training speakers."
    )


def describe_tuning(pilot_results: Results, labels: Mapping[str, str]) -> str:
    """Returns a sentence with each candidate's validation WER; `labels` names the methods."""
    parts = [f"baseline {wer(pilot_results, 'baseline'):.1f}%"]
    for method, label in labels.items():
        scores = [
            f"{wer(pilot_results, name):.1f}% at {_strength(recipe, method)}"
            for name, recipe in pilot_results["recipes"].items()
            if recipe.get(method)
        ]
        if scores:
            parts.append(f"{label} {', '.join(scores)}")
    splits = len(pilot_results["words"])
    return f"The best validation WER over {splits} splits chose each strength: {'; '.join(parts)}."


def describe_power(pilot_results: Results, effects: Mapping[str, float], splits: int) -> str:
    """Returns a sentence on the chance to find each of the paper's relative gains."""
    powers = [
        f"{power(pilot_results, effect, splits):.0%} for {label}"
        for label, effect in effects.items()
    ]
    return f"With {splits} splits, the power to find the paper's gains is {', '.join(powers)}."


def plot_gains(panel: Any, results: Results, labels: Mapping[str, str], quantity: str) -> None:
    """Plots the relative reduction of a quantity by some recipes, which `labels` names."""
    baseline = values(results, "baseline", quantity)
    gains = {
        label: (baseline - values(results, name, quantity), baseline)
        for name, label in labels.items()
    }
    plot_splits(panel, gains, "% below the baseline")


def _training_wer(results: Results) -> float:
    return float(values(results, "baseline", "training_wer").mean())


def _strength(recipe: Mapping[str, Any], method: str) -> str:
    runs = f" with {recipe['drop_run']} frames" if method == "length" else ""
    return f"{recipe[method]:g}{runs}"
