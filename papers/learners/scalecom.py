"""arXiv:2104.11125: ScaleCom compresses gradients 65 to 400 times, for up to 64 learners.

Learners of 32 rows each train a perceptron from scratch by plain SGD, with dense gradients and at
both rates. Every array is compressed. Each method chooses its learning rate in each setting.
"""

import dataclasses
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import parallelize, replicate, scalecom
from ...core import read_text
from ...core.gradient_compression import clt_k, error_feedback, local_top_k
from ...core.training.gradient_similarity import hamming_distance
from .. import claims, figures
from ..claims import UNREAD, Claim, Control, Row, over_range, over_seeds
from ..mapped_runs import map_runs
from ..recognizers import dblstm
from ..recognizers.fusion_data import MANIFEST, TEXT
from ..trials import Trials
from . import tasks, tuning
from .tasks import IMAGES, CatalogNetwork, Rows, Task, TaskModel


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    steps: int
    image_seeds: tuple[int, ...]  # for each number of `learners`
    text_seeds: int
    speech_seeds: int
    learning_rates: tuple[float, ...] = (0.05, 0.2, 0.8)
    learners: tuple[int, ...] = (8, 32, 64)  # the first has the usual batch
    network: CatalogNetwork | None = None  # of the images, in place of the perceptron

    @property
    def other_seeds(self) -> dict[str, int]:
        """The number of seeds of each task besides the images."""
        return {"language": self.text_seeds, "speech": self.speech_seeds}


# An element is sent a hundred times: at the ratio of 65 in the quick plan, at 400 in the full one.
SHORT = Plan(steps=6_500, image_seeds=(3, 3, 3), text_seeds=3, speech_seeds=3)
# By the means and the scatter of five other seeds, these decide each claim on accuracy with a power
# of at least 88%.
FULL = Plan(steps=40_000, image_seeds=(20, 15, 5), text_seeds=15, speech_seeds=5)
# The full plan has the paper's learners and batches already. Its abstract names no network, so
# these are our choice.
SCALES = {
    name: dataclasses.replace(FULL, image_seeds=(5, 5, 5), network=network)
    for name, network in {
        "medium": CatalogNetwork("resnet18", width=0.25),
        "paper": CatalogNetwork("resnet34"),
    }.items()
}
CAPTION = (
    "Traffic: bytes sent per replica and step, for a million weights at a compression ratio of 65. "
    "Similarity: top-k overlap during training; the line marks independent noise. "
    "Other panels: test accuracy minus that of dense training. Each gray dot is one seed."
)
CHANGED_RULES = (
    "Five seeds left four tests too small on the same test sets. Their means and scatter fixed "
    "today's numbers of seeds, for a power of at least 88%. This run shares no seed with them.",
    "The similarity threshold, which is the level that independent noise reaches, was chosen "
    "after seeing results. So was the decision to give the overhead no threshold.",
    "The controls for traffic and accuracy were added after seeing results.",
    "The similarity curve and the claim about early training were added after short runs had "
    "shown higher similarity.",
    "Text and speech moved to larger, real data sets after three of their tests had been too "
    "small. The thresholds stayed.",
)

ROWS = 32  # of a learner's batch
DENSE, RATES = 1, (65, 400)
LEAST_SENDS = 100  # of an element, on average; in a shorter run a loss may only be a delay
PILOT_SEEDS = 3
BAR = 0.5  # points of accuracy: the loss that we call significant

# Steps after which similarity is measured. The first lets each element have its turn at the rate of
# 65, so that the residuals have filled.
COURSE = 100, 300, 1000, 3000

_NOISE_DRAWS = 400  # their mean agreement is then known to a tenth of a point
_WEIGHTS: Any = jax.ShapeDtypeStruct((1024, 1024), np.float32)  # to count bytes and operations


def train(
    run: tuple[Any, jax.Array],
    rows: Rows,
    *,
    network: TaskModel,
    num_learners: int,
    rate: int,
    beta: float,
    steps: int,
) -> tuple[Any, jax.Array]:
    """Returns trained weights, and the share of a leader's last choice that the mean would make.

    A run is a learning rate and a key.
    """
    learning_rate, key = run
    warmup = steps // 20  # in which ScaleCom sends dense gradients, as in the paper
    schedule = optax.warmup_cosine_decay_schedule(0.0, 1.0, warmup, steps)
    optimizer = optax.sgd(lambda step: learning_rate * schedule(step))
    batch_shape = num_learners, ROWS
    if rate == DENSE:  # one learner with all rows takes the same steps, sooner
        batch_shape = 1, num_learners * ROWS
    else:
        optimizer = optax.chain(scalecom(rate, beta, warmup_steps=warmup, dense=False), optimizer)

    params = network.init(key)
    start = params, replicate(optimizer.init(params), batch_shape[0])
    advance = functools.partial(_advance, network, rows, optimizer, batch_shape)
    (params, states), _ = jax.lax.scan(advance, start, jax.random.split(key, steps))
    if rate == DENSE:
        return params, jnp.ones(())
    return params, agreement(states[0].residual, rate)  # ScaleCom's is the chain's first state


