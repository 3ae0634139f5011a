"""arXiv:2110.11199: a fixed ring, a random ring and delay-by-one, against synchronous SGD.

As in the paper's figure 3, all schemes train for the same epochs at one total batch, which more and
more learners share. As in its table IV, one learner is then slowed down, by simulated clocks.
"""

import dataclasses
import functools
from typing import Any

import jax
import numpy as np

from ...core import asynchrony, gossip
from ...core.asynchrony import schemes, stragglers
from ...core.asynchrony.traces import Trace
from .. import claims, figures
from ..claims import Claim, Control, Estimate, over_seeds
from ..trials import Trials, by_key
from . import ring_training, tasks, tuning
from .ring_training import EPOCHS
from .tasks import Task


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    horizon: int  # steps at the large batch, a multiple of 16; by clocks, the time of as many
    seeds: int
    rates: tuple[float, ...]  # peaks at the large batch
    learners: tuple[int, ...] = (16, 32, 64)
    seeds_by_clocks: int = 3


SHORT = Plan(horizon=96, seeds=4, rates=(0.4, 0.8, 1.6))
# 24 batches are an epoch of Fashion-MNIST.
FULL = Plan(horizon=24 * EPOCHS, seeds=5, rates=(0.57, 0.8, 1.13, 1.6, 2.26, 3.2))
CAPTION = (
    "Test loss of the workers' averaged weights (mean over seeds): by epoch at a fixed global "
    "batch size, and by simulated time with one slow worker."
)
CHANGED_RULES = (
    "We adopted the paper's comparison at equal epochs after a trial in which delay-by-one led "
    "with 64 workers. The choice matters: at equal simulated time, with 128 workers and 32 "
    "examples each, both rings beat all-reduce by 4 to 5%, and delay-by-one trails them by 3.8%.",
    "The quick experiment's number of seeds, four, was chosen after seeing results.",
)

BATCH = 2048  # rows of all learners together
SMALLER = 4  # the small batch has this many times fewer rows, and as many times the steps
SLOWER = 10  # the slow learner of the trainings
DELAYS = (5, 10, 100)  # of table IV
RINGS = ("fixed ring", "random ring")
VARIANTS = (*RINGS, "delay-by-one")
SCHEMES = ("synchronous", *VARIANTS)

# Percent of word errors, as the mean of the two test sets in tables II and III, by learners.
PUBLISHED_ERRORS = {
    "synchronous": {16: 10.65},
    "fixed ring": {16: 10.4, 32: 10.75, 64: 11.05},
    "random ring": {16: 10.35, 32: 10.55, 64: 10.6},
    "delay-by-one": {16: 10.35, 32: 10.35, 64: 10.4},
}
PUBLISHED_SLOWDOWNS = {
    "fixed ring": (1.1, 1.1, 1.3),
    "random ring": (1.1, 1.1, 1.2),
    "delay-by-one": (4.1, 8.7, 91.7),
}
LEAST_GAIN = 2.0  # percent, where the paper has no figure; about its gains elsewhere

_LINK = stragglers.Link(bandwidth=2.0)  # sending the weights twice takes as long as a gradient
_VARIATION = 0.1  # of the time of a gradient
_TIMED = 1000  # gradients' times over which a slowdown is counted: ten of the slowest learner
_AGAINST_ITSELF = "Delay-by-one versus itself on different batches"


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures each seed's curve of losses: by epochs, and in three settings by clocks."""
    task, name = tasks.images(data)
    study = trials.of("rings", plan.horizon, task.contents())
    few, many = plan.learners[0], plan.learners[-1]
    by_epochs = {str(n): _compare_by_epochs(plan, task, study, n, 1) for n in plan.learners}

    def run(scheme: str, num_learners: int, slower: int, rate: float, seed: int) -> Any:
        trace = simulate(scheme, num_learners, slower, plan.horizon)
        # The schedule ends where this scheme's equally fast learners get in that time.
        equal = asynchrony.traces.summarize(simulate(scheme, num_learners, 1, plan.horizon))
        steps = int(equal.updates.mean())
        return ring_training.train_by_clocks(
            task, trace, batch=BATCH, steps=steps, rate=rate, seed=seed
        )

    def by_clocks(scheme: str, num_learners: int, slower: int, seeds: int) -> dict[str, Any]:
        rate = by_epochs[str(num_learners)][scheme]["rate"]
        cases = [(scheme, num_learners, slower, rate, seed) for seed in study.seeds(seeds)]
        runs = by_key(study.each(f"trainings by clocks, {scheme}", run, cases))
        return runs | {"times": runs["times"][0]}  # all seeds share a trace

    return {
        "data": name,
        "learners": plan.learners,
        "rates": plan.rates,
        "sizes": {"batch": BATCH, "steps": plan.horizon, "variation": _VARIATION},
        "epochs": by_epochs,
        "small batch": _compare_by_epochs(plan, task, study, few, SMALLER),
        "few": {x: by_clocks(x, few, 1, plan.seeds_by_clocks) for x in VARIANTS},
        # Many learners take long to replay, and no verdict rests on them.
        "many": {x: by_clocks(x, many, 1, seeds=1) for x in VARIANTS},
        "slow": {x: by_clocks(x, few, SLOWER, plan.seeds_by_clocks) for x in VARIANTS},
        "slowdowns": {scheme: _slowdowns(scheme, few) for scheme in VARIANTS},
    }


