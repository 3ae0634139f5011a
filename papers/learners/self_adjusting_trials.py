"""What the test of arXiv:2112.01433 measures: stable learning rates, and DPSGD's effective rate.

Three networks train by SGD with large batches, synchronously (SSGD) and with gossip (DPSGD).
Both methods get the same initial weights, batches and schedule. As in the paper, the MLP has five
workers that all average, and the CNN and the DBLSTM have 16 that average in random pairs. Only
the CNN of a scale has momentum and weight decay.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import average, parallelize, replicate
from ...core.training import landscape
from ..mapped_runs import map_runs
from ..recognizers import dblstm
from ..recognizers.fusion_data import MANIFEST
from ..trials import Trials, by_key, by_setting
from . import tasks, workers
from .tasks import IMAGES, CatalogNetwork, Rows, Task
from .workers import Arm, Recipe, Run, Training

METHODS = ("SSGD", "DPSGD")
ARMS = {  # of DPSGD; SSGD has the same workers and batch
    "MLP": Arm("complete", 5, 2000),  # as in the paper's figure 2
    "CNN": Arm("random pairs", 16, 768),
    "DBLSTM": Arm("random pairs", 16, 256),
}
RATE_FACTOR = 2 ** (1 / 3)  # from one tested learning rate to the next
DIAGNOSED_RATE = 1.0  # of the paper's figure 2
EVERY = 10  # steps over which a stored effective rate is averaged

_LONGEST_SEARCH = 12  # steps of `RATE_FACTOR`, up or down from the first rate
_RATES_TRIED = 4  # by a search whose limit lies within a factor of two of its first rate
_PILOT_SEEDS = 500  # are added to a pilot's seeds of images, so that no test has them
_MOST_SCORED = 8192  # training rows, whose loss decides whether a run has converged


class Sgd(NamedTuple):
    """An optimizer, but for its peak learning rate."""

    warmup: int = 1  # steps
    momentum: float | None = None
    weight_decay: float = 0.0
    drops: tuple[int, ...] = ()  # steps at which the rate is divided by ten

    def at(self, rate: Any) -> optax.GradientTransformation:
        """Returns the optimizer with a peak learning rate."""
        decay = optax.piecewise_constant_schedule(1.0, dict.fromkeys(self.drops, 0.1))

        def schedule(step: Any) -> jax.Array:
            return rate * jnp.minimum(1.0, (step + 1) / self.warmup) * decay(step)

        sgd = optax.sgd(schedule, self.momentum)
        if not self.weight_decay:
            return sgd
        return optax.chain(optax.add_decayed_weights(self.weight_decay), sgd)


@dataclasses.dataclass(frozen=True)
class LargeCnn:
    """A network in place of the two-layer CNN, with the paper's recipe for CIFAR-10 (section 4)."""

    network: CatalogNetwork
    batch: int
    epochs: int  # of CIFAR-10's 50,000 images, whatever the data

    @property
    def steps(self) -> int:
        """The number of steps."""
        return self.epochs * 50_000 // self.batch

    @property
    def rate(self) -> float:
        """The paper's learning rate, which grows with the batch from 1,024 on (table 1)."""
        return 0.1 * max(self.batch / 1024, 1)

    @property
    def sgd(self) -> Sgd:
        """The optimizer; the paper names no warmup."""
        return Sgd(momentum=0.9, weight_decay=5e-4, drops=(self.steps // 2, 3 * self.steps // 4))


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    recipe: Recipe  # of the DBLSTM
    steps: int  # of the MLP and the CNN, of which the first fifth warms up
    first_rates: Mapping[str, float]  # where both methods' searches start, by network
    splits: int  # of the speakers, and seeds of the MLP's diagnoses
    seeds_per_split: int  # of the MLP and the CNN, which are cheaper
    batch: int = ARMS["DBLSTM"].batch  # of the DBLSTM
    cnn: LargeCnn | None = None


class _OnImages(NamedTuple):
    """A network on images, with its way to train."""

    task: Task
    arm: Arm
    steps: int


def measure(
    plan: Plan, data: str | None, trials: Trials, *, is_pilot: bool = False
) -> dict[str, Any]:
    """Measures ``["stable"][network][method]`` and ``["diagnoses"][method]``, for each seed."""
    manifest, folder = data, None
    if data and tasks.has_parts(data, MANIFEST):
        manifest, folder = str(Path(data) / MANIFEST), str(Path(data) / IMAGES)
    aligned, digits = dblstm.load(manifest, plan.recipe.most_pdfs), tasks.digits()
    images, images_name = tasks.images(folder, plan.cnn.network if plan.cnn else None)
    if not plan.cnn:
        images = images._replace(network=tasks.Convolutional(images.classes))
    contents = *aligned.speakers.contents(), *digits.contents(), *images.contents()
    sizes = plan.recipe, plan.batch, plan.steps, plan.cnn
    study = trials.of("dpsgd", (*sizes, plan.first_rates, is_pilot), contents)
    offset = _PILOT_SEEDS if is_pilot else 0

    training = Training(plan.recipe, aligned, is_pilot=is_pilot)

    def converge(name: str, method: str, runs: Sequence[Run]) -> list[bool]:
        arm = _arm_of(name, method)
        if name == "DBLSTM":
            results = training.in_lockstep(arm._replace(batch=plan.batch), runs)
            return [result["converged"] for result in results]
        if name == "CNN" and plan.cnn:
            job = _OnImages(images, arm._replace(batch=plan.cnn.batch), plan.cnn.steps)
            return _converge(job, plan.cnn.sgd, runs)
        job = _OnImages(digits if name == "MLP" else images, arm, plan.steps)
        return _converge(job, Sgd(warmup=plan.steps // 5), runs)

    def search(name: str, seeds: Sequence[int]) -> list[dict[str, float]]:
        # Each seed shifts the grid, so that its rounding averages out.
        shifts = [RATE_FACTOR ** np.random.default_rng(x).uniform(-0.5, 0.5) for x in seeds]
        runs = [Run(x, s * plan.first_rates[name]) for x, s in zip(seeds, shifts, strict=True)]
        limits = [find_highest_stable(functools.partial(converge, name, x), runs) for x in METHODS]
        return [dict(zip(METHODS, pair, strict=True)) for pair in zip(*limits, strict=True)]

    def diagnose(method: str, seeds: Sequence[int]) -> list[dict[str, Any]]:
        return _diagnose(_OnImages(digits, _arm_of("MLP", method), 2 * plan.steps), seeds)

    splits = study.seeds(plan.splits)
    seeds = [seed + offset for seed in study.seeds(plan.splits * plan.seeds_per_split)]
    searches = {
        name: study.each_mapped(f"seeds of the {name}", search, [(name, x) for x in numbers])
        for name, numbers in (("MLP", seeds), ("CNN", seeds), ("DBLSTM", splits))
    }
    cases = itertools.product(METHODS, seeds[: plan.splits])
    diagnoses = study.each_mapped("runs to diagnose", diagnose, cases)
    return {
        "data": f"{aligned.speakers.name}; {images_name}; scikit-learn's digits",
        "recipe": dataclasses.asdict(plan.recipe),
        **({"cnn": plan.cnn.network.title} if plan.cnn else {}),
        "stable": {name: by_key(found) for name, found in searches.items()},
        "diagnoses": by_setting(METHODS, diagnoses),
    }


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of a scale's training on one device; the MLP takes minutes."""
    assert plan.cnn is not None
    cnn = plan.cnn.steps * plan.cnn.network.time_gradient(plan.cnn.batch, ARMS["CNN"].workers)
    of_split = workers.estimate_seconds(plan.recipe, plan.batch) + plan.seeds_per_split * cnn
    return plan.splits * len(METHODS) * _RATES_TRIED * of_split


def _arm_of(network: str, method: str) -> Arm:
    return ARMS[network]._replace(scheme="synchronous") if method == "SSGD" else ARMS[network]


def find_highest_stable(
    converge: Callable[[Sequence[Run]], Sequence[bool]], runs: Sequence[Run]
) -> list[float]:
    """Raises a stable rate until the next one fails, or lowers an unstable one until it converges.

    The searches of all runs advance together. One that finds no limit within `_LONGEST_SEARCH`
    steps gives NaN.
    """
    was_stable = converge(runs)
    limits, searching = [np.nan] * len(runs), dict(enumerate(runs))
    for _ in range(_LONGEST_SEARCH):
        neighbors = {
            place: run._replace(
                rate=run.rate * RATE_FACTOR if was_stable[place] else run.rate / RATE_FACTOR
            )
            for place, run in searching.items()
        }
        are_stable = converge(list(neighbors.values()))
        for (place, neighbor), is_stable in zip(neighbors.items(), are_stable, strict=True):
            if is_stable == was_stable[place]:
                searching[place] = neighbor
            else:
                limits[place] = min(searching.pop(place).rate, neighbor.rate)
        if not searching:
            break
    return limits


def _train(
    run: Any, rows: Rows, *, network: Any, arm: Arm, sgd: Sgd, diagnoses: bool = False
) -> tuple[Any, Any]:
    """Trains a run: a key, a rate, and the numbers of its rows ``[steps, workers, rows]``.

    Returns all workers' weights, and with `diagnoses` effective / nominal rate ``[steps]``.
    """
    key, rate, order = run
    gradient = jax.grad(functools.partial(tasks.loss, network))
    optimizer = workers.make_optimizer(arm.scheme, sgd.at(rate), arm.workers)

    def step(carry: Any, chosen: Any) -> tuple[Any, Any]:
        true = gradient(average(carry[0]), rows) if diagnoses else None

        def of_worker(params: Any, state: Any, chosen: Any) -> Any:
            gradients, effective = gradient(params, rows.take(chosen)), None
            if diagnoses:
                effective = landscape.effective_learning_rate(gradients, true, learning_rate=1.0)
            updates, state = optimizer.update(gradients, state, params)
            return (optax.apply_updates(params, updates), state), effective

        return parallelize(of_worker, arm.workers)(*carry, chosen)

    start = network.init(key)
    carry = replicate((start, optimizer.init(start)), arm.workers)
    (params, _), effective = jax.lax.scan(step, carry, order)
    return params, effective[:, 0] if diagnoses else None  # all workers find the same


def _train_each(
    job: _OnImages, runs: Sequence[Run], *, stop: int | None = None, **options: Any
) -> Iterator[tuple[Any, Any]]:
    """Yields what `_train` returns for each run, whose split is its seed; `stop` ends it early."""
    network, rows, arm = job.task.network, job.task.train, job.arm
    shape = job.steps, arm.workers, arm.batch // arm.workers

    def prepare(run: Run) -> Any:
        order = np.random.default_rng(run.split).integers(len(rows.y), size=shape)
        return jax.random.key(run.split), np.float32(run.rate), order[:stop]

    return map_runs(
        _train, map(prepare, runs), jax.device_put(rows), network=network, arm=arm, **options
    )


def _converge(job: _OnImages, sgd: Sgd, runs: Sequence[Run]) -> list[bool]:
    network, rows = job.task.network, job.task.train.take(slice(_MOST_SCORED))
    trained = _train_each(job, runs, sgd=sgd)
    losses = [tasks.loss(network, jax.jit(average)(params), rows) for params, _ in trained]
    return [workers.has_converged(float(loss), job.task.classes) for loss in losses]


def _diagnose(job: _OnImages, seeds: Sequence[int]) -> list[dict[str, Any]]:
    """Measures the effective rate without a warm-up, and the smoothing early in training."""
    network, rows = job.task.network, job.task.train
    runs = [Run(seed, DIAGNOSED_RATE) for seed in seeds]
    whole = _train_each(job, runs, sgd=Sgd(), diagnoses=True)
    beginnings = _train_each(job, runs, sgd=Sgd(), stop=job.steps // 20)
    results = []
    for seed, (_, effective), (early, _) in zip(seeds, whole, beginnings, strict=True):
        rates = np.reshape(effective, (-1, EVERY)).mean(axis=1)
        scattered = _as_gaussian(early, jax.random.key(seed))
        results.append(
            {
                "effective_rate": np.float64(rates).round(3),
                "smoothing": smoothing(network, early, rows, DIAGNOSED_RATE),
                "gaussian": smoothing(network, scattered, rows, DIAGNOSED_RATE),
            }
        )
    return results


@jax.jit(static_argnums=0)
def smoothing(network: Any, params: Any, rows: Rows, rate: float) -> jax.Array:
    """Returns a step's change of the workers' mean gradient, over that of the true gradient.

    Workers at w + d_j descend the mean of L(w + d_j). If that is smoother than L, this is below 1.
    """
    gradient = jax.grad(functools.partial(tasks.loss, network, rows=rows))
    center = average(params)
    # Every worker moves by the same step: SGD's at the mean weights.
    step = optax.tree.scale(-rate, gradient(center))

    def change(weights: Any) -> Any:
        return optax.tree.sub(gradient(optax.tree.add(weights, step)), gradient(weights))

    smoothed = average(jax.vmap(change)(params))
    return optax.tree.norm(smoothed) / optax.tree.norm(change(center))


@jax.jit
def _as_gaussian(params: Any, key: jax.Array) -> Any:
    """Moves the workers as far from their mean in random directions, as the theorem takes them."""
    center = replicate(average(params), len(jax.tree.leaves(params)[0]))
    # The root mean square over all workers and weights.
    deviation = optax.tree.norm(optax.tree.sub(params, center)) / optax.tree.size(params) ** 0.5
    return optax.tree.add_scale(center, deviation, optax.tree.random_like(key, params))
