"""A DBLSTM that many workers train by plain SGD, as in arXiv:2110.11199 and arXiv:2112.01433.

With a mixing matrix T of each scheme, both papers update the workers' weights W by

    W <- W T - a g(W)

Equally fast workers take that step in lockstep, as an optax transform. For workers of unequal speed
`asynchrony.simulate` orders the events, and `asynchrony.replay` trains in that order.
"""

import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import average, delay_by_one, dpsgd, parallelize, replicate, speech, topology
from ...core import asynchrony, gossip
from ...core.asynchrony import schemes, stragglers
from ...core.jax_tools.accelerators import find_platform
from ...core.training.step import gradient_in_parts
from ..mapped_runs import map_runs
from ..recognizers import dblstm
from ..recognizers.dblstm import NO_TARGET, SEGMENT, AlignedSpeech
from ..timing import time_step

EPOCHS, WARMUP_EPOCHS = 16, 10  # section IV-C of arXiv:2110.11199
ATC = ", ATC"  # ends the name of a scheme that averages after the update; the papers average before
VARIATION = 0.1  # of the simulated time of a gradient

_LINK = stragglers.Link(bandwidth=2.0)  # sending the weights twice takes as long as a gradient
_TOPOLOGIES = {
    "fixed ring": topology.ring,
    "random ring": functools.partial(topology.random_ring, seed=0),
    "random pairs": functools.partial(topology.random_matching, seed=0),
    "complete": topology.complete,
}
_SCORED_AT_ONCE = 256  # segments; the loss after each epoch is that of one such sample
# Segments of all workers. With 8,192 at once, 64 workers of the papers' size need 69 GB, more than
# JAX allocates of an H100.
_MICROBATCH = 2048
# Segments of one worker, whose activations stay in a CPU's cache. At 16 x 512, taking the workers
# in turn, in such parts, halves the sweep's time on a Xeon, and saves a tenth on a Zen 1.
_CPU_MICROBATCH = 32
_TIMED_ON_A_CPU = 64  # segments
_HOPELESS = 100.0  # nats; a run with a higher held-out loss is stopped


@dataclasses.dataclass(frozen=True)
class Recipe:
    """The size of the network and of its training."""

    layers: int
    cells: int  # of each direction
    epoch: int  # segments
    bottleneck: int | None = None  # of the layer before the output; by default as many as `cells`
    features: int = 40  # the log-mel energies; their deltas would double a small network's cost
    most_pdfs: int = dblstm.NUM_PDFS


# The recipe and the large batch of each `--scale`. "paper" has the network and the batch of both
# papers, but a hundredth of the steps of arXiv:2110.11199.
SIZES = {
    "medium": (Recipe(3, 128, 64 * 2048, features=dblstm.FEATURES, most_pdfs=1000), 2048),
    "paper": (Recipe(6, 512, 40 * 8192, 256, dblstm.FEATURES, dblstm.PAPERS_PDFS), 8192),
}


class Arm(NamedTuple):
    """A way to train."""

    scheme: str  # "synchronous", "delay-by-one", or the name of a topology
    workers: int
    batch: int  # segments of all workers together


class Run(NamedTuple):
    """What may differ between the runs of an arm that are mapped together."""

    split: int  # of the speakers; also the seed
    rate: float  # the peak learning rate
    shuffle: int = 0  # in lockstep, arms of one batch size get the same batches unless it differs


class Clocks(NamedTuple):
    """Sixteen workers in simulated time."""

    scheme: str  # "fixed ring", "random ring" or "delay-by-one"
    slower: int  # factor by which one worker is slower than the others
    horizon: int  # the duration, in gradients of a normal worker

    def simulate(self) -> asynchrony.traces.Trace:
        """Returns the events, which are the same for all splits."""
        return _simulate(*self)