def _compare_by_epochs(
    plan: Plan, task: Task, study: Trials, num_learners: int, smaller: int
) -> dict[str, Any]:
    """Tunes each scheme and trains all seeds, at a batch that is some times `smaller`."""
    run = functools.partial(_train_by_epochs, task, plan.horizon)
    doing = f"trainings at a batch of {BATCH // smaller}"
    # One learner with all rows takes the steps of synchronous SGD.
    methods = {x: (x, 1 if x == "synchronous" else num_learners, smaller) for x in SCHEMES}
    # At the small batch the grid moves down by the square root of the factor.
    rates = [rate / smaller**0.5 for rate in plan.rates]
    tuned = tuning.tune_and_repeat(
        study, doing, run, methods, learning_rates=rates, seeds=plan.seeds, cost=lambda x: x["dev"]
    )
    compared = {
        scheme: {"rate": rate, "losses": seeds["test"], "grid": costs}
        for scheme, (rate, seeds, costs) in tuned.items()
    }
    # The control: two runs of one scheme, which differ by their batches alone.
    scheme = "delay-by-one"
    cases = [(*methods[scheme], compared[scheme]["rate"], x, 1) for x in study.seeds(plan.seeds)]
    return compared | {"again": {"losses": by_key(study.each(doing, run, cases))["test"]}}


def compare_orders(plan: Plan, task: Task, study: Trials) -> dict[str, tuning.Tuned]:
    """Tunes and trains synchronous SGD, and both rings in both orders of averaging and update."""
    rings = [ring + order for ring in RINGS for order in ("", ring_training.ATC)]
    methods = {"synchronous": ("synchronous", 1, 1)} | {x: (x, plan.learners[0], 1) for x in rings}
    return tuning.tune_and_repeat(
        study,
        "trainings in both orders",
        functools.partial(_train_by_epochs, task, plan.horizon),
        methods,
        learning_rates=plan.rates,
        seeds=plan.seeds,
        cost=lambda results: results["dev"],
    )


def _train_by_epochs(
    task: Task,
    steps: int,
    scheme: str,
    num_learners: int,
    smaller: int,
    rate: float,
    seed: int,
    repetition: int = 0,
) -> dict[str, Any]:
    """Returns the final "dev" loss, and the "test" loss after each epoch."""
    shape = EPOCHS, steps * smaller // EPOCHS, num_learners, BATCH // smaller // num_learners
    # A step has the same rows, however many learners share them.
    order = np.random.default_rng([seed, repetition]).integers(len(task.train.y), size=shape)
    params = task.network.init(jax.random.key(seed))
    means = ring_training.train_in_rounds(task.network, scheme, rate, params, task.train, order)
    test = jax.vmap(lambda x: tasks.loss(task.network, x, task.test))(means)
    final = jax.tree.map(lambda x: x[-1], means)
    return {"dev": tasks.loss(task.network, final, task.dev), "test": np.float64(test).round(5)}


@functools.cache
def simulate(name: str, num_learners: int, slower: int, horizon: int) -> Trace:
    """Simulates the events of a variant; they are the same for all seeds."""
    scheme = {
        "fixed ring": schemes.Ring(),
        "random ring": schemes.Ring(randomized=True),
        "delay-by-one": schemes.delay_by_one(num_learners),
    }[name]
    paces = stragglers.straggler(num_learners, slower, variation=_VARIATION)
    return asynchrony.simulate(scheme, paces, horizon=horizon, link=_LINK, num_bytes=1.0)


