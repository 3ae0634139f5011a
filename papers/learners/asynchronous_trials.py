"""What the test of arXiv:2110.11199 measures: held-out losses of a DBLSTM, and simulated times.

As in the paper's figures 3 and 4, all schemes train for 16 epochs at one total batch size, which
more and more workers share. As in its table IV, one worker is then slowed down.
"""

import dataclasses
import functools
import itertools
from collections.abc import Mapping
from typing import Any

from ... import topology
from ...core import asynchrony
from ...core.asynchrony import schemes, stragglers
from ..recognizers import dblstm
from ..trials import Trials, by_key
from .workers import ATC, EPOCHS, Arm, Recipe, Training

RINGS = ("fixed ring", "random ring")
VARIANTS = (*RINGS, "delay-by-one")
SCHEMES = ("synchronous", *VARIANTS)
DEFAULT_ORDER = "fixed ring" + ATC
WORKERS = (16, 32, 64)
LARGE, SMALL = 256, 64  # segments of all workers together
ARMS = (
    *(Arm(scheme, 16, LARGE) for scheme in (*SCHEMES, DEFAULT_ORDER)),
    *(Arm(scheme, 16, SMALL) for scheme in SCHEMES),
    *(Arm(scheme, workers, LARGE) for workers in WORKERS[1:] for scheme in VARIANTS),
)
AGAIN = "delay-by-one on other batches"  # the control of every gain

RATE_FACTOR = 2 ** (1 / 3)  # from one candidate learning rate to the next
SLOWER = 10  # the slow worker of the trainings by clocks
DELAYS = (5, 10, 100)  # of table IV
VARIATION = 0.1  # of the time of a gradient

_LINK = stragglers.Link(bandwidth=2.0)  # sending the weights twice takes as long as a gradient
_TIMED = 1000  # gradients' times over which a slowdown is counted: ten of the slowest worker
_ATTEMPTS = 6  # of a run that keeps diverging, each at a lower rate
_CANDIDATE_RATES = tuple(round(RATE_FACTOR**power, 2) for power in range(7, -5, -1))  # 5 to 0.4
_PILOT_SPLITS = 3


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    recipe: Recipe
    rates: Mapping[Arm, float]  # the peak learning rate of each of `ARMS`
    splits: int
    splits_by_clocks: int


def name_of(arm: Arm) -> str:
    """Returns the key of an arm's results."""
    return f"{arm.scheme}, {arm.workers} workers, batch {arm.batch}"


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Trains every arm on each split, and simulates the slowdowns of table IV."""
    aligned = dblstm.load(data)
    study = trials.of("rings", (plan.recipe, plan.rates), aligned.speakers.contents())
    start = functools.partial(Training, plan.recipe, aligned, is_pilot=False)

    def train_arms(number: int) -> dict[str, Any]:
        training, control = start(number), Arm("delay-by-one", 16, LARGE)
        runs = {name_of(arm): _until_stable(training, arm, plan.rates[arm]) for arm in ARMS}
        return runs | {AGAIN: _until_stable(training, control, plan.rates[control], shuffle=1)}

    def train_by_clocks(number: int) -> dict[str, Any]:
        return _train_by_clocks(start(number), plan.rates)

    lockstep = study.each("splits in lockstep", train_arms, zip(study.seeds(plan.splits)))
    numbers = study.seeds(plan.splits_by_clocks)
    clocks = study.each("splits by simulated clocks", train_by_clocks, zip(numbers))
    slowdowns = study.each("schemes to time", _measure_slowdowns, zip(VARIANTS))
    return {
        "data": aligned.speakers.name,
        "recipe": dataclasses.asdict(plan.recipe),
        "rates": {name_of(arm): plan.rates[arm] for arm in ARMS},
        "lockstep": by_key(lockstep),
        "clocks": by_key(clocks),
        "slowdowns": dict(zip(VARIANTS, slowdowns, strict=True)),
    }


def tune(recipe: Recipe, data: str | None, trials: Trials) -> dict[str, Any]:
    """Tunes each arm's rate on the validation speakers; returns the runs at the chosen rates."""
    aligned = dblstm.load(data)
    study = trials.of("rings pilot", recipe, aligned.speakers.contents())
    start = functools.cache(functools.partial(Training, recipe, aligned, is_pilot=True))

    def tune_arm(*arm: Any) -> dict[str, Any]:
        return _tune_rate([start(number) for number in study.seeds(_PILOT_SPLITS)], Arm(*arm))

    tuned = dict(zip(ARMS, study.each("arms to tune", tune_arm, ARMS), strict=True))
    rates = {arm: runs["rate"][0] for arm, runs in tuned.items()}

    def train_by_clocks(number: int) -> dict[str, Any]:
        return _train_by_clocks(start(number), rates)

    clocks = study.each("splits by simulated clocks", train_by_clocks, zip(study.seeds(2)))
    return {
        "lockstep": {name_of(arm): runs for arm, runs in tuned.items()},
        "clocks": by_key(clocks),
        "tested speakers": aligned.speakers.num_tested,
    }