def _advance(
    network: TaskModel, rows: Rows, optimizer: Any, batch_shape: Any, carry: Any, key: jax.Array
) -> tuple[Any, None]:
    """Takes one step of all learners, for ``jax.lax.scan``."""
    # All learners have the same weights, so one copy serves; the residuals are their own.
    params, states = carry

    def step(state: Any, batch: Rows) -> tuple[Any, Any]:
        gradients = jax.grad(tasks.loss, argnums=1)(network, params, batch)
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    batch = rows.take(jax.random.randint(key, batch_shape, 0, len(rows.y)))
    copies, states = parallelize(step, batch_shape[0])(states, batch)
    return (jax.tree.map(lambda x: x[0], copies), states), None


def follow_agreement(
    task: Task, num_learners: int, learning_rate: float, seeds: range
) -> dict[str, list[float]]:
    """Measures the agreement [seeds] at the steps of `COURSE`, without dense steps or schedule."""
    options = {"network": task.network, "num_learners": num_learners, "rate": learning_rate}
    courses = map_runs(_follow, map(jax.random.key, seeds), jax.device_put(task.train), **options)
    by_step = np.array(list(courses)).T
    return {str(step): shares.tolist() for step, shares in zip(COURSE, by_step, strict=True)}


def _follow(
    key: jax.Array, rows: Rows, *, network: TaskModel, num_learners: int, rate: float
) -> jax.Array:
    """Returns one seed's agreement at the steps of `COURSE`; `rate` is the learning rate."""
    optimizer = optax.chain(scalecom(RATES[0], 1.0, dense=False), optax.sgd(rate))

    def step(number: jax.Array, carry: Any) -> Any:
        own_key = jax.random.fold_in(key, number)
        return _advance(network, rows, optimizer, (num_learners, ROWS), carry, own_key)[0]

    def go_on(carry: Any, first_and_last: Any) -> Any:
        first, last = first_and_last
        params, states = jax.lax.fori_loop(first, last, step, carry)
        return (params, states), agreement(states[0].residual, RATES[0])

    params = network.init(key)
    start = params, replicate(optimizer.init(params), num_learners)
    return jax.lax.scan(go_on, start, (jnp.array((0, *COURSE[:-1])), jnp.array(COURSE)))[1]


def agreement(residuals: Any, rate: int) -> jax.Array:
    """Returns the share of a leader's choice that the mean of residuals [learners, ...] makes."""
    leaders = jnp.arange(len(jax.tree.leaves(residuals)[0]))  # at step i learner i leads

    def of_learner(residual: Any) -> jax.Array:
        return 1 - jax.lax.map(lambda step: hamming_distance(residual, rate, step), leaders).mean()

    return jax.vmap(of_learner, axis_name="learner")(residuals)[0]  # all learners find the same


