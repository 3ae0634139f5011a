"""arXiv:2110.11199: a fixed ring, a random ring and delay-by-one, against synchronous SGD.

`asynchrony.simulate` orders the events of each scheme by the learners' clocks, and
`asynchrony.replay` trains a perceptron in that order. All schemes get the same simulated time, and
each its own best learning rate, with equal learners and with one that is ten times slower.
"""

import dataclasses
import functools
from typing import Any

import jax
import numpy as np
import optax

from ...core import asynchrony, learners
from ...core.asynchrony import schemes, stragglers
from ...core.asynchrony.traces import Trace
from ...core.gossip import topology
from .. import claims, figures
from ..claims import Claim, Estimate, over_seeds
from ..trials import Trials
from . import tasks, tuning
from .tasks import Rows, Task, TaskModel


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    learners: tuple[int, int]  # for a small batch, and for a large one
    horizon: int  # simulated time, in gradients of a fast learner
    seeds: int
    rates: tuple[float, ...] = (0.1, 0.2, 0.4, 0.8)


SHORT = Plan(learners=(8, 64), horizon=100, seeds=8)
FULL = Plan(learners=(16, 128), horizon=200, seeds=5)
CAPTION = (
    "The test loss of the learners' mean weights over simulated time, as the mean of all seeds."
)

ROWS = 32  # of a learner's batch
SLOWER = 10.0
RINGS = ("fixed ring", "random ring")
VARIANTS = (*RINGS, "delay-by-one")
SCHEMES = ("synchronous", *VARIANTS)

_LINK = stragglers.Link(bandwidth=2.0)  # sending the weights twice takes as long as a gradient
_VARIATION = 0.1  # of the time of a gradient
_POINTS = 10  # of a curve
_SGD = optax.sgd(1.0)  # the rate comes with the batch, so that one program serves all rates


@functools.cache
def simulate(name: str, num_learners: int, is_slow: bool, horizon: int) -> Trace:
    """Simulates the events of a scheme; they are the same for all seeds."""
    scheme = {
        "synchronous": schemes.Synchronous(topology.complete(num_learners), "atc"),
        "fixed ring": schemes.Ring(),
        "random ring": schemes.Ring(randomized=True),
        "delay-by-one": schemes.delay_by_one(num_learners),
    }[name]
    paces = stragglers.straggler(num_learners, SLOWER if is_slow else 1.0, variation=_VARIATION)
    return asynchrony.simulate(scheme, paces, horizon=horizon, link=_LINK, num_bytes=1.0)


def train(task: Task, trace: Trace, rate: float, seed: int) -> dict[str, Any]:
    """Trains in the order of a trace.

    Returns the final "dev" loss of the mean weights, and their "test" loss at some "times".
    """
    key, generator = jax.random.key(seed), np.random.default_rng(seed)
    updates = asynchrony.traces.summarize(trace).updates
    # [learners, updates]: every learner gets as many batches as the fastest one needs.
    shape = trace.num_learners, max(1, updates.max())
    rows = task.train.take(generator.integers(len(task.train.y), size=(*shape, ROWS)))
    batches = jax.device_put((rows, np.full(shape, rate, np.float32)))
    params = learners.replicate(task.network.init(key), trace.num_learners)
    gradient = _gradient_of(task.network)
    state, times, losses = None, [], []
    for part in _cut(trace):
        state, _ = asynchrony.replay(
            part, gradient, _SGD, params, key, batches=batches, state=state
        )
        times.append(part.time[-1])
        losses.append(tasks.loss(task.network, learners.average(state.params), task.test))
    assert state is not None
    dev = tasks.loss(task.network, learners.average(state.params), task.dev)
    return {"dev": dev, "test": losses, "times": times}


@functools.cache
def _gradient_of(network: TaskModel) -> Any:
    """Returns the gradient times the batch's rate; one function a network, compiled once."""

    def gradient(params: Any, batch: tuple[Rows, jax.Array], key: jax.Array) -> Any:
        rows, rate = batch
        return optax.tree.scale(rate, jax.grad(tasks.loss, argnums=1)(network, params, rows))

    return gradient


