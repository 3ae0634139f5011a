"""What the test of arXiv:2110.11199 measures: held-out losses of a DBLSTM, and simulated times.

As in the paper's figures 3 and 4, all schemes train for 16 epochs at one total batch size, which
more and more workers share. As in its table IV, one worker is then slowed down.
"""

import dataclasses
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from ...core import asynchrony
from ..recognizers import dblstm
from ..trials import Trials, by_key, by_setting
from . import workers
from .workers import ATC, EPOCHS, Arm, Clocks, Recipe, Run, Training

RINGS = ("fixed ring", "random ring")
VARIANTS = (*RINGS, "delay-by-one")
SCHEMES = ("synchronous", *VARIANTS)
DEFAULT_ORDER = "fixed ring" + ATC
WORKERS = (16, 32, 64)
LARGE = 256  # segments of all workers together, unless a plan has another large batch
SMALLER = 4  # the small batch is this many times smaller
AGAIN = "delay-by-one on other batches"  # the control of every gain

RATE_FACTOR = 2 ** (1 / 3)  # from one candidate learning rate to the next
SLOWER = 10  # the slow worker of the trainings by clocks
DELAYS = (5, 10, 100)  # of table IV

_TIMED = 1000  # gradients' times over which a slowdown is counted: ten of the slowest worker
_ATTEMPTS = 6  # of a run that keeps diverging, each at a lower rate
_CANDIDATE_RATES = tuple(round(RATE_FACTOR**power, 2) for power in range(7, -5, -1))  # 5 to 0.4
_PILOT_SPLITS = 3
_RATES_TRIED = 6  # for an arm, if it is stable at about 2, as in the stored pilot


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    recipe: Recipe
    rates: Mapping[Arm, float] | None  # the peak learning rate of each arm; None tunes them first
    splits: int
    splits_by_clocks: int
    batch: int = LARGE