@functools.cache
def _simulate(name: str, slower: int, horizon: int) -> asynchrony.traces.Trace:
    scheme = {
        "fixed ring": schemes.Ring(),
        "random ring": schemes.Ring(randomized=True),
        "delay-by-one": schemes.Synchronous(topology.complete(16), order="awc"),
    }[name]
    paces = stragglers.straggler(16, slower, variation=VARIATION)
    return asynchrony.simulate(scheme, paces, horizon=horizon, link=_LINK, num_bytes=1.0)


def schedule(epoch: Any) -> jax.Array:
    """Returns the share of the peak rate after a fractional number of epochs (section IV-B)."""
    rising = 0.1 + 0.9 * epoch / WARMUP_EPOCHS  # the paper's goes from 0.32 to 3.2
    annealings = jnp.floor(epoch - WARMUP_EPOCHS) + 1
    return jnp.where(epoch < WARMUP_EPOCHS, rising, 2 ** (-annealings / 2))


def make_optimizer(
    scheme: str, sgd: optax.GradientTransformation, num_workers: int
) -> optax.GradientTransformation:
    """Adds a scheme's averaging to each worker's optimizer; the schemes differ in nothing else."""
    if scheme == "synchronous":
        return optax.chain(gossip.all_reduce(), sgd)
    if scheme == "delay-by-one":
        return delay_by_one(sgd, num_workers)
    graph = _TOPOLOGIES[scheme.removesuffix(ATC)](num_workers)
    return dpsgd(sgd, graph, order="atc" if scheme.endswith(ATC) else "awc")


def has_converged(loss: float, num_classes: int) -> bool:
    """Tells whether a final training loss is below 2/3 of a uniform guess's loss; NaN is not."""
    return bool(loss < 2 / 3 * np.log(num_classes))


def make_model(recipe: Recipe, num_pdfs: int) -> Any:
    """Returns the DBLSTM of a recipe."""
    bottleneck = recipe.bottleneck or recipe.cells
    config = speech.AcousticModelConfig(recipe.layers, recipe.cells, bottleneck, dropout=0.0)
    return speech.AcousticModel(config, num_pdfs)