def _until_stable(training: Training, arm: Arm, rate: float, shuffle: int = 0) -> dict[str, Any]:
    """Repeats a run that diverges at ever lower rates, as section IV-B does."""
    failed = []
    for lowerings in range(_ATTEMPTS):
        run = training.in_lockstep(arm, rate / RATE_FACTOR**lowerings, shuffle=shuffle)
        if run["converged"]:
            return run
        failed.append(run)
    return failed[0]  # No lower rate helps, as on data that is too hard for the network.


def _tune_rate(trainings: list[Training], arm: Arm) -> dict[str, Any]:
    """Lowers the rate until all splits converge, and then while the first split's loss falls."""

    @functools.cache
    def run(split: int, rate: float) -> dict[str, Any]:
        return trainings[split].in_lockstep(arm, rate)

    splits = range(len(trainings))
    chosen = _CANDIDATE_RATES[-1]
    for rate, lower in itertools.pairwise(_CANDIDATE_RATES):
        is_stable = all(run(split, rate)["converged"] for split in splits)
        if is_stable and run(0, rate)["mean"] < run(0, lower)["mean"]:
            chosen = rate
            break
    return by_key([run(split, chosen) for split in splits])


def _train_by_clocks(training: Training, rates: Mapping[Arm, float]) -> dict[str, Any]:
    """Trains each variant for one time, with "equally fast" workers and with "one slow"."""
    horizon = EPOCHS * (training.recipe.epoch // LARGE)
    runs = {}
    for scheme in VARIANTS:
        # The rate was tuned in lockstep, where no gradient is stale, so it gets a margin.
        rate = rates[Arm(scheme, 16, LARGE)] / RATE_FACTOR
        equal, slowed = simulate(scheme, 1, horizon), simulate(scheme, SLOWER, horizon)
        # The schedule ends where the equally fast workers get in that time.
        steps = int(asynchrony.traces.summarize(equal).updates.mean())
        runs[scheme] = {
            "equally fast": training.by_clocks(equal, LARGE, rate, steps),
            "one slow": training.by_clocks(slowed, LARGE, rate, steps),
        }
    return runs


@functools.cache
def simulate(name: str, slower: int, horizon: int) -> Any:
    """Simulates the events of a variant with 16 workers; they are the same for all splits."""
    scheme = {
        "fixed ring": schemes.Ring(),
        "random ring": schemes.Ring(randomized=True),
        "delay-by-one": schemes.Synchronous(topology.complete(16), order="awc"),
    }[name]
    paces = stragglers.straggler(16, slower, variation=VARIATION)
    return asynchrony.simulate(scheme, paces, horizon=horizon, link=_LINK, num_bytes=1.0)


def _measure_slowdowns(scheme: str) -> list[float]:
    """Returns the time of an epoch with one worker at each of `DELAYS`, over that without."""
    traces = (simulate(scheme, slower, _TIMED) for slower in (1, *DELAYS))
    equal, *slowed = (asynchrony.traces.summarize(trace).throughput for trace in traces)
    return [equal / throughput for throughput in slowed]
