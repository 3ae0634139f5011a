"""Asynchronous training as steps of the common training loop.

A step of `training.fit` is n updates by any of the n learners: `Steps` waits until a runtime of
`asynchrony` has made that many. A fast learner makes several updates in a step, a slow one none.

Learning rates follow global progress: with u updates of all learners before a gradient's weights
were read, `scale_by_progress` evaluates the schedule at u / n. By its own count, a learner ten
times slower would still be warming up when the others are done, and pull them with its high rate.
Data follow a learner's own count, so its k-th batch is the same in any order of events.

A learner whose loss or gradient is not finite skips that update (`guard`), but still averages.

Statistics of batch normalization are averaged with the weights: in the runtime the two are a pair,
see `asynchrony.with_statistics`, and in checkpoints they stand apart, see `StateWithStatistics`.

A resumed run restores weights, optimizer states and counts of all learners. Gradients and messages
in flight are recomputed in another order of events, so resuming is not bit-exact.
"""

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ..asynchrony import traces
from ..asynchrony.event_scan import AsyncState
from ..asynchrony.journal import Update
from ..asynchrony.runtime import Runtime
from ..gossip import gossip
from ..guards.texts import show
from ..jax_tools import trees
from .step import Loss, gradient_in_parts

_NEVER = np.iinfo(np.int32).max


class StateWithStatistics(NamedTuple):
    """An `AsyncState` between steps, of a network with statistics; leaves [num_learners, ...]."""

    params: Any
    opt_state: Any
    steps: jax.Array
    statistics: Any


State = AsyncState | StateWithStatistics


def scale_by_progress(
    schedule: optax.Schedule, num_learners: int
) -> optax.GradientTransformationExtraArgs:
    """Scales updates by schedule(progress / n), a learning rate that all n learners share.

    Returns:
        The last transform of a chain whose own rate is 1. A runtime or a replay passes it
        `progress`, see `traces.progress`.

    Example:
        >>> from gossamer.core.training.asynchronous import scale_by_progress
        >>> schedule = optax.cosine_decay_schedule(1e-3, 1000)
        >>> optimizer = optax.chain(optax.adam(1.0), scale_by_progress(schedule, 8))
    """

    def update(updates, state, params=None, **extra):
        del params
        rate = schedule(extra["progress"] // num_learners)
        return jax.tree.map(lambda x: jnp.asarray(rate, x.dtype) * x, updates), state

    return optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update)


