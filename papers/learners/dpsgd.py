"""arXiv:2112.01433: decentralized SGD adjusts its own learning rate, and tolerates a larger one.

Six learners with large batches train three networks by plain SGD, at rates that rise until training
fails: synchronously (SSGD), and with gossip on a random ring (DPSGD). Both get the same grid of
rates, the same warm-up, initial weights and batches.
"""

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import gossip, learners
from ...core.gossip import topology
from ...core.training import init_state, landscape, train_step
from .. import claims, figures
from ..claims import Claim, Control, Estimate, over_seeds
from ..trials import Trials
from . import tasks
from .tasks import Rows, Task, TaskModel


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    seeds: int
    steps: int  # of which the first fifth warms up
    rates: int  # for each network
    factor: float  # from one rate to the next


SHORT = Plan(seeds=4, steps=400, rates=7, factor=2 ** (1 / 2))
FULL = Plan(seeds=8, steps=400, rates=10, factor=2 ** (1 / 3))
CAPTION = (
    "Left: DPSGD's effective learning rate divided by the nominal one (median and quartiles; 1 for "
    "SSGD). Right: the percentage of seeds that converge at each learning rate."
)
CHANGED_RULES = (
    "The criterion for (c), which counts DPSGD's losses as well as its wins, was chosen after "
    "seeing results.",
    "The controls and the correction for comparing three networks were added after seeing "
    "results. The CNN's result is inconclusive only with this correction.",
)

LEARNERS = 6
METHODS = ("SSGD", "DPSGD")
ATC = "DPSGD, ATC"  # a further method, which averages after the update; the paper averages before
ROWS = {"perceptron": 200, "CNN": 128, "LSTM": 8}  # of a learner; an LSTM's row has 21 frames
LOWEST_RATES = {"perceptron": 0.6, "CNN": 0.3, "LSTM": 1.2}  # under half of where SSGD fails

_LABELS = {"perceptron": "MLP", "CNN": "CNN", "LSTM": "LSTM"}
_DIAGNOSED_RATE = 1.0  # the highest at which the perceptron mostly converges without a warm-up
_EVERY = 5  # steps between measurements of the effective rate
_POINTS = 20  # of its curve


def make_optimizer(method: str, rate: Any, warmup: int) -> optax.GradientTransformation:
    """Makes a method's optimizer, which is the whole difference between the two methods."""
    sgd = optax.sgd(lambda step: rate * jnp.minimum(1.0, (step + 1) / warmup))
    if method == "SSGD":
        return optax.chain(gossip.all_reduce(), sgd)
    order = "atc" if method == ATC else "awc"
    return gossip.dpsgd(sgd, topology.random_ring(LEARNERS, seed=0), order=order)