def estimate_seconds(recipe: Recipe, batch: int) -> float:
    """Estimates the duration of one run on one device, by timing a gradient."""
    model = make_model(recipe, recipe.most_pdfs)
    frames = jnp.ones((SEGMENT, recipe.features)), jnp.zeros(SEGMENT, int)
    arguments = frames, jnp.arange(SEGMENT), _init(model, recipe.features, jax.random.key(0))
    gradient = jax.jit(functools.partial(_gradient, model))

    def prepare(segments: int) -> Any:
        return functools.partial(gradient, *arguments, jnp.zeros(segments, int))

    return EPOCHS * (recipe.epoch // batch) * time_step(prepare, batch, _TIMED_ON_A_CPU)


class Training:
    """Runs on splits of the speakers. All runs of a split start from the same weights."""

    def __init__(self, recipe: Recipe, data: AlignedSpeech, *, is_pilot: bool):
        self.recipe, self._data = recipe, data
        self.split = functools.cache(functools.partial(data.speakers.split, is_pilot=is_pilot))

    @functools.cached_property  # The alignment is made only if a trial is missing.
    def model(self) -> Any:
        """The network."""
        return make_model(self.recipe, self._data.alignment.num_pdfs)

    @functools.cached_property
    def _frames(self) -> tuple[jax.Array, jax.Array]:
        return self._data.on_device(self.recipe.features)

    def in_lockstep(self, arm: Arm, runs: Sequence[Run]) -> Iterator[dict[str, Any]]:
        """Yields each run's `score`, its "rate", and a sample's loss by epoch as the "curve".

        A run trains only when its result is asked for, or that of a run that is mapped with it.
        """
        steps = self.recipe.epoch // arm.batch
        shares = np.asarray(schedule(np.arange(EPOCHS * steps) / steps), np.float32)
        shape = EPOCHS, steps, arm.workers, arm.batch // arm.workers

        def prepare(run: Run) -> Any:
            split = self.split(run.split)
            generator = np.random.default_rng([run.split, run.shuffle])
            draws = self._data.draw(split.train_indices, generator, *shape)
            rates = np.float32(run.rate * shares).reshape(EPOCHS, steps)
            return self._start(run.split), draws, rates, self._sample(split.test_indices)

        options = {"model": self.model, "scheme": arm.scheme}
        trained = map_runs(train_in_lockstep, map(prepare, runs), self._frames, **options)
        for run, (weights, curve) in zip(runs, trained, strict=True):
            course = {"curve": np.float64(curve).round(3), "rate": round(run.rate, 2)}
            yield self.score(weights, run.split) | course

    def by_clocks(
        self, clocks: Clocks, batch: int, runs: Sequence[Run], steps: int
    ) -> list[dict[str, Any]]:
        """Trains in the order of a trace, with a schedule that spans `steps` of all workers."""
        trace = clocks.simulate()
        # Every worker gets as many batches as the fastest one needs.
        updates = asynchrony.traces.summarize(trace).updates.max()
        shape = trace.num_learners, max(updates, 1), batch // trace.num_learners

        def prepare(run: Run) -> Any:
            indices, generator = (
                self.split(run.split).train_indices,
                np.random.default_rng(run.split),
            )
            return self._start(run.split), self._data.draw(indices, generator, *shape), run.rate

        options = {"model": self.model, "clocks": clocks, "steps": steps}
        trained = map_runs(_train_by_clocks, map(prepare, runs), self._frames, **options)
        return [self.score(weights, run.split) for run, weights in zip(runs, trained, strict=True)]

    def score(self, weights: Any, number: int) -> dict[str, Any]:
        """Returns the summed "loss" of each held-out speaker of a split.

        "mean" is the loss of a frame. As in the papers, it is at most that of a uniform guess.
        Whether the run has "converged" is decided on training data.
        """
        split = self.split(number)
        frames = self._data.frames_of(split.test_indices)
        missing = -len(frames.targets) % (_SCORED_AT_ONCE * SEGMENT)
        features = np.pad(frames.features[:, : self.recipe.features], ((0, missing), (0, 0)))
        targets = np.pad(frames.targets, (0, missing), constant_values=NO_TARGET)
        targets = targets.reshape(-1, _SCORED_AT_ONCE, SEGMENT)
        batches = zip(features.reshape(*targets.shape, -1), targets, strict=True)
        losses = np.ravel([_losses(self.model, weights, *batch) for batch in batches])
        losses = losses[: len(frames.targets)]
        uniform = np.log(self.model.num_pdfs) * (frames.targets != NO_TARGET)
        if not losses.sum() < uniform.sum():  # NaN too
            losses = uniform
        by_speaker = split.sum_by_speaker(np.bincount(frames.recordings, losses))
        training_loss = _losses(self.model, weights, *self._sample(split.train_indices)).mean()
        return {
            "loss": by_speaker.round(1),
            "mean": round(float(losses.sum() / np.count_nonzero(uniform)), 4),
            "converged": has_converged(float(training_loss), self.model.num_pdfs),
        }

    def _start(self, number: int) -> Any:
        return _init(self.model, self.recipe.features, jax.random.key(number))

    def _sample(self, indices: np.ndarray) -> tuple[Any, Any]:
        draws = self._data.draw(indices, np.random.default_rng(0), _SCORED_AT_ONCE)
        return jax.jit(dblstm.take_segments)(self._frames, *draws)


def train_in_lockstep(run: Any, frames: Any, *, model: Any, scheme: str) -> tuple[Any, jax.Array]:
    """Returns the workers' mean weights, and a held-out sample's loss after each epoch.

    Args:
        run: the initial weights, `Draws` whose starts are ``[epochs, steps, workers, segments]``,
            the learning rates ``[epochs, steps]``, and the sample's features and targets.
        frames: of all recordings.
        model: the network.
        scheme: as in `Arm`.
    """
    start, (positions, starts), rates, sample = run
    num_epochs, _, num_workers, _ = starts.shape

    def step(carry: Any, inputs: Any) -> tuple[Any, None]:
        starts, rate = inputs
        optimizer = make_optimizer(scheme, optax.sgd(rate), num_workers)

        def of_worker(weights: Any, state: Any, gradients: Any) -> Any:
            updates, state = optimizer.update(gradients, state, weights)
            return optax.apply_updates(weights, updates), state

        gradients = _gradients_of_all(model, frames, positions, carry[0], starts)
        return parallelize(of_worker, num_workers)(*carry, gradients), None

    def train_epoch(loop: Any) -> Any:
        epoch, carry, curve, _ = loop
        carry, _ = jax.lax.scan(step, carry, (starts[epoch], rates[epoch]))
        loss = _losses(model, average(carry[0]), *sample).mean()
        return epoch + 1, carry, curve.at[epoch].set(jnp.fmin(loss, _HOPELESS)), loss

    def goes_on(loop: Any) -> jax.Array:
        epoch, *_, loss = loop
        return (epoch < num_epochs) & (loss < _HOPELESS)  # false for NaN too

    state = make_optimizer(scheme, optax.sgd(0.0), num_workers).init(start)
    loop = 0, replicate((start, state), num_workers), jnp.full(num_epochs, _HOPELESS), 0.0
    _, (weights, _), curve, _ = jax.lax.while_loop(goes_on, train_epoch, loop)
    return average(weights), curve


def _train_by_clocks(run: Any, frames: Any, *, model: Any, clocks: Clocks, steps: int) -> Any:
    """Returns the workers' mean weights; the run's starts are ``[workers, batches, segments]``."""
    start, (positions, starts), rate = run
    trace = clocks.simulate()
    sgd = optax.sgd(lambda step: rate * schedule(EPOCHS * step / steps))
    weights = replicate(start, trace.num_learners)

    def gradient(weights: Any, starts: jax.Array, _: jax.Array) -> Any:
        return _gradient(model, frames, positions, weights, starts, trace.num_learners)

    state, _ = asynchrony.replay(trace, gradient, sgd, weights, jax.random.key(0), batches=starts)
    return average(state.params)


@jax.jit(static_argnums=(0, 1))
def _init(model: Any, num_features: int, key: jax.Array) -> Any:
    return model.init(key, jnp.zeros((1, SEGMENT, num_features)), jnp.zeros((1, SEGMENT)))


def _gradients_of_all(model: Any, frames: Any, positions: Any, weights: Any, starts: Any) -> Any:
    """Returns each worker's gradient, for its weights and its starts ``[workers, segments]``."""
    num_workers, num_segments = starts.shape
    gradient = functools.partial(_gradient, model, frames, positions)
    if find_platform() == "cpu" and num_segments > _CPU_MICROBATCH:
        return jax.lax.map(lambda x: gradient(*x, microbatch=_CPU_MICROBATCH), (weights, starts))
    of_worker = functools.partial(gradient, num_workers=num_workers)
    return parallelize(of_worker, num_workers)(weights, starts)


def _gradient(
    model: Any,
    frames: Any,
    positions: Any,
    weights: Any,
    starts: Any,
    num_workers: int = 1,
    microbatch: int = _MICROBATCH,
) -> Any:
    """Returns a worker's gradient, in microbatches if all workers have many segments."""

    def loss(weights: Any, starts: jax.Array, key: jax.Array) -> tuple[jax.Array, Any]:
        segments = dblstm.take_segments(frames, positions, starts)
        return dblstm.training_loss(model, weights, segments, key), {}

    num_parts = math.gcd(len(starts), math.ceil(num_workers * len(starts) / microbatch))
    unused_key = jax.random.key(0)  # there is no dropout
    return gradient_in_parts(loss, num_parts)(weights, starts, unused_key)[1]


@jax.jit(static_argnums=0)
def _losses(model: Any, weights: Any, features: Any, targets: Any) -> jax.Array:
    """Returns the loss of each frame."""
    return dblstm.cross_entropy(model.apply(weights, features, jnp.zeros(targets.shape)), targets)