def agreement_of_noise(network: TaskModel, num_learners: int, seeds: range) -> dict[str, Any]:
    """Measures the agreement of independent residuals: its mean "chance", and a "control" [seeds].

    Chance is far above 1 / rate: the leader is part of the mean, and small arrays send an element.
    """
    key = jax.random.key(seeds[0])
    like = replicate(network.init(key), num_learners)
    keys = jax.random.split(key, len(seeds) + _NOISE_DRAWS)
    shares = jax.lax.map(lambda x: agreement(optax.tree.random_like(x, like), RATES[0]), keys)
    control, others = np.split(np.asarray(shares), [len(seeds)])
    return {"chance": float(others.mean()), "control": control.tolist()}


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures, for each setting and rate, the chosen learning rate and each seed's accuracy."""
    has_all = tasks.has_parts(data, TEXT, MANIFEST)
    folder = str(Path(data) / IMAGES) if data and has_all else data
    images, name = tasks.images(folder, plan.network)
    others, other_names = _load_text_and_speech(data)
    usual, seeds = plan.learners[0], trials.seeds(plan.image_seeds[0])
    results: dict[str, Any] = {
        "data": f"{name}; {other_names}",
        "steps": plan.steps,
        "learners": plan.learners,
        "bytes": _count_bytes(plan.learners),
        "overhead": _count_overhead(),
        "noise": agreement_of_noise(images.network, usual, seeds),
    }
    if plan.network:
        results["network"] = plan.network.title
    for number, num_seeds in zip(plan.learners, plan.image_seeds, strict=True):
        setting = f"images, {number}"
        results[setting] = _compare_rates(plan, setting, images, number, num_seeds, trials)
    for setting, task in others.items():
        num_seeds = plan.other_seeds[setting]
        results[setting] = _compare_rates(plan, setting, task, usual, num_seeds, trials)
    learning_rate = results[f"images, {usual}"][str(RATES[0])]["learning_rate"]
    results["course"] = follow_agreement(images, usual, learning_rate, seeds)
    return results


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of a scale's training on images; the perceptrons take minutes."""
    assert plan.network is not None
    # Each method tunes its rate with the first seed, and repeats with the others.
    rows = sum(
        (len(plan.learning_rates) + seeds - 1) * number * ROWS
        for number, seeds in zip(plan.learners, plan.image_seeds, strict=True)
    )
    usual = plan.learners[0] * ROWS
    return (1 + len(RATES)) * plan.steps * rows / usual * plan.network.time_gradient(usual, 1)


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures the scatter on text and on speech, with the validation rows as test rows."""
    others, _ = _load_text_and_speech(data)
    return {
        setting: _compare_rates(
            FULL, setting, task._replace(test=task.dev), FULL.learners[0], PILOT_SEEDS, trials
        )
        for setting, task in others.items()
    }


def _load_text_and_speech(data: str | None) -> tuple[dict[str, Task], str]:
    """Returns both tasks, and the names of their data."""
    text, manifest, text_name = None, None, "the telephone prompts' texts"
    if data and tasks.has_parts(data, TEXT, MANIFEST):
        text, manifest = read_text(Path(data) / TEXT), str(Path(data) / MANIFEST)
    characters, aligned = tasks.characters(text), dblstm.load(manifest)
    if text is not None:
        text_name = f"{len(characters.train.y):,} training characters of {TEXT}"
    others = {"language": characters, "speech": tasks.frames(aligned)}
    return others, f"{text_name}; {aligned.speakers.name}"


def _compare_rates(
    plan: Plan, setting: str, task: Task, num_learners: int, seeds: int, trials: Trials
) -> dict[str, Any]:
    """Trains with dense gradients, at both rates, and briefly; each at its best learning rate."""
    methods = {str(rate): (plan.steps, rate) for rate in (DENSE, *RATES)}  # JSON's keys are strings
    # The control sends as many elements as the lower rate, in a few dense steps. If that loses
    # nothing either, the task is too easy to tell what compression costs.
    warmup = plan.steps // 20
    methods["brief"] = warmup + (plan.steps - warmup) // RATES[0], DENSE
    # The paper turns its low-pass filter on where the batch is larger than usual.
    beta = 1.0 if num_learners == plan.learners[0] else 0.1
    tuned = tuning.tune_and_repeat(
        trials.of("scalecom", (plan.steps, num_learners, beta), task.contents()),
        f"trainings: {setting}",
        functools.partial(_run, task, num_learners, beta),
        methods,
        learning_rates=plan.learning_rates,
        seeds=seeds,
        cost=lambda accuracies: -accuracies["dev"],
    )
    return {
        rate: {"test": runs["test"], "agreement": runs["agreement"], "learning_rate": chosen}
        for rate, (chosen, runs, _) in tuned.items()
    }


def _run(
    task: Task, num_learners: int, beta: float, method: tuple[int, int], runs: list[Any]
) -> Iterator[dict[str, Any]]:
    """Trains a method, its steps and its rate, with each pair of a learning rate and a seed."""
    steps, rate = method
    options = {"num_learners": num_learners, "rate": rate, "beta": beta, "steps": steps}
    keyed = [(np.float32(learning_rate), jax.random.key(seed)) for learning_rate, seed in runs]
    rows = jax.device_put(task.train)
    for params, share in map_runs(train, keyed, rows, network=task.network, **options):
        dev, test = (tasks.accuracy(task.network, params, x) for x in (task.dev, task.test))
        yield {"dev": dev, "test": test, "agreement": share}


def _count_bytes(numbers: tuple[int, ...]) -> dict[str, list[float]]:
    """Counts each method's bytes for a learner and step, for each number of learners."""
    methods = {
        "dense": (clt_k(), DENSE),
        "ScaleCom": (clt_k(), RATES[0]),
        "local top-k": (local_top_k(), RATES[0]),
    }
    return {
        name: [error_feedback.traffic(*x, _WEIGHTS, n) for n in numbers]
        for name, x in methods.items()
    }


