"""A DBLSTM that many workers train by plain SGD, as in arXiv:2110.11199 and arXiv:2112.01433.

With a mixing matrix T of each scheme, both papers update the workers' weights W by

    W <- W T - a g(W)

Equally fast workers take that step in lockstep, as an optax transform. For workers of unequal speed
`asynchrony.simulate` orders the events, and `asynchrony.replay` trains in that order.
"""

import dataclasses
import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import average, delay_by_one, dpsgd, replicate, speech, topology
from ...core import asynchrony, gossip
from ..recognizers import dblstm
from ..recognizers.dblstm import NO_TARGET, SEGMENT, AlignedSpeech, Frames

EPOCHS, WARMUP_EPOCHS = 16, 10  # section IV-C of arXiv:2110.11199
ATC = ", ATC"  # ends the name of a scheme that averages after the update; the papers average before

_TOPOLOGIES = {
    "fixed ring": topology.ring,
    "random ring": functools.partial(topology.random_ring, seed=0),
    "random pairs": functools.partial(topology.random_matching, seed=0),
    "complete": topology.complete,
}
_FEATURES = 40  # the log-mel energies; their deltas would double the cost of a step
_SCORED_AT_ONCE = 256  # segments; the loss after each epoch is that of one such sample
_HOPELESS = 100.0  # nats; a run with a higher held-out loss is stopped


@dataclasses.dataclass(frozen=True)
class Recipe:
    """The size of the network and of its training."""

    layers: int
    cells: int  # of each direction
    epoch: int  # segments


class Arm(NamedTuple):
    """A way to train."""

    scheme: str  # "synchronous", "delay-by-one", or the name of a topology
    workers: int
    batch: int  # segments of all workers together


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


