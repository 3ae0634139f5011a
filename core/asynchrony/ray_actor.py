"""An AD-PSGD learner as a Ray actor: one thread computes, one offers, and one answers.

While the actor computes gradients, its offer travels to a random neighbor, see `exchange`; the half
is settled with the first update after it has come. The log's receipt for an update also travels
beside the next gradient. `ray_runtime` starts and watches the actors.
"""

import concurrent.futures
import contextlib
import functools
import os
import pathlib
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import filelock
import jax
import jax.numpy as jnp
import numpy as np
import optax

from . import event_scan, runtime, threads
from ._ray_cluster import import_ray as import_ray
from .exchange import Member, Offer, check_finite

_RETRY_SECONDS = 0.5


class Task(NamedTuple):
    """The work that all learners share."""

    gradient: Callable[..., tuple[Any, dict[str, Any]]]
    optimizer: optax.GradientTransformation
    key_data: np.ndarray
    key_impl: str
    batches: Callable[[int, int], Any] | None  # None for those that each learner is given
    before_gradient: Callable[[int, int], None] | None
    deadline: tuple[float, float]  # not used: no learner waits for an answer
    seed: int


class Life(NamedTuple):
    """A learner's initial state, at the start or after a failure."""

    number: int  # number of restarts
    params: Any
    opt_state: Any
    steps: int  # updates made before
    progress: int  # see `exchange.Receipt`


