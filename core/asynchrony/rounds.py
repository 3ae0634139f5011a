"""Delay-by-one with real learners: threads, or Ray actors.

    x_i <- mean_j x_j + u_i(g(x_i))

The mean of the weights is taken while the learners compute their gradients, so a round lasts as
long as the slower of the two. It ends when the last learner is done: unlike the rings of `runtime`,
this scheme waits for a slow learner. The program that directs the run keeps all weights and
optimizer states and takes the mean, so a learner that dies loses only its gradient in flight.

References:
    X. Cui et al., "Asynchronous Decentralized Distributed Training of Acoustic Models", 2021,
        arXiv:2110.11199.
"""

import concurrent.futures
import contextlib
import functools
import time
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ..guards import resources
from . import _ray_cluster, event_scan, exchange, runtime, simulation, threads
from ._optimizers import with_common_schedule
from .event_scan import AsyncState, Batches, Gradient
from .journal import Update
from .runtime import Run
from .traces import ALL, Read, Recorder

Engine = Literal["threads", "ray"]


class _Work(NamedTuple):
    """What a learner needs to compute gradients; it travels to other processes."""

    gradient: Callable[..., tuple[Any, dict[str, Any]]]
    key_data: np.ndarray
    key_impl: str
    batches: Batches
    before_gradient: Callable[[int, int], None] | None


class _Learner:
    """Computes gradients, and keeps nothing but its compiled programs."""

    def __init__(self, work: _Work):
        self._work, self._gradient = work, jax.jit(work.gradient)
        self._key = jax.random.wrap_key_data(jnp.asarray(work.key_data), impl=work.key_impl)

    def compute(self, i: int, step: int, params: Any) -> tuple[Any, dict[str, float]]:
        """Returns the gradients and metrics of learner `i` on its batch of a step."""
        if self._work.before_gradient is not None:
            self._work.before_gradient(i, step)
        sample = event_scan.sample(self._work.batches, self._key, i, step)
        gradients, metrics = self._gradient(params, *sample)
        return jax.device_get(gradients), runtime.as_floats(metrics)