class Training:
    """Runs on one split of the speakers, which all start from the same weights."""

    def __init__(self, recipe: Recipe, data: AlignedSpeech, number: int, *, is_pilot: bool):
        self.recipe, self.seed = recipe, number
        self.split = data.speakers.split(number, is_pilot=is_pilot)
        self.frames = _without_deltas(data.frames_of(self.split.train_indices))
        self.held_out = _without_deltas(data.frames_of(self.split.test_indices))
        config = speech.AcousticModelConfig(recipe.layers, recipe.cells, recipe.cells, dropout=0.0)
        self.model: Any = speech.AcousticModel(config, data.alignment.num_pdfs)
        self.start = _init(self.model, jax.random.key(number))

    def in_lockstep(self, arm: Arm, rate: float, *, shuffle: int = 0) -> dict[str, Any]:
        """Returns the result of `score`, the "rate", and a sample's loss by epoch as the "curve".

        Arms of one batch size get the same batches, unless `shuffle` differs.
        """
        generator = np.random.default_rng([self.seed, shuffle])
        sample = self.held_out.draw_segments(np.random.default_rng(0), _SCORED_AT_ONCE)
        steps = self.recipe.epoch // arm.batch
        rates = rate * np.asarray(schedule(np.arange(EPOCHS * steps) / steps), np.float32)
        state = make_optimizer(arm.scheme, optax.sgd(rate), arm.workers).init(self.start)
        weights, state = replicate((self.start, state), arm.workers)
        curve = []
        for rates_of_epoch in rates.reshape(EPOCHS, steps):
            for step_rate in rates_of_epoch:
                batch = self.frames.draw_segments(generator, arm.workers, arm.batch // arm.workers)
                gradients = jax.block_until_ready(_gradients(self.model, weights, batch))
                weights, state = _update(arm.scheme, weights, state, gradients, step_rate)
            curve.append(round(float(_losses(self.model, weights, *sample).mean()), 3))
            if not curve[-1] < _HOPELESS:  # NaN too
                break
        curve = np.pad(np.fmin(curve, _HOPELESS), (0, EPOCHS - len(curve)), "edge")
        return self.score(weights) | {"curve": curve, "rate": round(rate, 2)}

    def by_clocks(self, trace: Any, batch: int, rate: float, steps: int) -> dict[str, Any]:
        """Trains in the order of a trace, with a schedule that spans `steps` of all workers."""
        # Every worker gets as many batches as the fastest one needs.
        updates = asynchrony.traces.summarize(trace).updates.max()
        shape = trace.num_learners, max(updates, 1), batch // trace.num_learners
        batches = self.frames.draw_segments(np.random.default_rng(self.seed), *shape)
        weights, key = replicate(self.start, trace.num_learners), jax.random.key(self.seed)
        gradient, sgd = _make_worker(self.model, rate, steps)
        state, _ = asynchrony.replay(trace, gradient, sgd, weights, key, batches=batches)
        return self.score(state.params)

    def score(self, weights: Any) -> dict[str, Any]:
        """Returns each held-out speaker's summed "loss" under the workers' mean weights.

        "mean" is the loss of a frame. As in the papers, it is at most that of a uniform guess.
        Whether the run has "converged" is decided on training data.
        """
        frames = self.held_out
        missing = -len(frames.targets) % (_SCORED_AT_ONCE * SEGMENT)
        features = np.pad(frames.features, ((0, missing), (0, 0)))
        targets = np.pad(frames.targets, (0, missing), constant_values=NO_TARGET)
        shape = -1, _SCORED_AT_ONCE, SEGMENT
        batches = zip(features.reshape(*shape, _FEATURES), targets.reshape(shape), strict=True)
        losses = np.ravel([_losses(self.model, weights, *batch) for batch in batches])
        losses = losses[: len(frames.targets)]
        uniform = np.log(self.model.num_pdfs) * (frames.targets != NO_TARGET)
        if not losses.sum() < uniform.sum():  # NaN too
            losses = uniform
        by_speaker = self.split.sum_by_speaker(np.bincount(frames.recordings, losses))
        sample = self.frames.draw_segments(np.random.default_rng(0), _SCORED_AT_ONCE)
        training_loss = float(_losses(self.model, weights, *sample).mean())
        return {
            "loss": by_speaker.round(1),
            "mean": round(float(losses.sum() / np.count_nonzero(uniform)), 4),
            "converged": has_converged(training_loss, self.model.num_pdfs),
        }


def _without_deltas(frames: Frames) -> Frames:
    return dataclasses.replace(frames, features=frames.features[:, :_FEATURES].copy())


@jax.jit(static_argnums=0)
def _init(model: Any, key: jax.Array) -> Any:
    return model.init(key, jnp.zeros((1, SEGMENT, _FEATURES)), jnp.zeros((1, SEGMENT)))


def _gradient(model: Any, weights: Any, segments: Any, key: jax.Array) -> Any:
    return jax.grad(dblstm.training_loss, argnums=1)(model, weights, segments, key)


# The gradients are compiled apart from the update, so that all schemes share their compilation.
@jax.jit(static_argnums=0)
def _gradients(model: Any, weights: Any, batch: Any) -> Any:
    """Returns each worker's gradient at its own weights; all arrays are ``[workers, ...]``."""
    unused_key = jax.random.key(0)  # there is no dropout
    return jax.lax.map(lambda x: _gradient(model, x[0], x[1], unused_key), (weights, batch))


@jax.jit(static_argnums=0)
def _update(scheme: str, weights: Any, state: Any, gradients: Any, rate: Any) -> Any:
    optimizer = make_optimizer(scheme, optax.sgd(rate), len(jax.tree.leaves(weights)[0]))
    updates, state = jax.vmap(optimizer.update, axis_name="learner")(gradients, state, weights)
    return optax.apply_updates(weights, updates), state


def _losses(model: Any, weights: Any, features: Any, targets: Any) -> jax.Array:
    """Returns the loss of each frame under the mean of the workers' weights."""
    return _losses_of_one(model, jax.jit(average)(weights), features, targets)


@jax.jit(static_argnums=0)
def _losses_of_one(model: Any, weights: Any, features: Any, targets: Any) -> jax.Array:
    return dblstm.cross_entropy(model.apply(weights, features, jnp.zeros(targets.shape)), targets)


@functools.cache  # `replay` compiles anew for new functions
def _make_worker(model: Any, rate: float, steps: int) -> tuple[Any, optax.GradientTransformation]:
    """Returns a worker's function of gradients, and its optimizer."""
    sgd = optax.sgd(lambda step: rate * schedule(EPOCHS * step / steps))
    return functools.partial(_gradient, model), sgd