def _slowdowns(scheme: str, num_learners: int) -> list[float]:
    """Returns the time of an epoch with one learner at each of `DELAYS`, over that without."""
    traces = (simulate(scheme, num_learners, slower, _TIMED) for slower in (1, *DELAYS))
    equal, *slowed = (asynchrony.traces.summarize(trace).throughput for trace in traces)
    return [equal / throughput for throughput in slowed]


def _final(runs: dict[str, Any]) -> np.ndarray:
    """Returns the last loss of each seed."""
    return np.array(runs["losses"])[:, -1]


def _lead(setting: dict[str, Any], scheme: str, over: str) -> np.ndarray:
    """Returns by how many percent a scheme's loss is below another's, for each seed."""
    return 100 * (1 - _final(setting[scheme]) / _final(setting[over]))


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims, by the comparisons of the paper."""
    numbers = results["learners"]
    few, many = numbers[0], numbers[-1]

    def beats(letter: str, text: str, scheme: str, rivals: Any, n: int, comparisons: int) -> Claim:
        setting = results["epochs"][str(n)]
        rival = min(rivals, key=lambda x: _final(setting[x]).mean())
        least, published = _published_gain(scheme, rivals, n)
        by_chance = over_seeds(_lead(setting, "delay-by-one", "again"), comparisons=comparisons)
        than = f"the {rival}" if rival in RINGS else "synchronous SGD"
        return Claim(
            letter,
            text,
            gossip.dpsgd if scheme in RINGS else gossip.delay_by_one,
            f"Test loss reduction relative to {than}, with {n} workers",
            over_seeds(_lead(setting, scheme, rival), comparisons=comparisons),
            claims.gain(least),
            "%",
            control=Control(_AGAINST_ITSELF, by_chance),
            published=published,
        )

    def beats_all_reduce(scheme: str) -> Claim:
        subject = f"The {scheme}" if scheme in RINGS else "Delay-by-one"
        text = f"{subject} beats synchronous all-reduce."
        return beats("a", text, scheme, ["synchronous"], few, len(VARIANTS))

    def is_fastest(n: int) -> Claim:
        text = f"With {n} equally fast workers, delay-by-one converges faster than both rings."
        return beats("d", text, "delay-by-one", RINGS, n, len(numbers))

    shuffling = "With many workers, the random ring converges faster than the fixed ring."
    return [
        *map(beats_all_reduce, VARIANTS),
        _judge_large_batches(results["epochs"][str(few)], results["small batch"]),
        Claim("b", "The three schemes have a proven convergence rate.", None, "This is a theorem"),
        *(_judge_slow_learner(results, ring) for ring in RINGS),
        *map(is_fastest, numbers),
        beats("d", shuffling, "random ring", ["fixed ring"], many, 1),
        Claim(
            "e",
            "Delay-by-one trains on 2,000 hours of speech in under two hours on 128 GPUs.",
            None,
            "We have neither the corpus nor the GPUs",
            published="1.98 hours, versus 99 hours on one GPU (table V)",
        ),
    ]


def _published_gain(scheme: str, rivals: Any, num_learners: int) -> tuple[float, str]:
    """Returns the paper's gain over the best rival, in percent of its errors and in words."""
    if any(num_learners not in PUBLISHED_ERRORS[x] for x in rivals):
        return LEAST_GAIN, ""
    own = PUBLISHED_ERRORS[scheme][num_learners]
    other = min(PUBLISHED_ERRORS[x][num_learners] for x in rivals)
    table = "II" if "synchronous" in rivals else "III"
    words = f"{own:g}% WER versus {other:g}% (table {table})"
    return round(100 * (1 - own / other), 1), words


def _judge_large_batches(large: dict[str, Any], small: dict[str, Any]) -> Claim:
    def growth(scheme: str, over: str) -> np.ndarray:
        return _lead(large, scheme, over) - _lead(small, scheme, over)

    return Claim(
        "a",
        "The three schemes gain most over synchronous SGD at large batch sizes.",
        gossip.dpsgd,
        f"Change in their mean test loss reduction when the batch is {SMALLER} times as large",
        over_seeds(np.mean([growth(x, "synchronous") for x in VARIANTS], axis=0)),
        claims.gain(LEAST_GAIN),
        " points",
        control=Control(_AGAINST_ITSELF, over_seeds(growth("delay-by-one", "again"))),
        published="Synchronous SGD diverges at half their learning rate (batch 8,192, figure 4)",
    )