def _count_overhead() -> float:
    """Counts the operations of compressing a layer's gradient, in percent of training it."""
    link = scalecom(RATES[0], beta=0.1)
    arguments = jax.eval_shape(lambda x: replicate((x, link.init(x)), 2), _WEIGHTS)
    update = parallelize(lambda gradients, state: link.update(gradients, state), 2)
    costs: Any = update.lower(*arguments).compile().cost_analysis()
    compressing = costs["flops"] / 2  # of one of the two learners
    # For each weight and row, the forward pass and the two gradients multiply and add once each.
    training = 6 * ROWS * _WEIGHTS.size
    return 100 * compressing / training


def _losses(results: dict[str, Any], setting: str, rate: int | str) -> np.ndarray:
    """Returns the points of test accuracy [seeds] that a rate loses against dense training."""
    return np.subtract(results[setting][str(DENSE)]["test"], results[setting][str(rate)]["test"])


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims; each one on accuracy has a part for each rate and setting."""
    usual, *larger = results["learners"]
    growths = {name: over_range(sent[-1] / sent[0]) for name, sent in results["bytes"].items()}
    shares, noise = results[f"images, {usual}"]["65"]["agreement"], results["noise"]
    chance = round(100 * noise["chance"], 1)

    def keeps_accuracy(letter: str, where: str, setting: str, rate: int) -> Claim:
        loss = over_seeds(_losses(results, setting, rate))
        quantity = "Accuracy drop relative to dense training"
        if results["steps"] < LEAST_SENDS * rate:  # a longer run might close the gap
            loss = loss._replace(low=-np.inf)
            quantity += f" (each element is sent only {results['steps'] // rate} times)"
        text = f"A compression ratio of {rate} costs no significant accuracy {where}."
        control = Control(
            "Shortened dense training", over_seeds(_losses(results, setting, "brief"))
        )
        rule = claims.at_most(BAR)
        return Claim(letter, text, scalecom, quantity, loss, rule, " points", control=control)

    def are_similar(text: str, when: str, shares: list[float]) -> Claim:
        return Claim(
            "a",
            text,
            hamming_distance,
            f"Overlap between the top-k indices of the leader and of the replicas' mean, {when}",
            over_seeds(100 * np.array(shares)),
            claims.Rule(1, bar=chance, least=2 * chance),
            "%",
            control=Control("Independent noise", over_seeds(100 * np.array(noise["control"]))),
        )

    text = "The replicas' gradients are similar"
    early = results["course"][str(COURSE[0])]
    similarity = [
        are_similar(f"{text} after convergence.", "at the last step", shares),
        are_similar(f"{text} early in training.", f"at step {COURSE[0]}", early),
    ]

    places = [("d", f"with {usual} replicas", f"images, {usual}")]
    for n in larger:
        places.append(("e", f"with {n} replicas and {n // usual}x the batch size", f"images, {n}"))
    places += [("f", "on text", "language"), ("f", "on speech", "speech")]
    return [
        *similarity,
        Claim(
            "a",
            "Traffic uses all-reduce, and does not grow with the number of replicas.",
            clt_k,
            f"Bytes sent per replica with {larger[-1]} replicas, divided by the bytes with {usual}",
            growths["ScaleCom"],
            claims.at_most(1.25),
            digits=2,
            control=Control("Local top-k", growths["local top-k"]),
        ),
        Claim("b", "Convergence is guaranteed.", None, "This is a theorem"),
        Claim(
            "c",
            "The compression overhead is small.",
            scalecom,
            f"FLOPs to compress a layer's gradient, relative to training it at batch size {ROWS}",
            over_range(results["overhead"]),
            unit="%",
        ),
        *(keeps_accuracy(*place, rate) for place in places for rate in RATES),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns our figures beside the abstract's."""
    usual, *_, most = results["learners"]
    sent = results["bytes"]["ScaleCom"]
    growth = f"{sent[-1] / sent[0] - 1:+.0%} from {usual} to {most}"

    def accuracy_lost(setting: str, rate: int) -> str:
        return over_seeds(_losses(results, setting, rate)).describe(" points", 1)

    rows = [Row("Traffic as replicas are added", "does not build up", growth)]
    for name, setting, rate in (
        ("images", f"images, {usual}", 65),
        ("images, large batch", f"images, {most}", 400),
        ("text", "language", 400),
        ("speech", "speech", 400),
    ):
        network = results.get("network", "an MLP") if "images" in setting else "an MLP"
        quantity = f"Accuracy that {network} loses at {rate}x: {name}"
        rows.append(Row(quantity, "not significant", accuracy_lost(setting, rate)))
    return rows


