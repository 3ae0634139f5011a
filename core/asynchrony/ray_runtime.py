"""AD-PSGD with one Ray actor per learner, across processes and hosts.

While an actor computes gradients, its offer travels to a random neighbor; another thread of the
actor answers such offers all the time (see `exchange` for the exchange, and for why the log of a
run replays to its weights).  No learner waits for an answer: the half is settled when it comes, or
is lost with the neighbor.

The driver asks Ray for an actor for each learner.  A run begins with those for which the cluster
has room.  The others begin when machines join, and one that died begins again, each with the
weights and the optimizer state of a living neighbor.  The neighbors of an absent learner are
neighbors of each other meanwhile.  The driver, and the actor that keeps the log on its machine,
must survive; peers of `gossamer.join` need neither.

References:
    X. Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent", 2017,
        arXiv:1710.06952.
"""

import contextlib
import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ..gossip.topology import Topology
from ..guards.texts import show
from . import _ray_cluster, runtime, simulation
from ._optimizers import with_common_schedule
from .event_scan import AsyncState, Batches, Gradient
from .exchange import Deadline, Log
from .journal import Update
from .ray_actor import Learner, Life, Task, import_ray
from .runtime import Run
from .schemes import neighbors, neighbors_by_step

_SECONDS_BETWEEN_LOOKS = 0.2
_SECONDS_BETWEEN_PINGS = 5.0


