"""AD-PSGD learners as threads, and their shared state.

See `runtime`, which starts and watches the threads.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from ..gossip.topology import Topology
from . import exchange
from .event_scan import AsyncState
from .journal import Journal
from .schemes import HALVES, neighbors, neighbors_by_step
from .traces import NOBODY, Read

Learn = Callable[[int], tuple[Any, dict[str, float]]]


class Board:
    """What the threads share; the entries of learner i change under ``locks[i]`` only."""

    def __init__(self, state: AsyncState, topology: Topology, num_updates: int, devices):
        """Splits the stacked `state` into one for each learner, spread over `devices` in turn."""
        n = topology.num_learners
        self.neighbors = neighbors(topology)
        self._neighbors_by_step = neighbors_by_step(topology)
        self.devices = [devices[i % len(devices)] for i in range(n)]
        rows = [
            jax.device_put(
                jax.tree.map(lambda x, i=i: x[i], (state.params, state.opt_state)), device
            )
            for i, device in enumerate(self.devices)
        ]
        self.params = [params for params, _ in rows]
        self.opt_states = [opt_state for _, opt_state in rows]
        self.snapshots = list(self.params)
        self.steps = [int(step) for step in state.steps]
        self.alive = [True] * n
        self.failures: list[list[Exception]] = [[] for _ in range(n)]
        self.locks = [threading.Lock() for _ in range(n)]
        self.journal = Journal(n, num_updates, self.steps)
        self.stopped = False
        self.changed = threading.Condition()  # guards the journal; notified of updates and deaths
        self._start = time.perf_counter()

    @property
    def finished(self) -> bool:
        """Whether the learners must stop."""
        return self.stopped or self.journal.finished

    @contextlib.contextmanager
    def hold(self, *learners: int):
        """Holds the locks of learners, taken in the order of their numbers."""
        with contextlib.ExitStack() as stack:
            for i in sorted({i for i in learners if i != NOBODY}):
                stack.enter_context(self.locks[i])
            yield

    def log(self, learner: int, **event) -> bool:
        """Logs an event while its learners are held; false, without it, when the run is over."""
        with self.changed:
            if self.finished:
                return False
            now = time.perf_counter() - self._start
            self.journal.add(now, learner, reads=Read.AFTER, **event)
            self.changed.notify_all()
            return True

    def choose(self, learner: int, generator: np.random.Generator) -> int:
        """A random living neighbor of this step of the topology, else of any of its steps."""
        step = self.journal.total // len(self.alive)
        current = self._neighbors_by_step[step % len(self._neighbors_by_step)]
        living = [j for j in current[learner] if self.alive[j]]
        living = living or [j for j in self.neighbors[learner] if self.alive[j]]
        return living[generator.integers(len(living))] if living else NOBODY

    def record_failure(self, learner: int, failure: Exception) -> int:
        """Marks a learner as failed; returns how often it has failed."""
        with self.changed:
            self.failures[learner].append(failure)
            self.alive[learner] = False
            self.changed.notify_all()
        return len(self.failures[learner])


def live(board: Board, i: int, learn: Learn, update, max_restarts: int, generator) -> None:
    """Runs a learner until the run is over, with restarts after failures.

    Args:
        board: what the learners share.
        i: the number of the learner.
        learn: ``learn(i) -> (gradients, metrics)`` at the learner's snapshot.
        update: ``update(gradients, opt_state, params, progress) -> (params, opt_state)``.
        max_restarts: how often it may restart.
        generator: of the choice of neighbors.
    """
    while not board.finished:
        try:
            _step(board, i, *learn(i), update, generator)
        except Exception as failure:  # Whatever it is, the others must go on.
            if board.record_failure(i, failure) > max_restarts:
                return
            _rejoin(board, i, generator)


def _step(board: Board, i: int, gradients: Any, metrics: Any, update, generator) -> None:
    """Averages replica `i`'s weights with a random neighbor's, and then applies its gradients.

    Both changes form one event in the run's log, and happen under the locks of both replicas.
    Without a living neighbor (`NOBODY`), only the gradients are applied. `update` is the optimizer
    step; see `live`. A snapshot holds the weights at which a replica computes its next gradients.
    """
    j = board.choose(i, generator)
    with board.hold(i, j):
        mine, theirs, event = board.params[i], None, {}
        if j != NOBODY:
            theirs = jax.device_put(board.params[j], board.devices[i])
            mine, theirs = average(mine, theirs)
            theirs = jax.device_put(theirs, board.devices[j])
            # For the log: `HALVES` is the pair's 2 x 2 mixing matrix, whose entries are all 1/2.
            event = {"members": (i, j), "matrix": HALVES}
        # The number of updates by all replicas when this one took its snapshot.
        progress = np.int32(board.journal.progress(i))
        mine, opt_state = update(gradients, board.opt_states[i], mine, progress)
        exchange.check_finite(mine)
        # Nothing fails from here on: an event is in the log and in the weights, or in neither.
        if not board.log(i, applies=True, metrics=metrics, **event):
            return  # The run has ended meanwhile, so the event is discarded.
        board.params[i] = board.snapshots[i] = mine
        board.opt_states[i] = opt_state
        board.steps[i] += 1
        if j != NOBODY:
            board.params[j] = theirs


def _rejoin(board: Board, i: int, generator) -> None:
    """Starts again from the weights and the optimizer state of a living neighbor."""
    j = board.choose(i, generator)
    with board.hold(i, j):
        if board.log(i, pulls=j) and j != NOBODY:
            board.params[i] = jax.device_put(board.params[j], board.devices[i])
            board.opt_states[i] = jax.device_put(board.opt_states[j], board.devices[i])
        board.snapshots[i] = board.params[i]
        board.alive[i] = True


@jax.jit
def average(mine: Any, other: Any) -> tuple[Any, Any]:
    """Replaces two learners' weights by their mean, with the arithmetic of `replay`."""
    other, halves = exchange.answer(other, mine)
    return exchange.settle(mine, halves), other


def apply(
    optimizer: optax.GradientTransformation,
    gradients: Any,
    opt_state: Any,
    params: Any,
    progress: Any = 0,
) -> tuple[Any, Any]:
    """One learner's update: its new parameters and optimizer state."""
    update = optax.with_extra_args_support(optimizer).update
    updates, opt_state = update(gradients, opt_state, params, progress=progress)
    return optax.apply_updates(params, updates), opt_state