def _cut(trace: Trace) -> list[Trace]:
    """Cuts a trace into parts; all but the first have one length, which is compiled once."""
    number = len(trace.time)
    length = -(-number // _POINTS)
    ends = range(number, 0, -length)[::-1]  # counted from the last event
    columns = [name for name in Trace._fields if name not in ("num_learners", "matrices")]
    parts = (slice(max(end - length, 0), end) for end in ends)
    return [trace._replace(**{x: getattr(trace, x)[part] for x in columns}) for part in parts]


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures, for three settings and each scheme, the chosen rate and each seed's curve."""
    task, name = tasks.images(data)
    study = trials.of("rings", plan.horizon, task.contents())
    few, many = plan.learners
    settings = {"few": (few, False), "many": (many, False), "slow": (many, True)}
    results: dict[str, Any] = {"data": name, "learners": plan.learners}

    def run(scheme: str, num_learners: int, is_slow: bool, rate: float, seed: int) -> Any:
        return train(task, simulate(scheme, num_learners, is_slow, plan.horizon), rate, seed)

    for setting, (num_learners, is_slow) in settings.items():
        tuned = tuning.tune_and_repeat(
            study,
            f"trainings of {num_learners} learners" + (", one of them slow" if is_slow else ""),
            run,
            {scheme: (scheme, num_learners, is_slow) for scheme in SCHEMES},
            learning_rates=plan.rates,
            seeds=plan.seeds,
            cost=lambda losses: losses["dev"],
        )
        # The losses are [seeds, points]. All seeds share a trace, and so its times.
        results[setting] = {
            scheme: {"times": seeds["times"][0], "losses": seeds["test"], "rate": rate}
            for scheme, (rate, seeds) in tuned.items()
        }
    return results


def _final(results: dict[str, Any], setting: str, scheme: str) -> np.ndarray:
    """Returns the last loss of each seed."""
    return np.array(results[setting][scheme]["losses"])[:, -1]


def _lead(results: dict[str, Any], setting: str, scheme: str, over: str) -> np.ndarray:
    """Returns by how many percent a scheme's loss is below another's, for each seed."""
    return 100 * (1 - _final(results, setting, scheme) / _final(results, setting, over))


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims."""
    few, many = results["learners"]
    leads = {
        setting: {x: _lead(results, setting, x, over="synchronous") for x in VARIANTS}
        for setting in ("few", "many")
    }
    # [seeds], as the mean of the three variants.
    growth = np.mean([leads["many"][x] - leads["few"][x] for x in VARIANTS], axis=0)
    better_ring = min(RINGS, key=lambda ring: _final(results, "many", ring).mean())

    def slowed(scheme: str) -> Estimate:
        rise = _final(results, "slow", scheme) / _final(results, "many", scheme) - 1
        return over_seeds(100 * rise)

    subjects = {ring: f"The {ring}" for ring in RINGS} | {"delay-by-one": "Delay-by-one"}
    beating = [
        Claim(
            "a",
            f"{subjects[scheme]} beats synchronous all-reduce.",
            schemes.Ring if scheme in RINGS else schemes.delay_by_one,
            f"Lower loss after equal time, with {many} learners",
            over_seeds(leads["many"][scheme]),
            claims.gain(2),
            "%",
        )
        for scheme in VARIANTS
    ]
    coping = [
        Claim(
            "c",
            f"The {ring} copes with a slow learner.",
            schemes.Ring,
            f"Higher loss if one of {many} is {SLOWER:g} times slower",
            slowed(ring),
            claims.at_most(5),
            "%",
        )
        for ring in RINGS
    ]
    return [
        *beating,
        Claim(
            "a",
            "They do so above all with large batches.",
            asynchrony.simulate,
            f"Growth of their mean lead from {few} learners to {many}",
            over_seeds(growth),
            claims.gain(2),
            " points",
        ),
        Claim("b", "They have a proven rate of convergence.", None, "That is a theorem"),
        *coping,
        Claim(
            "d",
            "With equally fast learners, delay-by-one converges fastest at large batches.",
            schemes.delay_by_one,
            f"Lower loss than the better ring after equal time, with {many} learners",
            over_seeds(_lead(results, "many", "delay-by-one", over=better_ring)),
            claims.gain(2),
            "%",
        ),
        Claim(
            "e",
            "It trains on 2,000 hours in under two hours on 128 GPUs.",
            None,
            "That takes the corpus and the GPUs",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    rates = ", ".join(f"{name} {x['rate']:g}" for name, x in results["many"].items())
    return [
        f"Each simulated learner takes {ROWS} rows for a gradient, whose time varies by "
        f"{_VARIATION:.0%}. Sending the weights to two neighbors takes as long as a gradient.",
        "A perceptron is trained by plain SGD. Each scheme chooses its learning rate in each "
        f"setting on development rows. With {results['learners'][1]} equal learners: {rates}.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the loss against time in the three settings."""
    few, many = results["learners"]
    titles = f"{few} equal learners", f"{many} equal learners", f"{many}, one of them slow"
    figure, panels = figures.row_of_panels(*titles, sharey=True)
    for panel, setting in zip(panels, ("few", "many", "slow"), strict=True):
        for scheme, color in zip(SCHEMES, figures.COLORS, strict=True):
            curves = results[setting][scheme]
            panel.plot(curves["times"], np.mean(curves["losses"], 0), color=color, label=scheme)
        panel.set_xlabel("time, in gradients")
    lowest = np.nanmin([_final(results, "many", scheme).mean() for scheme in SCHEMES])
    panels[0].set(ylabel="test loss", ylim=(0.9 * lowest, 2.6 * lowest))
    panels[0].legend(frameon=False)
    return figure