class Actors:
    """The `runtime.Runtime` of Ray actors, which detects failures and restarts learners.

    It joins a cluster, or starts one, when its context is entered.  See `run_ray` for the
    arguments.
    """

    def __init__(
        self,
        gradient: Gradient,
        optimizer: optax.GradientTransformation,
        key: jax.Array,
        topology: Topology,
        *,
        num_updates: int,
        batches: Batches = None,
        has_aux: bool = False,
        before_gradient: Callable[[int, int], None] | None = None,
        max_restarts: int = 1,
        deadline_factor: float = 5.0,
        deadline_floor: float = 1.0,
        patience: float = 60.0,
        num_threads: int = 1,
        environment: Mapping[str, str] | None = None,
        actor_options: Mapping[str, Any] | None = None,
        seed: int = 0,
    ):
        n = topology.num_learners
        Deadline(deadline_factor, deadline_floor)
        self._ray = import_ray()
        self._task = Task(
            gradient if has_aux else runtime.without_metrics(gradient),
            with_common_schedule(optimizer, n),
            np.asarray(jax.random.key_data(key)),
            str(jax.random.key_impl(key)),
            batches if callable(batches) else None,
            before_gradient,
            (deadline_factor, deadline_floor),
            seed,
        )
        self._neighbors_by_step = neighbors_by_step(topology) if topology.period > 1 else ()
        variables = runtime.learner_environment(num_threads, environment)
        self._options = {
            "num_cpus": 1,
            "scheduling_strategy": "SPREAD",
            "runtime_env": {"env_vars": variables},
            **(actor_options or {}),
        }
        self._batches = None if callable(batches) else jax.device_get(batches)
        self._neighbors, self._num_updates = neighbors(topology), num_updates
        self._max_restarts, self._patience = max_restarts, patience
        self._lives = [0] * n
        self._first_lives: list[Life] = []
        self._called: dict[Any, tuple[int, Any]] = {}  # learner and actor, by its first ping
        self._actors: dict[int, Any] = {}  # of the learners that have begun
        self._contacts: dict[int, set[int]] = {}  # whom each of those has met
        self._nodes: dict[int, str] = {}  # where each of those runs
        self._living: dict[Any, int] = {}  # the learner by the end of its life
        self._pings: dict[int, tuple[float, Any]] = {}  # since when, by learner
        self._failures: list[list[Exception]] = [[] for _ in range(n)]
        self._failed_on: list[list[str | None]] = [[] for _ in range(n)]  # the node of each failure
        self._finished = False
        self._log: Any = None
        self._resources = contextlib.ExitStack()

    def __enter__(self) -> "Actors":
        self._resources.enter_context(_ray_cluster.cluster(len(self._lives)))
        return self

    def __exit__(self, *exception) -> None:
        """See `Runtime.__exit__`."""
        with self._resources:
            called = [actor for _, actor in self._called.values()]
            for actor in (*self._actors.values(), *called, self._log):
                if actor is not None:
                    self._ray.kill(actor)

    def start(self, state: AsyncState) -> None:
        """See `Runtime.start`."""
        n = len(self._lives)
        steps = [int(step) for step in state.steps]
        here = self._ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(
            self._ray.get_runtime_context().get_node_id(), soft=False
        )
        log = self._ray.remote(num_cpus=0, scheduling_strategy=here)(Log)
        self._log = log.remote(n, self._num_updates, steps)
        rows = jax.device_get((state.params, state.opt_state))
        for i in range(n):
            params, opt_state = jax.tree.map(lambda x, i=i: x[i], rows)
            self._first_lives.append(Life(0, params, opt_state, steps[i], sum(steps)))
            self._call(i)
        if (places := min(self._count_places(), n)) < n:
            show(
                f"The cluster has room for {places} of {n} learners; the others begin when "
                "`gossamer node` adds machines.",
                file=sys.stderr,
            )
        # Processes start one by one, learners together.
        ready, _ = self._ray.wait(list(self._called), num_returns=max(places, 1))
        self._begin(dict(filter(None, map(self._receive, ready))))

    def advance(self, num_updates: int) -> list[Update]:
        """See `Runtime.advance`."""
        updates = []
        target = min(num_updates, self._num_updates)
        while True:
            last = target == self._num_updates  # Then all learners must have ended.
            total, fresh = self._ray.get(self._log.drain.remote())
            updates += fresh
            if total >= target and not (last and self._living):
                return updates
            if not self._living:
                runtime.give_up(self.failures(), len(self._lives))
            if total >= self._num_updates:
                self._finish()
            self._look_after_all()

    def snapshot(self) -> Run:
        """See `Runtime.snapshot`.

        Learners answer one by one, and halves in flight are in no weights: until the end, the
        trace's replay and the mean of the weights match only up to those.  A dead learner gets the
        state of another one.
        """
        n = len(self._lives)
        states = self._ask({i: actor.state.remote() for i, actor in self._actors.items()})
        steps = self._ray.get(self._log.steps.remote())
        for i in set(range(n)) - set(states):
            if self._living and states:
                params, _, opt_state, _ = states[min(states)]
            else:
                params, opt_state, _ = self._inherit(i)
            states[i] = params, params, opt_state, steps[i]
        trace = self._ray.get(self._log.trace.remote())
        *columns, steps = zip(*(states[i] for i in range(n)), strict=True)
        params, snapshots, opt_state = map(runtime.stack, columns)
        state = AsyncState(params, snapshots, opt_state, jnp.asarray(steps, jnp.int32))
        return Run(simulation.in_step(state), trace, self.failures())

    def failures(self) -> dict[int, list[Exception]]:
        """See `Runtime.failures`."""
        return {i: list(errors) for i, errors in enumerate(self._failures) if errors}

    def _call(self, i: int) -> None:
        """Asks Ray for an actor of learner `i`, which compiles as soon as it has a place."""
        rows = jax.tree.map(lambda x: x[i], self._batches)
        kind = self._ray.remote(concurrency_groups={"compute": 1}, **self._options)(Learner)
        life = self._first_lives[i]
        actor = kind.remote(self._task, i, life, rows, self._log, self._neighbors_by_step)
        self._called[actor.ping.remote()] = i, actor

    def _receive(self, ping: Any) -> tuple[int, Any] | None:
        """The learner and the actor that have answered their first ping; None if that failed."""
        i, actor = self._called.pop(ping)
        try:
            self._nodes[i] = self._ray.get(ping)
        except self._ray.exceptions.RayError as failure:
            self._record_failure(i, failure)
            self._ray.kill(actor)
            return None
        return i, actor

    def _begin(self, actors: dict[int, Any]) -> None:
        """Connects learners with their neighbors, and starts their training loops."""
        self._actors |= actors
        self._introduce()
        for i, actor in actors.items():
            self._living[actor.live.options(concurrency_group="compute").remote()] = i

    def _introduce(self) -> None:
        """Tells each learner how its neighbors have changed."""
        for i, actor in self._actors.items():
            contacts = _bridge(self._neighbors, set(self._actors), i)
            for j in contacts ^ self._contacts.get(i, set()):
                actor.meet.remote(j, self._lives[j], self._actors[j] if j in contacts else None)
            self._contacts[i] = contacts

    def _look_after_all(self) -> None:
        """Waits briefly for learners to end, buries those that died, and lets others begin."""
        self._ping()
        ready, _ = self._ray.wait(list(self._living), timeout=_SECONDS_BETWEEN_LOOKS)
        for reference in ready:
            i = self._living.pop(reference)
            try:
                self._ray.get(reference)
                self._finish()  # A learner returns only when the run is over.
            except self._ray.exceptions.RayError as failure:
                self._bury(i, failure)
        if not self._finished and self._living:
            self._call_absent()
            self._admit()

    def _finish(self) -> None:
        """Lets no learner begin another gradient."""
        if not self._finished:
            for actor in self._actors.values():
                actor.stop.remote()
        self._finished = True

    def _call_absent(self) -> None:
        """Calls for the learners that have restarts left; the loss of a machine takes none."""
        present = {*self._actors, *(i for i, _ in self._called.values())}
        if absent := set(range(len(self._lives))) - present:
            lost = {node["NodeID"] for node in self._ray.nodes() if not node["Alive"]}
            for i in absent:
                if sum(node not in lost for node in self._failed_on[i]) <= self._max_restarts:
                    self._call(i)

    def _admit(self) -> None:
        """Lets an actor that has got its place begin, with the state of a living learner."""
        ready = self._ray.wait(list(self._called), timeout=0)[0] if self._called else []
        for i, actor in filter(None, map(self._receive, ready)):
            params, opt_state, progress = self._inherit(i)
            steps = self._ray.get(self._log.steps.remote())[i]
            life = Life(self._lives[i], params, opt_state, steps, progress)
            # If this fails, so does `live`; that runs in another thread, and must not come first.
            self._ray.wait([actor.reset.remote(life)], timeout=self._patience)
            self._begin({i: actor})

    def _count_places(self) -> int:
        """The actors that the machines of the cluster can hold."""
        needs = {"CPU": self._options.get("num_cpus"), "GPU": self._options.get("num_gpus")}
        needs |= self._options.get("resources") or {}
        needs = {name: amount for name, amount in needs.items() if amount}
        if not needs:
            return len(self._lives)
        nodes = [node["Resources"] for node in self._ray.nodes() if node["Alive"]]
        return sum(min(int(has.get(x, 0) / need) for x, need in needs.items()) for has in nodes)

    def _ping(self) -> None:
        """Kills learners that do not answer any more; `_look_after_all` finds them dead."""
        now = time.monotonic()
        for i, actor in self._actors.items():
            since, reference = self._pings.get(i, (-math.inf, None))
            if reference is None or self._ray.wait([reference], timeout=0)[0]:
                if now - since > _SECONDS_BETWEEN_PINGS:
                    self._pings[i] = now, actor.ping.remote()
            elif now - since > self._patience:
                self._ray.kill(actor)

    def _bury(self, i: int, failure: Exception) -> None:
        """Makes sure that a learner is dead, and that all others know."""
        self._record_failure(i, failure)
        self._ray.kill(self._actors.pop(i))
        self._pings.pop(i, None)
        self._contacts.pop(i)
        self._lives[i] += 1
        life = self._lives[i]
        self._ask({j: actor.meet.remote(i, life, None) for j, actor in self._actors.items()})
        self._ray.get(self._log.close.remote(i))
        self._introduce()

    def _record_failure(self, i: int, failure: Exception) -> None:
        self._failures[i].append(failure)
        self._failed_on[i].append(self._nodes.pop(i, None))

    def _inherit(self, i: int) -> tuple[Any, Any, int]:
        """State and progress of a living learner, of a neighbor if one lives."""
        for j in sorted(self._actors, key=lambda j: (j not in self._neighbors[i], j)):
            answers = self._ask({j: self._actors[j].give.remote(i, self._lives[i])})
            if answers:
                return answers[j]
        return runtime.give_up(self.failures(), len(self._lives))

    def _ask(self, references: dict[int, Any]) -> dict[int, Any]:
        """Answers by learner, without those that died; kills those that exceed the patience."""
        answers, end = {}, time.monotonic() + self._patience
        for i, reference in references.items():
            try:
                left = max(end - time.monotonic(), 0.0)
                answers[i] = self._ray.get(reference, timeout=left)
            except self._ray.exceptions.GetTimeoutError:
                self._ray.kill(self._actors[i])  # `_look_after_all` finds it dead.
            except self._ray.exceptions.RayActorError:
                pass
        return answers