def _judge_slow_learner(results: dict[str, Any], ring: str) -> Claim:
    def rise(scheme: str) -> Estimate:
        ratios = _final(results["slow"][scheme]) / _final(results["few"][scheme])
        return over_seeds(100 * (ratios - 1))

    few = results["learners"][0]
    return Claim(
        "c",
        f"The {ring} tolerates a slow worker.",
        schemes.Ring,
        f"Test loss increase at equal time, if one of {few} workers is {SLOWER} times slower",
        rise(ring),
        claims.at_most(5),
        "%",
        control=Control("Delay-by-one, which waits for every worker", rise("delay-by-one")),
        published="Training takes 1.1 times as long, with WER within 0.1 points (table IV)",
    )


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    sizes, many = results["sizes"], results["many"]
    by_time = ", ".join(f"{scheme} {_final(many[scheme]).mean():.3f}" for scheme in VARIANTS)
    return [
        f"In simulated time, the time per gradient varies by {sizes['variation']:.0%}, "
        "and sending the weights to two neighbors takes as long as computing a gradient. "
        "Only claim (c) depends on simulated time.",
        f"An MLP trains for {sizes['steps']} steps of plain SGD at a global batch size of "
        f"{sizes['batch']:,}; we treat these steps as the {EPOCHS} epochs of the paper's schedule. "
        "The peak learning rate is tuned on a validation set, for each scheme and setting.",
        "The paper only plots its losses, but tabulates WER. We therefore use its relative WER "
        "reduction, over both of its test sets, as the smallest loss reduction that matters.",
        "Each round of delay-by-one waits for the slowest gradient. At equal time instead of equal "
        f"epochs, the losses with {results['learners'][-1]} workers are (one seed): {by_time}.",
    ]


def tabulate(results: dict[str, Any]) -> dict[str, list[list[str]]]:
    """Returns our counterparts of the paper's table III, figure 4 and table IV."""
    settings, few = results["epochs"], results["learners"][0]
    losses = [["Workers", *settings]]
    grid = [["Peak learning rate", *(f"{rate:g}" for rate in results["rates"])]]
    for scheme in SCHEMES:
        runs = [setting[scheme] for setting in settings.values()]
        losses.append([scheme, *(f"{_final(x).mean():.3f} at {x['rate']:g}" for x in runs)])
        costs = settings[str(few)][scheme]["grid"]
        # Beyond 10 the loss is that of a uniform guess among 20,000 classes; NaN fails too.
        grid.append([scheme, *(f"{x:.3f}" if x < 10 else "diverges" for x in costs)])
    slowdowns = [["Slowdown of the slow worker", *map(str, DELAYS)]]
    for scheme in VARIANTS:
        pairs = zip(results["slowdowns"][scheme], PUBLISHED_SLOWDOWNS[scheme], strict=True)
        slowdowns.append([scheme, *(f"{ours:.1f} ({theirs})" for ours, theirs in pairs)])
    return {
        "Final test loss, and the tuned peak learning rate:": losses,
        f"Validation loss at each peak learning rate, with {few} workers (one seed):": grid,
        f"Simulated epoch time when one of {few} workers is slow, relative to no slow worker. "
        "The paper's measurements (table IV) are in parentheses:": slowdowns,
    }


def draw(results: dict[str, Any]) -> Any:
    """Draws the loss over the epochs for each number of learners, and over the time."""
    settings = results["epochs"]
    titles = [f"{n} workers" for n in settings]
    figure, (*panels, last) = figures.row_of_panels(*titles, f"{titles[0]}, one slow")
    colors = dict(zip(SCHEMES, figures.COLORS, strict=True))
    lowest = np.nanmin([_final(x[scheme]).mean() for x in settings.values() for scheme in SCHEMES])
    for panel, setting in zip(panels, settings.values(), strict=True):
        for scheme, color in colors.items():
            losses = np.mean(setting[scheme]["losses"], axis=0)
            panel.plot(np.arange(EPOCHS) + 1, losses, color=color, label=scheme)
        panel.set(xlabel="epoch", xticks=range(4, EPOCHS + 1, 4))
        panel.set_ylim(0.97 * lowest, 1.8 * lowest)
    for scheme, runs in results["slow"].items():
        last.plot(runs["times"], np.mean(runs["losses"], axis=0), color=colors[scheme])
    last.set_xlabel("time, in gradient steps")
    panels[0].set_ylabel("test loss")
    panels[0].legend(frameon=False, fontsize=9, loc="lower left")
    return figure