class Rounds:
    """The `runtime.Runtime` of delay-by-one; see `run_delay_by_one` for the arguments."""

    def __init__(
        self,
        gradient: Gradient,
        optimizer: optax.GradientTransformation,
        key: jax.Array,
        num_learners: int,
        *,
        num_updates: int,
        engine: Engine = "threads",
        batches: Batches = None,
        has_aux: bool = False,
        before_gradient: Callable[[int, int], None] | None = None,
        max_restarts: int = 1,
        environment: Mapping[str, str] | None = None,
    ):
        if engine not in ("threads", "ray"):
            raise ValueError(f'`engine` must be "threads" or "ray", got {engine!r}.')
        self._work = _Work(
            gradient if has_aux else runtime.without_metrics(gradient),
            # The key travels as plain data, and `_Learner` wraps it again.
            np.asarray(jax.random.key_data(key)),
            str(jax.random.key_impl(key)),
            batches if callable(batches) else jax.device_get(batches),
            before_gradient,
        )
        apply = functools.partial(threads.apply, with_common_schedule(optimizer, num_learners))
        self._apply = jax.jit(jax.vmap(apply, in_axes=(0, 0, 0, None)))
        self._num_learners, self._num_updates = num_learners, num_updates
        self._engine, self._max_restarts, self._environment = engine, max_restarts, environment
        self._failures: dict[int, list[Exception]] = {}
        self._record = Recorder(num_learners, num_learners)
        self._resources = contextlib.ExitStack()
        self._actors: dict[int, Any] = {}

    def __enter__(self) -> "Rounds":
        with contextlib.ExitStack() as resources:  # which are released if one of them fails
            if self._engine == "ray":
                resources.enter_context(_ray_cluster.cluster(self._num_learners))
                resources.callback(lambda: [self._dismiss(i) for i in [*self._actors]])
                self._check_room()
            else:
                pool = concurrent.futures.ThreadPoolExecutor(self._num_learners, "learner")
                self._pool, self._learner = resources.enter_context(pool), _Learner(self._work)
            self._resources = resources.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        """See `Runtime.__exit__`."""
        self._resources.close()

    def start(self, state: AsyncState) -> None:
        """See `Runtime.start`."""
        self._state, self._start = state._replace(snapshots=state.params), time.perf_counter()

    def advance(self, num_updates: int) -> list[Update]:
        """See `Runtime.advance`; it runs whole rounds."""
        updates = []
        while np.sum(self._state.steps) < min(num_updates, self._num_updates):
            updates += self._run_round()
        return updates

    def snapshot(self) -> Run:
        """See `Runtime.snapshot`; the trace replays to this state."""
        return Run(self._state, self._record.trace(), self.failures())

    def failures(self) -> dict[int, list[Exception]]:
        """See `Runtime.failures`."""
        return {i: list(errors) for i, errors in self._failures.items()}

    def _run_round(self) -> list[Update]:
        n, state = self._num_learners, self._state
        weights, steps = jax.device_get((state.params, state.steps))  # [learners, ...], [learners]
        rows = [jax.tree.map(lambda x, i=i: x[i], weights) for i in range(n)]
        pending = [self._submit(i, int(steps[i]), rows[i]) for i in range(n)]
        mean = _mean(state.params)  # while the learners compute
        results = [self._wait(pending[i], i, int(steps[i]), rows[i]) for i in range(n)]

        gradients, metrics = zip(*results, strict=True)
        stacked = jax.tree.map(lambda *x: np.stack(x), *gradients)
        # Each gradient was taken at a learner's own weights, and is applied to the mean.
        params, opt_state = self._apply(stacked, state.opt_state, mean, np.int32(steps.sum()))
        exchange.check_finite(params)
        self._state = AsyncState(params, params, opt_state, state.steps + 1)

        now = time.perf_counter() - self._start
        # For a replay, the round is one event in which all learners average and update.
        mixing: dict[str, Any] = {"members": tuple(range(n)), "matrix": np.full((n, n), 1 / n)}
        self._record.add(now, ALL, **mixing, applies=True, reads=Read.AFTER)
        return [Update(now, i, 0, metrics[i]) for i in range(n)]

    def _submit(self, i: int, step: int, params: Any) -> concurrent.futures.Future:
        if self._engine == "threads":
            return self._pool.submit(self._learner.compute, i, step, params)
        if i not in self._actors:
            threads_each = max(1, resources.count_cores() // self._num_learners)
            variables = runtime.learner_environment(threads_each, self._environment)
            options = {"num_cpus": 1, "runtime_env": {"env_vars": variables}}
            kind = _ray_cluster.import_ray().remote(scheduling_strategy="SPREAD", **options)
            self._actors[i] = kind(_Learner).remote(self._work)
        return self._actors[i].compute.remote(i, step, params).future()

    def _wait(self, pending: concurrent.futures.Future, i: int, step: int, params: Any) -> Any:
        """Returns the result of a learner, which computes it anew after a failure."""
        while True:
            try:
                return pending.result()
            except Exception as failure:  # of the user's function, or of a process
                self._failures.setdefault(i, []).append(failure)
                if len(self._failures[i]) > self._max_restarts:
                    raise RuntimeError(
                        f"learner {i} failed {len(self._failures[i])} times, and delay-by-one "
                        "needs all learners; see the failure, or raise `max_restarts`."
                    ) from failure
            self._dismiss(i)
            pending = self._submit(i, step, params)

    def _dismiss(self, i: int) -> None:
        if i in self._actors:
            _ray_cluster.import_ray().kill(self._actors.pop(i))

    def _check_room(self) -> None:
        places = int(_ray_cluster.import_ray().cluster_resources().get("CPU", 0))
        if places < self._num_learners:
            raise ValueError(
                f"delay-by-one needs all {self._num_learners} learners at once, and the cluster "
                f"has room for {places}; add machines by `gossamer node`, or take fewer learners."
            )


def run_delay_by_one(
    gradient: Gradient,
    optimizer: optax.GradientTransformation,
    params: Any,
    key: jax.Array,
    *,
    num_updates: int,
    **options: Any,
) -> Run:
    """Trains learners in threads or Ray actors by delay-by-one, in whole rounds.

    Args:
        gradient: see `asynchrony.replay`.
        optimizer: the optimizer that each learner runs.
        params: pytree [num_learners, ...].
        key: typed random key.
        num_updates: updates of all learners together; a round has one of each.
        **options: of `Rounds`:
            engine, "threads" (the default) or "ray".
            batches, has_aux and before_gradient, see `runtime.run_threads`.
            max_restarts, how often each learner may fail; 1 by default.
            environment, variables of the processes of Ray's actors.

    Returns:
        A `Run`, whose trace replays to the same weights up to rounding.

    Raises:
        RuntimeError: if a learner has used up its restarts.

    Example:
        >>> from gossamer.core.asynchrony import run_delay_by_one
        >>> start, key = jnp.array([0.0, 2.0]), jax.random.key(0)
        >>> gradient = lambda x, batch, key: x
        >>> run_delay_by_one(gradient, optax.sgd(0.5), start, key, num_updates=2).state.params
        Array([1., 0.], dtype=float32)
    """
    num_learners = len(jax.tree.leaves(params)[0])
    runtime.check_arguments(params, num_learners, num_updates)
    with Rounds(gradient, optimizer, key, num_learners, num_updates=num_updates, **options) as run:
        run.start(simulation.init_state(params, optimizer))
        run.advance(num_updates)
        return run.snapshot()


@jax.jit
def _mean(params: Any) -> Any:
    """Returns the mean weights, once for each learner."""
    means = jax.tree.map(lambda x: x.mean(axis=0, keepdims=True), exchange.widen(params))
    return jax.tree.map(
        lambda x, mean: jnp.broadcast_to(mean, x.shape).astype(x.dtype), params, means
    )