def _bridge(neighbors: Sequence[Sequence[int]], present: set[int], i: int) -> set[int]:
    """The present learners that learner `i` reaches directly, or by way of absent ones."""
    reached, frontier = {i}, [i]
    while frontier:
        fresh = set(neighbors[frontier.pop()]) - reached
        reached |= fresh
        frontier += fresh - present
    return (reached & present) - {i}


def run_ray(
    gradient: Gradient,
    optimizer: optax.GradientTransformation,
    params: Any,
    key: jax.Array,
    topology: Topology,
    *,
    num_updates: int,
    **options: Any,
) -> Run:
    """Trains learners in Ray actors until they have made `num_updates` updates.

    It joins the cluster of `RAY_ADDRESS`, or one that the program has joined already; without any
    it starts one on this machine, which contacts no other, and shuts it down at the end.  gossamer
    must be importable on every node.

    Args:
        gradient: see `asynchrony.replay`; sent to the actors, like all functions here.
        optimizer: see `runtime.run_threads`.
        params: pytree [num_learners, ...].
        key: typed random key.
        topology: whose edges are the pairs that average, see `runtime.run_threads`.
        num_updates: updates of all learners together; each learner may make one more at the end.
        **options: of `Actors`:
            batches, see `asynchrony.replay`; each actor receives its own, or calls the function.
            has_aux and before_gradient, see `runtime.run_threads`.
            max_restarts, per learner, after its process died or its gradient raised; 1 by default.
            A learner whose machine leaves the cluster begins again wherever there is room.
            deadline_factor and deadline_floor, which have no effect: no learner waits.
            patience, seconds after which an unresponsive learner is killed; 60 by default.
            num_threads, that XLA may use in each actor, on the CPU; 1 by default.
            environment, variables of the actors' processes; "JAX_PLATFORMS" is "cpu" unless given.
            Under a "JAX_COMPILATION_CACHE_DIR" one learner of a host compiles for all.
            actor_options, of ``ray.remote``, for instance ``{"num_gpus": 1}``; spread over the
            nodes with one CPU each unless given.
            seed, of the choice of neighbors.

    Returns:
        A `Run`, whose trace replays to the same weights up to rounding.  A learner that stays dead
        ends with the weights of a living one, by an event of the trace.

    Raises:
        ValueError: if Ray is not installed.
        RuntimeError: if all learners failed; the first failure is its cause.

    Example:
        >>> from gossamer.core.asynchrony.ray_runtime import run_ray
        >>> gradient = lambda weights, batch, key: weights - 1  # zero at weights of 1
        >>> start, key = gossamer.replicate(jnp.zeros(3), 4), jax.random.key(0)
        >>> ring = gossamer.topology.ring(4)
        >>> run = run_ray(gradient, optax.sgd(0.1), start, key, ring, num_updates=400)
        >>> model = gossamer.average(run.state.params)
    """
    runtime.check_arguments(params, topology.num_learners, num_updates)
    with Actors(gradient, optimizer, key, topology, num_updates=num_updates, **options) as run:
        run.start(simulation.init_state(params, optimizer))
        run.advance(num_updates)
        return run.snapshot()