def compare_sizes(plan: Plan) -> list[Row]:
    """Returns the abstract's replicas and batches beside ours."""
    usual, *_, most = plan.learners
    of_images = f"{plan.network.title} for images, and " if plan.network else ""
    return [
        Row("Networks", UNREAD, f"{of_images}MLPs with about 3,000 weights"),
        Row("Replicas", "up to 64", f"{usual} to {most}"),
        Row("Batch", "up to 8 to 12 times the usual", f"{usual * ROWS:,} to {most * ROWS:,}"),
        Row("Steps", UNREAD, f"{plan.steps:,}"),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    steps, usual = results["steps"], results["learners"][0]
    dense = {
        x: np.mean(results[x]["1"]["test"]) for x in (f"images, {usual}", "language", "speech")
    }
    return [
        "The first 5% of the steps are uncompressed. Each "
        f"element is sent about {steps // 65} times at a compression ratio of 65, and "
        f"{steps // 400} times at 400. At least one element of every array is sent in each step.",
        "The tasks are to classify images, predict the next character of a text, and classify "
        "speech frames by HMM state. Dense training reaches "
        "{:.1f}, {:.1f} and {:.1f}% accuracy.".format(*dense.values()),
        f"With more than {usual} replicas, the low-pass filter is enabled (`beta` = 0.1).",
        "Shortened dense training has its own schedule, and sends as many elements in total as a "
        "run at a ratio of 65. If it loses no accuracy, the task is too easy to test compression.",
        "The similarity threshold is the mean overlap for independent noise. After convergence, "
        "gradients are mostly noise. Similarity during training is measured in separate runs, "
        "with a constant learning rate and no uncompressed steps.",
        "The overhead has no threshold, since any method is cheap at a large enough batch size.",
    ]


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says how likely the full experiment is to decide the claims on text and on speech."""
    powers = []
    for setting in pilot_results:
        losses = np.array([_losses(pilot_results, setting, rate) for rate in RATES])
        deviation = np.sqrt(losses.var(axis=1, ddof=1).mean())  # pooled, since seeds are few
        for rate, loss in zip(RATES, losses.mean(axis=1), strict=True):
            power = claims.power(BAR - loss, deviation, FULL.other_seeds[setting])
            powers.append(f"{power:.0%} for {setting} at {rate}")
    return [
        f"If the pilot's estimates are true, {FULL.text_seeds} seeds on text and "
        f"{FULL.speech_seeds} on speech decide (f) with a power of {', '.join(powers)}."
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the traffic against the number of learners, the similarity, and each accuracy."""
    titles = "Traffic", "Similarity", "Ratio 65", "Ratio 400"
    figure, (first, second, *others) = figures.row_of_panels(*titles, width_ratios=(2, 3, 4, 4))
    figure.set_figwidth(13)
    numbers = results["learners"]
    for (name, sent), color in zip(results["bytes"].items(), figures.COLORS, strict=False):
        first.semilogy(numbers, np.array(sent) / 1e3, "o-", color=color, label=name)
    first.set(xlabel="replicas", ylabel="kB", xticks=numbers)
    first.legend(frameon=False)
    last = results[f"images, {numbers[0]}"]["65"]["agreement"]
    course = results["course"] | {"last": last}
    figures.plot_estimates(second, {step: 100 * np.array(x) for step, x in course.items()}, "%")
    second.axhline(100 * results["noise"]["chance"], color=figures.INK, linewidth=0.8)
    second.set_xlabel("step")
    labels = {f"images, {n}": f"images\n{n}" for n in numbers}
    labels |= {"language": f"text\n{numbers[0]}", "speech": f"speech\n{numbers[0]}"}
    for panel, rate in zip(others, RATES, strict=True):
        changes = {label: -_losses(results, setting, rate) for setting, label in labels.items()}
        figures.plot_differences(panel, changes, "points")
        panel.set_xlabel("replicas")
    return figure
