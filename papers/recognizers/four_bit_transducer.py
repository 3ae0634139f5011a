"""The RNN-T of arXiv:2108.12074 in four bits: rows of the paper's table 2.

Each split's float baseline is quantized by `gossamer.quantize`. Without retraining, it is compared
with itself. After quantization-aware training (QAT), it is compared with a float model that took
the same further steps.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from ... import quantize
from .. import claims
from ..claims import Claim, Control, Estimate, Row
from ..trials import Trials, by_key, by_setting
from . import rnnt, split_figures
from .rnnt import Run, Study, Variables
from .speaker_intervals import over_splits, predict_power
from .speed_replicas import BATCH_SIZE

RECIPE = "int4_bac_float_first"  # SAWB weights, bound-aware clipping, the first layer in float
NAIVE = "int4_max"
BAR = 1.3  # points of WER; the paper's loss, which its abstract calls minimal
RATES = (1e-3, 3e-3)  # the first learning rate of QAT, of which the pilot chooses one
PILOT_SPLITS = 3

_PUBLISHED = {"naive": 17.4, "recipe": 13.1, "float": 11.8}  # WER in percent, table 2
_RETRAINING_SEED = 3  # those below belong to the baselines


@dataclasses.dataclass(frozen=True)
class Plan:
    """The size of an experiment."""

    setup: rnnt.Setup
    splits: int
    steps: int  # of QAT, and likewise in float
    rate: float
    batch: int = BATCH_SIZE  # recordings of those steps


SHORT = Plan(rnnt.SHORT, splits=2, steps=60, rate=RATES[0])
FULL = Plan(rnnt.FULL, splits=6, steps=200, rate=RATES[1])  # by the pilot
SCALES = {
    "medium": Plan(rnnt.MEDIUM, splits=4, steps=2000, rate=1e-3, batch=32),
    # The paper's batches and rates; its 16 synchronous GPUs share the batch of 512.
    "paper": Plan(
        rnnt.as_in_paper("2108.12074", 64, 5e-4), splits=4, steps=1000, rate=4e-4, batch=512
    ),
}


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Counts words and each model's errors, ``[splits, speakers]``."""
    study = Study(plan.setup, data, trials)
    numbers = study.trials.seeds(plan.splits)
    (retrained,) = _retrain_each(study, numbers, plan, [plan.rate]).values()
    return {"data": study.speakers.name, **_quantize_each(study, numbers), **retrained}


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of all training on one device; further steps count as steps of QAT."""
    setup = plan.setup
    baseline = (setup.first_steps + setup.steps) * rnnt.time_one_step(setup.network, setup.batch)
    retraining = plan.steps * rnnt.time_one_step(setup.network, plan.batch, RECIPE)
    return plan.splits * (baseline + 2 * retraining)


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Scores the validation speakers, after QAT with each of the learning rates."""
    study = Study(FULL.setup, data, trials, is_pilot=True)
    numbers = study.trials.seeds(PILOT_SPLITS)
    by_rate = _retrain_each(study, numbers, FULL, RATES)
    results = {"rates": by_rate, "test_speakers": study.speakers.num_tested}
    return results | _quantize_each(study, numbers)


def _quantize_each(study: Study, numbers: range) -> dict[str, Any]:
    cases = [(number,) for number in numbers]
    return by_key(study.trials.each("RNN-Ts", functools.partial(_quantize, study), cases))


def _retrain_each(
    study: Study, numbers: range, plan: Plan, rates: Sequence[float]
) -> dict[str, Any]:
    """Returns the results of `_retrain` by their first learning rate."""
    cases = [((plan.steps, plan.batch), (rate, number)) for rate in rates for number in numbers]
    runs = study.trials.each_mapped("retrained RNN-Ts", functools.partial(_retrain, study), cases)
    return by_setting([f"{rate:g}" for rate in rates], runs)


def _quantize(study: Study, number: int) -> dict[str, Any]:
    """Scores a split's baseline in float, and after quantization without retraining."""
    baseline = study.baseline(number)
    counts = {
        "words": study.count_words(number),
        "baseline": study.count_errors(study.model, baseline, number),
        "8 bits": study.count_errors(*_calibrate(study, "int8", number), number),
        "naive": study.count_errors(*_calibrate(study, NAIVE, number), number),
    }
    return {name: x.astype(int) for name, x in counts.items()}