class Learner:
    """The actor: `live` runs in one thread, everything else is served by another."""

    def __init__(
        self,
        task: Task,
        i: int,
        life: Life,
        batches: Any,
        log: Any,
        neighbors_by_step: Sequence[Sequence[Sequence[int]]] = (),
    ):
        """Sets up learner `i` from the state in `life`; `log` is the actor that orders events.

        `neighbors_by_step` are those of a topology that changes, see `schemes.neighbors_by_step`.
        """
        self._neighbors_by_step = neighbors_by_step
        self._task, self._i, self._batches, self._log = task, i, batches, log
        self._apply = jax.jit(functools.partial(threads.apply, task.optimizer))
        self._peers: dict[int, Any] = {}
        self._offering = concurrent.futures.ThreadPoolExecutor(1)
        self._key = jax.random.wrap_key_data(jnp.asarray(task.key_data), impl=task.key_impl)
        self._ray = import_ray()
        self._gradient = jax.jit(task.gradient)
        self._shapes: set[Any] = set()
        self._is_stopped = False
        self.reset(life)
        self._evaluate(self._sample())  # Compiled before anybody waits for the learner.

    def reset(self, life: Life) -> None:
        """Takes another state to begin with, before `meet` and `live`."""
        self._step, self._progress = life.steps, life.progress
        params, opt_state = jax.device_put((life.params, life.opt_state))
        write = self._log.add.remote
        self._member = Member(
            self._i, life.number, params, opt_state, self._update, write, life.steps
        )
        # Each learner has its own random stream, and a new one after each restart.
        self._generator = np.random.default_rng([self._task.seed, self._i, life.number])

    def meet(self, peer: int, life: int, handle: Any) -> None:
        """Registers a neighbor's actor and restart count; a None handle marks it as dead."""
        self._confirmed(self._member.retire(peer, life))
        self._peers = {j: other for j, other in self._peers.items() if j != peer}
        if handle is not None:
            self._peers = self._peers | {peer: handle}

    def answer(self, offer: Offer) -> Any:
        """The half for a neighbor's offer, see `Member.answer`."""
        half, receipt = self._member.answer(offer)
        return self._confirmed(receipt, half)

    def give(self, learner: int, life: int) -> Any:
        """Weights, optimizer state and progress for a new life, see `Member.give`."""
        params, opt_state, receipt = self._member.give(learner, life)
        progress = self._ray.get(receipt).progress
        return (*jax.device_get((params, opt_state)), progress)

    def state(self) -> Any:
        """Weights, snapshot, optimizer state and number of updates."""
        return jax.device_get(self._member.state())

    def ping(self) -> str:
        """A liveness check; returns the name of the actor's node."""
        return self._ray.get_runtime_context().get_node_id()

    def stop(self) -> None:
        """Tells of the end of the run, of which a slow learner's receipt is too old to know."""
        self._is_stopped = True

    def live(self) -> None:
        """The training loop, until the end of the run."""
        receipt = None
        answer = self._offer(self._choose(), receipt)
        while True:
            gradients, metrics = self._next_gradients()
            finished = False
            if receipt is not None:
                finished, self._progress, _ = self._ray.get(receipt)
            if finished or self._is_stopped:
                break
            is_free = answer.done()
            peer = self._choose() if is_free else None
            receipt = self._member.advance(
                gradients,
                answer.result() if is_free else None,
                offers=peer is not None,
                progress=self._progress,
                metrics=runtime.as_floats(metrics),
            )
            self._step += 1
            if is_free:
                answer = self._offer(peer, receipt)
        if (half := answer.result()) is not None:
            self._ray.get(self._member.settle(half))

    def _update(self, *arguments: Any) -> tuple[Any, Any]:
        params, opt_state = self._apply(*arguments)
        check_finite(params)
        return params, opt_state

    def _next_gradients(self) -> Any:
        if self._task.before_gradient is not None:
            self._task.before_gradient(self._i, self._step)
        return self._evaluate(self._sample())

    def _evaluate(self, sample: Any) -> Any:
        """Gradients and metrics.  A shape that is new is compiled by one learner at a time."""
        shapes = tuple(x.shape for x in jax.tree.leaves(sample))
        turn = contextlib.nullcontext() if shapes in self._shapes else _turn()
        self._shapes.add(shapes)
        with turn:
            return jax.block_until_ready(self._gradient(self._member.snapshot, *sample))

    def _sample(self) -> tuple[Any, jax.Array]:
        """The batch and the random key of this learner's next gradient."""

        def row(_: int, step: int) -> Any:
            return jax.tree.map(lambda x: x[step % len(x)], self._batches)

        return event_scan.sample(self._task.batches or row, self._key, self._i, self._step)

    def _choose(self) -> Any:
        """The actor of a random neighbor: of this step of the topology, if one of those lives."""
        living = self._peers  # which another thread may replace
        peers = list(living.values())
        if by_step := self._neighbors_by_step:
            step = self._progress // len(by_step[0])
            peers = [
                living[j] for j in by_step[step % len(by_step)][self._i] if j in living
            ] or peers
        return peers[self._generator.integers(len(peers))] if peers else None

    def _offer(self, peer: Any, receipt: Any) -> concurrent.futures.Future:
        """The future half for the offer of the last event, whose receipt this is."""
        return self._offering.submit(self._ask, peer, self._member.offer(), receipt)

    def _ask(self, peer: Any, offer: Offer, receipt: Any) -> Any:
        """Waits for a neighbor's half; None if there is no neighbor, or if it dies."""
        if peer is None:
            return None
        offer = offer._replace(weights=self._confirmed(receipt, offer.weights))
        while True:
            try:
                return peer.answer.remote(offer).future().result()
            except self._ray.exceptions.ActorUnavailableError:
                time.sleep(_RETRY_SECONDS)  # If it has answered, it gives the same answer again.
            except self._ray.exceptions.RayActorError:
                return None

    def _confirmed(self, receipt: Any, message: Any = None) -> Any:
        """The message, once the entry it stems from is in the log."""
        if receipt is not None:
            self._ray.get(receipt)
        return jax.device_get(message)


@contextlib.contextmanager
def _turn():
    """Waits for other learners on this host: the first compiles, the others find it in the cache.

    Without such a cache there is nothing to wait for.
    """
    folder = os.environ.get("JAX_COMPILATION_CACHE_DIR")
    if not folder:
        yield
        return
    with filelock.FileLock(pathlib.Path(folder) / "learners.lock"):
        yield
