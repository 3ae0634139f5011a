"""What the test of arXiv:2112.01433 measures: stable learning rates, and DPSGD's effective rate.

Three networks train by plain SGD with large batches, synchronously (SSGD) and with gossip (DPSGD).
Both methods get the same initial weights, batches and schedule. As in the paper, the MLP has five
workers that all average, and the CNN and the DBLSTM have 16 that average in random pairs.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import average, replicate
from ...core.training import landscape
from ..recognizers import dblstm
from ..trials import Trials, by_key
from . import tasks, workers
from .tasks import Rows, Task
from .workers import Arm, Recipe, Training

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
_PILOT_SEEDS = 500  # are added to a pilot's seeds of images, so that no test has them


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    recipe: Recipe  # of the DBLSTM
    steps: int  # of the MLP and the CNN, of which the first fifth warms up
    first_rates: Mapping[str, float]  # where both methods' searches start, by network
    splits: int  # of the speakers, and seeds of the MLP's diagnoses
    seeds_per_split: int  # of the MLP and the CNN, which are cheaper


class _Small(NamedTuple):
    """A small network on images, with its way to train."""

    task: Task
    arm: Arm
    steps: int


def measure(
    plan: Plan, data: str | None, trials: Trials, *, is_pilot: bool = False
) -> dict[str, Any]:
    """Measures ``["stable"][network][method]`` and ``["diagnoses"][method]``, for each seed."""
    aligned, digits = dblstm.load(data), tasks.digits()
    images, images_name = tasks.images(None)
    images = images._replace(network=tasks.Convolutional(images.classes))
    contents = *aligned.speakers.contents(), *digits.contents(), *images.contents()
    study = trials.of("dpsgd", (plan.recipe, plan.steps, plan.first_rates, is_pilot), contents)
    offset = _PILOT_SEEDS if is_pilot else 0

    def search_speech(number: int) -> dict[str, float]:
        training = Training(plan.recipe, aligned, number, is_pilot=is_pilot)

        def converges(method: str, rate: float) -> bool:
            return training.in_lockstep(_arm_of("DBLSTM", method), rate)["converged"]

        return _search_both(converges, plan.first_rates["DBLSTM"], number)

    def search_images(name: str, seed: int) -> dict[str, float]:
        task = digits if name == "MLP" else images

        def converges(method: str, rate: float) -> bool:
            return _converges(_Small(task, _arm_of(name, method), plan.steps), rate, seed + offset)

        return _search_both(converges, plan.first_rates[name], seed + offset)

    def diagnose(seed: int) -> dict[str, Any]:
        runs = {x: _Small(digits, _arm_of("MLP", x), 2 * plan.steps) for x in METHODS}
        return {method: _diagnose(run, seed + offset) for method, run in runs.items()}

    splits, seeds = study.seeds(plan.splits), study.seeds(plan.splits * plan.seeds_per_split)
    searches = {
        name: study.each(f"seeds of the {name}", search_images, [(name, seed) for seed in seeds])
        for name in ("MLP", "CNN")
    }
    diagnoses = study.each("seeds to diagnose", diagnose, zip(splits))
    searches["DBLSTM"] = study.each("splits of the DBLSTM", search_speech, zip(splits))
    return {
        "data": f"{aligned.speakers.name}; {images_name}; scikit-learn's digits",
        "recipe": dataclasses.asdict(plan.recipe),
        "stable": {name: by_key(found) for name, found in searches.items()},
        "diagnoses": by_key(diagnoses),
    }


def _arm_of(network: str, method: str) -> Arm:
    return ARMS[network]._replace(scheme="synchronous") if method == "SSGD" else ARMS[network]


def _search_both(
    converges: Callable[[str, float], bool], first_rate: float, seed: int
) -> dict[str, float]:
    """Returns each method's highest stable rate."""
    # Each seed shifts the grid, so that its rounding averages out.
    shift = RATE_FACTOR ** np.random.default_rng(seed).uniform(-0.5, 0.5)
    return {
        method: find_highest_stable(functools.partial(converges, method), shift * first_rate)
        for method in METHODS
    }