def list_arms(large: int = LARGE) -> tuple[Arm, ...]:
    """Returns the ways to train that are compared, for a large batch."""
    return (
        *(Arm(scheme, 16, large) for scheme in (*SCHEMES, DEFAULT_ORDER)),
        *(Arm(scheme, 16, large // SMALLER) for scheme in SCHEMES),
        *(Arm(scheme, number, large) for number in WORKERS[1:] for scheme in VARIANTS),
    )


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of all training on one device."""
    tuning = 0 if plan.rates else _PILOT_SPLITS * _RATES_TRIED
    runs = len(list_arms()) * (tuning + plan.splits) + plan.splits  # the last are the control
    runs += 2 * len(VARIANTS) * plan.splits_by_clocks
    return runs * workers.estimate_seconds(plan.recipe, plan.batch)


def name_of(arm: Arm) -> str:
    """Returns the key of an arm's results."""
    return f"{arm.scheme}, {arm.workers} workers, batch {arm.batch}"


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains every arm on each split, and simulates the slowdowns of table IV."""
    aligned = dblstm.load(data, plan.recipe.most_pdfs)
    rates = plan.rates
    if rates is None:
        *_, tuned = _tune_arms(plan.recipe, plan.batch, aligned, trials)
        rates = _chosen_rates(tuned)
    study = trials.of("rings", (plan.recipe, rates), aligned.speakers.contents())
    training = Training(plan.recipe, aligned, is_pilot=False)

    # The control is a further run of one arm.
    control = Arm("delay-by-one", 16, plan.batch)
    settings = {name_of(arm): (arm, 0) for arm in rates} | {AGAIN: (control, 1)}
    cases = [
        (arm, Run(number, rates[arm], shuffle))
        for arm, shuffle in settings.values()
        for number in study.seeds(plan.splits)
    ]
    runs = study.each_mapped("runs in lockstep", functools.partial(until_stable, training), cases)
    clocks = _train_by_clocks(study, training, rates, plan.splits_by_clocks)
    slowdowns = study.each("schemes to time", _measure_slowdowns, zip(VARIANTS))
    return {
        "data": aligned.speakers.name,
        "recipe": dataclasses.asdict(plan.recipe),
        "batch": plan.batch,
        "rates": {name_of(arm): rate for arm, rate in rates.items()},
        "lockstep": by_setting(settings, runs),
        "clocks": clocks,
        "slowdowns": dict(zip(VARIANTS, slowdowns, strict=True)),
    }


def tune(recipe: Recipe, data: str | None, trials: Trials) -> dict[str, Any]:
    """Tunes each arm's rate on the validation speakers; returns the runs at the chosen rates."""
    aligned = dblstm.load(data, recipe.most_pdfs)
    study, training, tuned = _tune_arms(recipe, LARGE, aligned, trials)
    return {
        "lockstep": {name_of(arm): runs for arm, runs in tuned.items()},
        "clocks": _train_by_clocks(study, training, _chosen_rates(tuned), num_splits=2),
        "tested speakers": aligned.speakers.num_tested,
    }


def _tune_arms(
    recipe: Recipe, batch: int, aligned: dblstm.AlignedSpeech, trials: Trials
) -> tuple[Trials, Training, dict[Arm, Any]]:
    """Returns the pilot's trials and training, and each arm's runs at its best rate."""
    study = trials.of("rings pilot", recipe, aligned.speakers.contents())
    training, arms = Training(recipe, aligned, is_pilot=True), list_arms(batch)

    def tune_arm(*arm: Any) -> dict[str, Any]:
        return _tune_rate(training, Arm(*arm), study.seeds(_PILOT_SPLITS))

    return study, training, dict(zip(arms, study.each("arms to tune", tune_arm, arms), strict=True))


def _chosen_rates(tuned: Mapping[Arm, Any]) -> dict[Arm, float]:
    return {arm: runs["rate"][0] for arm, runs in tuned.items()}


def until_stable(training: Training, arm: Arm, runs: Sequence[Run]) -> list[dict[str, Any]]:
    """Repeats the runs that diverge at ever lower rates, as section IV-B does.

    If no lower rate helps, as on data that is too hard for the network, the first attempt counts.
    """
    results = list(training.in_lockstep(arm, runs))
    for lowerings in range(1, _ATTEMPTS):
        failed = [place for place, result in enumerate(results) if not result["converged"]]
        lowered = [runs[x]._replace(rate=runs[x].rate / RATE_FACTOR**lowerings) for x in failed]
        for place, result in zip(failed, training.in_lockstep(arm, lowered), strict=True):
            if result["converged"]:
                results[place] = result
    return results


def _tune_rate(training: Training, arm: Arm, splits: Sequence[int]) -> dict[str, Any]:
    """Lowers the rate until all splits converge, and then while the first split's loss falls.

    An accelerator maps as many candidates as fit its memory. No later ones train after the choice.
    """
    runs = [Run(split, rate) for rate in _CANDIDATE_RATES for split in splits]
    results = training.in_lockstep(arm, runs)
    by_rate = map(by_key, itertools.batched(results, len(splits)))  # noqa: B911 (Python 3.12)
    chosen = next(by_rate)
    for lower in by_rate:
        if all(chosen["converged"]) and chosen["mean"][0] < lower["mean"][0]:
            break
        chosen = lower
    return chosen


def _train_by_clocks(
    study: Trials, training: Training, rates: Mapping[Arm, float], num_splits: int
) -> dict[str, Any]:
    """Trains each variant for one time, with "equally fast" workers and with "one slow"."""
    batch = max(arm.batch for arm in rates)
    horizon = EPOCHS * (training.recipe.epoch // batch)

    def train(clocks: Clocks, runs: Sequence[Run]) -> list[dict[str, Any]]:
        # The schedule ends where the equally fast workers get in that time.
        equal = clocks._replace(slower=1).simulate()
        steps = int(asynchrony.traces.summarize(equal).updates.mean())
        return training.by_clocks(clocks, batch, runs, steps)

    paces, results = {"equally fast": 1, "one slow": SLOWER}, {}
    for scheme in VARIANTS:
        # The rate was tuned in lockstep, where no gradient is stale, so it gets a margin.
        rate = rates[Arm(scheme, 16, batch)] / RATE_FACTOR
        cases = [
            (Clocks(scheme, slower, horizon), Run(number, rate))
            for slower in paces.values()
            for number in study.seeds(num_splits)
        ]
        runs = study.each_mapped(f"runs by simulated clocks: {scheme}", train, cases)
        results[scheme] = by_setting(paces, runs)
    return results


def _measure_slowdowns(scheme: str) -> list[float]:
    """Returns the time of an epoch with one worker at each of `DELAYS`, over that without."""
    traces = (Clocks(scheme, slower, _TIMED).simulate() for slower in (1, *DELAYS))
    equal, *slowed = (asynchrony.traces.summarize(trace).throughput for trace in traces)
    return [equal / throughput for throughput in slowed]