@jax.jit(static_argnames=("network", "method", "warmup", "diagnoses"))
def train(
    network: TaskModel,
    method: str,
    rate: float,
    rows: Rows,
    order: np.ndarray,
    key: jax.Array,
    *,
    warmup: int,
    diagnoses: bool = False,
) -> tuple[Any, dict[str, jax.Array]]:
    """Trains on the rows of `order`, ``[steps, learners, rows]``.

    Returns all learners' weights, and the first learner's metrics [steps].
    """

    def loss(params: Any, batch: Rows, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        return tasks.loss(network, params, batch), {}

    diagnostics = None
    if diagnoses:  # against the gradient of all rows, of which each learner has a share
        shares = rows.take(np.arange(len(rows.y) // LEARNERS * LEARNERS).reshape(LEARNERS, -1))
        options: dict[str, Any] = {"reference": shares, "every": _EVERY, "curvature": False}
        # With a learning rate of 1 the effective rate is relative to the nominal one.
        diagnostics = landscape.diagnose(loss, learning_rate=1.0, **options)
    optimizer = make_optimizer(method, rate, warmup)
    step = train_step(loss, optimizer, axis_name="learner", diagnostics=diagnostics)
    step = learners.parallelize(step, LEARNERS)
    state = init_state(network.init(key), optimizer, key, num_learners=LEARNERS)
    state, metrics = jax.lax.scan(lambda state, x: step(state, rows.take(x)), state, order)
    return state.params, {name: x[:, 0] for name, x in metrics.items()}


@jax.jit(static_argnums=0)
def smoothing(network: TaskModel, params: Any, rows: Rows, rate: float) -> jax.Array:
    """Returns a step's change of the learners' mean gradient, over that of the true gradient.

    Learners at w + d_j descend the mean of L(w + d_j). If that is smoother than L, this is below 1.
    """
    gradient = jax.grad(functools.partial(tasks.loss, network, rows=rows))
    center = learners.average(params)
    # Every learner moves by the same step: SGD's at the mean weights.
    step = optax.tree.scale(-rate, gradient(center))

    def change(weights: Any) -> Any:
        return optax.tree.sub(gradient(optax.tree.add(weights, step)), gradient(weights))

    smoothed = learners.average(jax.vmap(change)(params))
    return optax.tree.norm(smoothed) / optax.tree.norm(change(center))


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures the diagnosis of each seed, and each network's ``converged[method][rate][seed]``."""
    images, data_name = tasks.images(data)
    networks = {
        "perceptron": tasks.digits(),
        "CNN": images._replace(network=tasks.Convolutional(images.classes)),
        "LSTM": tasks.speech(trials, is_recurrent=True),
    }
    results: dict[str, Any] = {"data": f"{data_name}; scikit-learn's digits; generated speech"}
    for name, task in networks.items():
        study = trials.of("dpsgd", (plan.steps, ROWS[name]), task.contents())
        rates = [LOWEST_RATES[name] * plan.factor**i for i in range(plan.rates)]
        results[name] = search_grid(name, task, study, METHODS, rates, ROWS[name], plan)
        if name == "perceptron":
            results["diagnoses"] = _diagnose_seeds(plan, task, study, "DPSGD")
            results["control"] = _diagnose_seeds(plan, task, study, "SSGD")
    return results


def search_grid(
    name: str,
    task: Task,
    study: Trials,
    methods: Sequence[str],
    rates: Sequence[float],
    rows: int,
    plan: Plan,
) -> dict[str, Any]:
    """Returns the "rates", and for each method whether it converges, as ``[rate][seed]``.

    `rows` is the batch size of one learner.
    """
    converges = functools.partial(_converges, task, rows, plan.steps)
    cases = itertools.product(methods, rates, study.seeds(plan.seeds))
    found = study.each(f"trainings of the {name}", converges, cases)
    converged = np.reshape(found, (len(methods), len(rates), plan.seeds)).tolist()
    return {"rates": list(rates)} | dict(zip(methods, converged, strict=True))


def _diagnose_seeds(plan: Plan, task: Task, study: Trials, method: str) -> list[Any]:
    diagnose = functools.partial(_diagnose, task, plan.steps, method)
    return study.each(f"seeds of {method} diagnosed", diagnose, zip(study.seeds(plan.seeds)))


def _draw_order(task: Task, rows: int, steps: int, seed: int) -> np.ndarray:
    """Draws the numbers of all batches' rows, ``[steps, learners, rows]``."""
    return np.random.default_rng(seed).integers(len(task.train.y), size=(steps, LEARNERS, rows))


def _converges(task: Task, rows: int, steps: int, method: str, rate: float, seed: int) -> bool:
    """Tells whether the mean weights end below 2/3 of the loss of a uniform guess, on new rows."""
    order, key = _draw_order(task, rows, steps, seed), jax.random.key(seed)
    params, _ = train(task.network, method, rate, task.train, order, key, warmup=steps // 5)
    loss = tasks.loss(task.network, learners.average(params), task.test)
    # A loss that is NaN compares as False too.
    return bool(loss < 2 / 3 * np.log(task.classes))


def _diagnose(task: Task, steps: int, method: str, seed: int) -> dict[str, Any]:
    """Measures a method's effective rate over twice the steps, and its smoothing early on."""
    order, key = _draw_order(task, ROWS["perceptron"], 2 * steps, seed), jax.random.key(seed)
    run = functools.partial(train, task.network, method, _DIAGNOSED_RATE, task.train, warmup=1)
    _, metrics = run(order, key, diagnoses=True)
    early, _ = run(order[: steps // 10], key)
    rates = np.asarray(metrics["effective_learning_rate"])
    return {
        # Steps without a measurement report NaN.
        "effective_rate": np.nanmean(rates.reshape(-1, _EVERY), axis=1),
        "smoothing": smoothing(task.network, early, task.train, _DIAGNOSED_RATE),
        "gaussian": smoothing(task.network, _as_gaussian(early, key), task.train, _DIAGNOSED_RATE),
    }


def _as_gaussian(params: Any, key: jax.Array) -> Any:
    """Moves the learners as far from their mean in random directions, as theory takes them."""
    center = learners.replicate(learners.average(params), LEARNERS)
    # The root mean square over all learners and weights.
    deviation = optax.tree.norm(optax.tree.sub(params, center)) / optax.tree.size(params) ** 0.5
    return optax.tree.add_scale(center, deviation, optax.tree.random_like(key, params))


def estimate_tolerance(scores: dict[str, Any]) -> Estimate:
    """Estimates by how many percent the rates are higher at which DPSGD still converges.

    A seed's tolerance is the number of rates at which it converges, which a single lucky run at a
    high rate moves by one step only.
    """
    rates = scores["rates"]
    steps = over_seeds(_lead(scores), comparisons=len(ROWS))
    # Equal counts in all seeds still leave half a step of the grid open.
    ends = min(steps.low, steps.value - 0.5), max(steps.high, steps.value + 0.5)
    if not np.any(scores["SSGD"]) or np.all(scores["SSGD"]):  # the grid misses the limit
        ends = -np.inf, np.inf
    factor = rates[1] / rates[0]  # of one step of the geometric grid
    value, low, high = 100 * (factor ** np.array([steps.value, *ends]) - 1)
    return Estimate(value, low, high, comparisons=steps.comparisons)


def _lead(scores: dict[str, Any]) -> np.ndarray:
    """Returns at how many more rates DPSGD converges than SSGD, for each seed."""
    return np.sum(scores["DPSGD"], axis=0) - np.sum(scores["SSGD"], axis=0)


def _of_diagnoses(diagnoses: list[Any]) -> dict[str, Estimate]:
    """Estimates the "rise" of the effective rate, and the "smoothing"."""
    curves = np.array([x["effective_rate"] for x in diagnoses])  # [seeds, points]
    tenth = max(1, curves.shape[1] // 10)
    return {
        "rise": over_seeds(curves[:, -tenth:].mean(axis=1) - curves[:, :tenth].mean(axis=1)),
        # Equal learners have a ratio of 1, which rounding errors must not take below the bar.
        "smoothing": over_seeds([round(x["smoothing"], 3) for x in diagnoses]),
    }


def _of_grids(grids: dict[str, Any]) -> dict[str, Estimate]:
    """Estimates each network's tolerance under its name, and the "balance" of all."""
    # A network on which DPSGD fails sooner counts against it as much as a gain counts for it.
    wins = np.mean([np.sign(_lead(scores)) for scores in grids.values()], axis=0)  # [seeds]
    tolerances = {name: estimate_tolerance(scores) for name, scores in grids.items()}
    if any(np.isinf(x.high) for x in tolerances.values()):  # a grid misses the limit of SSGD
        balance = Estimate(100 * wins.mean(), -np.inf, np.inf)
    else:
        balance = over_seeds(100 * wins)
    return tolerances | {"balance": balance}


def _against_itself(scores: dict[str, Any]) -> dict[str, Any]:
    """Returns a grid in which half of the seeds of SSGD take the place of DPSGD."""
    converged = np.array(scores["SSGD"])  # [rates, seeds]
    half = max(1, converged.shape[1] // 2)
    return scores | {"SSGD": converged[:, :half], "DPSGD": converged[:, -half:]}


def _controls(results: dict[str, Any]) -> dict[str, Control]:
    """Returns each quantity with SSGD in the place of DPSGD, as far as that was measured."""
    halves = _of_grids({name: _against_itself(results[name]) for name in ROWS})
    controls = {name: Control("SSGD versus SSGD with other seeds", x) for name, x in halves.items()}
    diagnosed = _of_diagnoses(results["control"]) if "control" in results else {}
    return controls | {name: Control("SSGD", x) for name, x in diagnosed.items()}


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims."""
    estimates = _of_diagnoses(results["diagnoses"]) | _of_grids({x: results[x] for x in ROWS})
    controls = _controls(results)

    def tolerates(letter: str, text: str, name: str, published: str) -> Claim:
        return Claim(
            letter,
            text,
            gossip.dpsgd,
            f"Change in the {_LABELS[name]}'s highest stable learning rate, relative to SSGD",
            estimates[name],
            claims.gain(25),  # about a step of the long form's grid
            "%",
            digits=0,
            control=controls.get(name),
            published=published,
        )

    return [
        Claim(
            "a",
            "Decentralized SGD (DPSGD) adds landscape-dependent noise that adjusts its step size.",
            landscape.effective_learning_rate,
            "Increase in effective / nominal learning rate, from the first to last 10% of steps",
            estimates["rise"],
            claims.gain(0.1),
            digits=2,
            control=controls.get("rise"),
            published="Below the nominal rate for 700 steps on MNIST, then near it (figure 2b)",
        ),
        Claim(
            "b",
            "This noise smooths the loss landscape.",
            smoothing,
            "Change in the replicas' mean gradient in one early step, divided by the change in "
            "the true gradient (below 1 means smoother)",
            estimates["smoothing"],
            claims.at_most(1.0),
            digits=2,
            control=controls.get("smoothing"),
            published="Proved for Gaussian weight differences between replicas (theorem 1)",
        ),
        tolerates(
            "b",
            "DPSGD therefore tolerates a higher learning rate than synchronous SGD (SSGD).",
            "perceptron",
            "2.1% error on MNIST at a learning rate of 1, where SSGD fails (figure 2a)",
        ),
        Claim(
            "c",
            "DPSGD often converges at learning rates at which SSGD diverges.",
            gossip.dpsgd,
            "Share of the three networks where DPSGD converges at more learning rates than SSGD, "
            "minus the share where it converges at fewer",
            estimates["balance"],
            claims.gain(round(100 * 7 / 18)),
            "%",
            digits=0,
            control=controls.get("balance"),
            published="In 7 of 18 tasks, and the reverse in none (section 4)",
        ),
        tolerates(
            "d",
            "DPSGD tolerates a higher learning rate for CNNs on images.",
            "CNN",
            "For 5 of 16 networks, at 2 to 4 times the learning rate (tables 4 and 8)",
        ),
        tolerates(
            "d", "It also does for LSTMs on speech.", "LSTM", "4 to 8 times as high (table 5)"
        ),
        Claim("d", "The gain holds across 18 models and tasks.", None, "Would need GPU-months"),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    gaussian = over_seeds([x["gaussian"] for x in results["diagnoses"]]).describe("", 2)
    leads = ", ".join(f"{_LABELS[name]} {_lead(results[name]).mean():+.1f}" for name in ROWS)
    return [
        f"The {LEARNERS} simulated replicas use plain SGD. In DPSGD, each averages with two "
        "neighbors on a ring that is reshuffled at every step.",
        "A run counts as converged if its final test loss is below 2/3 of a uniform guess's loss.",
        "The effective learning rate and the smoothing are measured for the MLP on digits, at a "
        f"learning rate of {_DIAGNOSED_RATE:g} with no warmup ({len(results['diagnoses'])} seeds).",
        "If the replicas are equally far apart but in random directions, as the paper's theorem "
        f"assumes, the gradient ratio in (b) is {gaussian}.",
        f"Number of tested learning rates at which DPSGD converges, minus SSGD's number: {leads}.",
        "Our LSTM has one layer of 16 units and trains on synthetic speech. The paper's LSTM has "
        "six layers of 512 units per direction, and may behave differently.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the effective rate over the steps, and convergence against the rate."""
    titles = "Effective learning rate", "MLP, digits", "CNN, images", "LSTM, speech"
    figure, (first, *others) = figures.row_of_panels(*titles)
    curves = np.array([diagnosis["effective_rate"] for diagnosis in results["diagnoses"]])
    # Single steps scatter widely, so each point pools some steps of all seeds.
    parts = np.array_split(np.arange(curves.shape[1]), min(_POINTS, curves.shape[1]))
    low, median, high = np.transpose([np.percentile(curves[:, x], (25, 50, 75)) for x in parts])
    steps = [_EVERY * part.mean() for part in parts]
    first.fill_between(steps, low, high, color=figures.COOL, alpha=0.2, linewidth=0)
    first.plot(steps, median, color=figures.COOL)
    first.axhline(1.0, color=figures.INK, linewidth=1)
    first.set(xlabel="step", ylim=(0, 1.4))
    for panel, name in zip(others, ROWS, strict=True):
        rates = results[name]["rates"]
        for method, color, style in zip(METHODS, figures.COLORS, ("o-", "s--"), strict=False):
            shares = 100 * np.mean(results[name][method], axis=1)
            panel.semilogx(rates, shares, style, color=color, label=method, markersize=4)
        panel.set_xticks(rates[::2], [f"{rate:.2g}" for rate in rates[::2]])
        panel.set(xlabel="learning rate", ylim=(-5, 105))
        panel.minorticks_off()
    others[0].set_ylabel("converged, %")
    others[0].legend(frameon=False)
    return figure