def find_highest_stable(converges: Callable[[float], bool], rate: float) -> float:
    """Raises a stable rate until the next one fails, or lowers an unstable one until it converges.

    Returns NaN if no rate within `_LONGEST_SEARCH` steps is such a limit.
    """
    is_stable = converges(rate)
    for _ in range(_LONGEST_SEARCH):
        neighbor = rate * RATE_FACTOR if is_stable else rate / RATE_FACTOR
        if converges(neighbor) != is_stable:
            return min(rate, neighbor)
        rate = neighbor
    return np.nan


@jax.jit(static_argnames=("network", "arm", "diagnoses"))
def _train(
    network: Any,
    arm: Arm,
    rate: float,
    rows: Rows,
    order: np.ndarray,
    key: jax.Array,
    *,
    warmup: int,
    diagnoses: bool = False,
) -> tuple[Any, Any]:
    """Trains on the rows of `order`, ``[steps, workers, rows]``.

    Returns all workers' weights, and with `diagnoses` effective / nominal rate ``[steps]``.
    """
    gradient = jax.grad(functools.partial(tasks.loss, network))
    sgd = optax.sgd(lambda step: rate * jnp.minimum(1.0, (step + 1) / warmup))
    optimizer = workers.make_optimizer(arm.scheme, sgd, arm.workers)
    update = jax.vmap(optimizer.update, axis_name="learner")
    relative_rate = functools.partial(landscape.effective_learning_rate, learning_rate=1.0)

    def step(carry: Any, chosen: Any) -> tuple[Any, Any]:
        params, state = carry
        gradients = jax.vmap(gradient)(params, rows.take(chosen))
        effective = None
        if diagnoses:
            true = gradient(average(params), rows)
            effective = jax.vmap(relative_rate, (0, None), axis_name="learner")(gradients, true)[0]
        updates, state = update(gradients, state, params)
        return (optax.apply_updates(params, updates), state), effective

    start = network.init(key)
    carry = replicate((start, optimizer.init(start)), arm.workers)
    (params, _), effective = jax.lax.scan(step, carry, order)
    return params, effective


def _draw_order(run: _Small, seed: int) -> np.ndarray:
    """Draws the numbers of all batches' rows, ``[steps, workers, rows]``."""
    shape = run.steps, run.arm.workers, run.arm.batch // run.arm.workers
    return np.random.default_rng(seed).integers(len(run.task.train.y), size=shape)


def _converges(run: _Small, rate: float, seed: int) -> bool:
    network, rows = run.task.network, run.task.train
    order, key = _draw_order(run, seed), jax.random.key(seed)
    params, _ = _train(network, run.arm, rate, rows, order, key, warmup=run.steps // 5)
    loss = tasks.loss(network, jax.jit(average)(params), rows)
    return workers.has_converged(float(loss), run.task.classes)


def _diagnose(run: _Small, seed: int) -> dict[str, Any]:
    """Measures the effective rate without a warm-up, and the smoothing early in training."""
    network, rows = run.task.network, run.task.train
    order, key = _draw_order(run, seed), jax.random.key(seed)
    train = functools.partial(_train, network, run.arm, DIAGNOSED_RATE, rows, warmup=1)
    _, effective = train(order, key, diagnoses=True)
    early, _ = train(order[: run.steps // 20], key)
    rates = np.reshape(effective, (-1, EVERY)).mean(axis=1)
    return {
        "effective_rate": np.float64(rates).round(3),
        "smoothing": smoothing(network, early, rows, DIAGNOSED_RATE),
        "gaussian": smoothing(network, _as_gaussian(early, key), rows, DIAGNOSED_RATE),
    }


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