def _retrain(
    study: Study, sizes: tuple[int, int], runs: Sequence[tuple[float, int]]
) -> list[dict[str, Any]]:
    """Scores baselines after further steps in float, and after QAT.

    The sizes are the steps and their batch. A run is a rate and a split.
    """
    steps, batch = sizes
    numbers = [number for _, number in runs]
    # Section 3.3: the rate falls to a fortieth in eight of ten epochs, and then stays.
    rates = [np.interp(range(steps), [0, 0.8 * steps], [rate, rate / 40]) for rate, _ in runs]
    starts = {
        "float": (study.model, study.baselines(numbers)),
        "recipe": (
            _quantized(study.model, RECIPE),
            [_calibrate(study, RECIPE, x)[1] for x in numbers],
        ),
    }
    errors = [{} for _ in runs]
    for name, (model, variables) in starts.items():
        planned = [Run(*parts) for parts in zip(numbers, variables, rates, strict=True)]
        trained = study.train(model, planned, _RETRAINING_SEED, batch=batch)
        for of_run, number, variables in zip(errors, numbers, trained, strict=True):
            of_run[name] = study.count_errors(model, variables, number).astype(int)
    return errors


def _calibrate(study: Study, policy: str, number: int) -> tuple[Any, Variables]:
    """Returns the quantized model, and the baseline's weights with thresholds from one batch."""
    model = _quantized(study.model, policy)
    return model, _from_float(model, study.baseline(number), *study.sample_inputs(number))


# One model for all splits is compiled once.
_quantized: Any = functools.cache(quantize)


@jax.jit(static_argnums=0)
def _from_float(model: Any, variables: Variables, *inputs: jax.Array) -> Variables:
    return model.from_float(variables, *inputs)


def _excess(results: dict[str, Any], name: str) -> np.ndarray:
    """Returns a model's errors beyond those of the float model that trained equally long."""
    return np.subtract(results[name], results["float" if name == "recipe" else "baseline"])


def _cost(results: dict[str, Any], name: str) -> Estimate:
    return over_splits(_excess(results, name), results["words"])


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's two claims on the RNN-T."""

    def published(name: str) -> str:
        return f"{_PUBLISHED[name]}% versus {_PUBLISHED['float']}% (table 2)"

    return [
        Claim(
            "a",
            "Naive 4-bit quantization without retraining makes an RNN-T much less accurate.",
            quantize,
            "WER increase over float",
            _cost(results, "naive"),
            claims.at_least(BAR),
            " points",
            control=Control("8 bits", _cost(results, "8 bits")),
            published=published("naive"),
        ),
        Claim(
            "b",
            "With BAC and its first layer in float, a 4-bit RNN-T loses little accuracy.",
            quantize,
            "WER increase over float",
            _cost(results, "recipe"),
            claims.at_most(BAR),
            " points",
            control=Control("Naive quantization", _cost(results, "naive")),
            published=published("recipe"),
        ),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns the WER in float, and what naive quantization and the paper's recipe add to it."""
    in_float = Row("RNN-T: WER in float", f"{_PUBLISHED['float']}%", f"{_float_wer(results):.1f}%")
    return [in_float] + [
        Row(
            f"RNN-T, {label}: WER increase",
            f"{_published_cost(name):.1f} points",
            _cost(results, name).describe(" points", 1),
        )
        for name, label in (("naive", "naive 4 bits"), ("recipe", "4 bits with BAC"))
    ]


def _float_wer(results: dict[str, Any]) -> float:
    return 100 * np.sum(results["float"]) / np.sum(results["words"])


def _published_cost(name: str) -> float:
    return _PUBLISHED[name] - _PUBLISHED["float"]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    return [
        f"The RNN-T trains on {len(results['words'])} splits. Each quantized model is compared "
        "with a float model that trained equally long."
    ]


def choose_rate(pilot_results: dict[str, Any]) -> str:
    """Returns the learning rate with the fewest validation errors after QAT."""
    by_rate = pilot_results["rates"]
    return min(by_rate, key=lambda rate: np.sum(by_rate[rate]["recipe"]))


def predict_powers(pilot_results: dict[str, Any]) -> dict[str, float]:
    """Predicts the chance of a verdict on each claim, if the true cost is that of the pilot."""
    results = pilot_results | pilot_results["rates"][choose_rate(pilot_results)]
    return {
        name: predict_power(
            _excess(results, name),
            results["words"],
            effect=abs(_cost(results, name).value - BAR),
            num_splits=FULL.splits,
            num_speakers=results["test_speakers"],
        )
        for name in ("naive", "recipe")
    }


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and the power of the full experiment."""
    powers = predict_powers(pilot_results)
    return [
        f"For the RNN-T, validation WER chose the learning rate {choose_rate(pilot_results)}, of "
        f"{min(RATES)} and {max(RATES)}. If the pilot's costs are true, {FULL.splits} splits "
        f"have a power of {powers['naive']:.0%} for (a) and {powers['recipe']:.0%} for (b)."
    ]


def plot(panel: Any, results: dict[str, Any]) -> None:
    """Plots what each kind of quantization costs, beside the paper's figures."""
    labels = {"8 bits": "8 bits", "naive": "naive 4 bits", "recipe": "BAC, retrained"}
    costs = {label: (_excess(results, name), results["words"]) for name, label in labels.items()}
    split_figures.plot_splits(panel, costs, "points more than in float")
    split_figures.mark_published(panel, {1: _published_cost("naive"), 2: _published_cost("recipe")})