def guard(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer to skip, and count, updates with non-finite gradients."""
    guarded = optax.apply_if_finite(optimizer, max_consecutive_errors=_NEVER)
    return optax.with_extra_args_support(guarded)


def gradient_of(
    loss: Loss, *, num_parts: int = 1, has_statistics: bool = False
) -> Callable[..., tuple[Any, dict[str, jax.Array]]]:
    """The gradient of one learner's loss, see `training.train_step`, with its report.

    Returns:
        ``gradient(params, batch, key) -> (gradients, metrics)``.  Metrics are those of the loss and
        "loss", "grad_norm" and "finite" (1, or 0 where gradients are NaN, for `guard`). With
        `has_statistics`, `params` and `gradients` are the pairs of `asynchrony.with_statistics`.
    """
    value_and_gradient = gradient_in_parts(loss, num_parts)

    def gradient(params, batch, key):
        weights = params[0] if has_statistics else params
        (value, details), gradients = value_and_gradient(weights, batch, key)
        grad_norm = optax.tree.norm(trees.widen(gradients))
        finite = jnp.isfinite(value) & jnp.isfinite(grad_norm)
        if has_statistics:
            details, statistics = details
            gradients = gradients, statistics
        gradients = jax.tree.map(lambda x: jnp.where(finite, x, jnp.nan), gradients)
        return gradients, details | {"loss": value, "grad_norm": grad_norm, "finite": finite}

    return gradient


class Steps:
    """Adapts an asynchronous runtime to the step function of `training.fit`.

    Give `fit` the object itself as the step, ``itertools.count(1)`` as the batches (the learners
    have their own; the loop's are the numbers of the steps), and `read` and `totals`.

    Args:
        runtime: not started yet, its context entered.
        num_learners: number of learners n.
        folder: where traces go, as ``<step>.npz`` from the step at which each start of the run
            began.  Where the run later continued from an earlier checkpoint, the next file begins
            before this one ends.
    """

    def __init__(self, runtime: Runtime, num_learners: int, folder: str | Path):
        self._runtime, self._num_learners = runtime, num_learners
        self._folder = Path(folder)
        self._first: int | None = None  # the number of the first step
        self._queue: list[Update] = []
        self._steps = np.zeros(num_learners, np.int64)  # updates of each learner
        self._mark = (0, 0.0)  # updates and seconds at the last log line
        self._time = 0.0  # of the last update
        self._snapshot: State | None = None  # the snapshot of this step
        self._distance: float | None = None  # consensus distance of a snapshot, not logged yet
        self._num_failures: dict[int, int] = {}

    def __call__(self, state: State, number: int) -> tuple[State, dict[str, float]]:
        """Waits for the updates of a step; returns `state` unchanged, see `read`."""
        if self._first is None:
            self._first = number
            self._steps += np.asarray(state.steps)
            self._mark = (int(self._steps.sum()), 0.0)
            self._runtime.start(_for_runtime(state))
        self._snapshot = None
        self._queue += self._runtime.advance(number * self._num_learners)
        self._report_failures(self._runtime.failures())
        wanted = max(number * self._num_learners - int(self._steps.sum()), 0)
        updates, self._queue = self._queue[:wanted], self._queue[wanted:]
        for update in updates:
            self._steps[update.learner] += 1
            self._time = update.time
        return state, _means(updates)

    def read(self, state: State) -> State:
        """The state of all learners in this step, without the gradients in flight.

        It may be some updates ahead of the step, by those made since.  The trace is written, too.
        """
        if self._first is None:
            return state
        if self._snapshot is None:
            run = self._runtime.snapshot()
            self._snapshot = _from_runtime(run.state, like=state)
            self._distance = float(_consensus_distance(self._snapshot.params))
            _store(self._folder / f"{self._first - 1:06d}.npz", run.trace)
        return self._snapshot

    def totals(self) -> Mapping[str, float]:
        """Updates, their speed since the last call, and the consensus distance of a snapshot."""
        total = int(self._steps.sum())
        marked_total, marked_time = self._mark
        metrics = {f"updates/{i}": float(step) for i, step in enumerate(self._steps)}
        metrics["updates"] = float(total)
        if self._time > marked_time:
            metrics["updates_per_second"] = (total - marked_total) / (self._time - marked_time)
        self._mark = (total, self._time)
        if self._distance is not None:
            metrics["consensus_distance"], self._distance = self._distance, None
        return metrics

    def _report_failures(self, failures: Mapping[int, list[Exception]]) -> None:
        for i, errors in failures.items():
            for failure in errors[self._num_failures.get(i, 0) :]:
                cause = getattr(failure, "cause", None) or failure  # what Ray wraps
                reason = str(cause).strip().splitlines() or [type(cause).__name__]
                line = f"learner {i} died ({reason[0]:.200}); the others go on."
                show(line, file=sys.stderr)
            self._num_failures[i] = len(errors)


def _for_runtime(state: State) -> AsyncState:
    if isinstance(state, AsyncState):
        return state
    return AsyncState((state.params, state.statistics), None, state.opt_state, state.steps)


def _from_runtime(state: AsyncState, like: State) -> State:
    if isinstance(like, AsyncState):
        return state._replace(snapshots=None)
    params, statistics = state.params
    return StateWithStatistics(params, state.opt_state, state.steps, statistics)


def _means(updates: list[Update]) -> dict[str, float]:
    """The mean metrics of the updates of a step."""
    rows = [{"staleness": float(update.staleness), **update.metrics} for update in updates]
    return {name: float(np.mean([row[name] for row in rows])) for name in rows[0]} if rows else {}


@jax.jit
def _consensus_distance(params: Any) -> jax.Array:
    return jax.vmap(gossip.consensus_distance, axis_name="learner")(params)[0]


def _store(path: Path, trace: traces.Trace) -> None:
    """Writes a trace atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    traces.save(path, trace)
