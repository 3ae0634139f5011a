"""Event-driven simulation of asynchronous training, with exact replay of a trace.

Collectives run in lockstep and cannot express asynchronous learners.  But asynchrony is only an
order of events: `simulate` simulates the clocks of n learners and yields a trace of events without
touching a weight, and `replay` runs a trace through gradients and optimizer as one ``lax.scan``,
deterministic and differentiable.  A trace may also come from a real run, see `runtime`.  In
synchronous schemes one event is a round of all learners, so one replay compares all schemes.

The k-th gradient of learner i sees the key ``fold_in(fold_in(key, i), k)`` and the k-th of its
batches, whatever the order of events: two schemes train on the same data.  The schedules of an
optimizer follow the `progress` of the run, n updates a step, see `traces.progress`; an optimizer
that takes it as an extra argument receives it too.

References:
    X. Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent", 2017,
        arXiv:1710.06952.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from . import exchange, traces
from ._optimizers import set_schedules
from .event_scan import AsyncState, Batches, Events, Gradient, Kinds, scan
from .schemes import Pairwise, Ring, Setting, Synchronous
from .stragglers import Link, Pace
from .traces import ALL, Read, Trace

Scheme = Pairwise | Ring | Synchronous  # When learners average; the first argument of `simulate`.


def simulate(
    scheme: Scheme,
    paces: Sequence[Pace],
    *,
    horizon: float,
    link: Link | None = None,
    num_bytes: float = 0.0,
    seed: int = 0,
) -> Trace:
    """Simulates the clocks of the learners, and returns the order of their events.

    Args:
        scheme: who averages when, see `schemes`.
        paces: how fast each of n learners is, see `stragglers`.
        horizon: time at which to stop; events after it are left out.
        link: cost of a message; the default costs nothing.
        num_bytes: size of one learner's parameters.
        seed: of all random times and choices.  Learner i draws the same times under every scheme.

    Returns:
        A trace, the same for the same arguments.

    Example:
        >>> from gossamer.core.asynchrony import schemes, simulate, stragglers, traces
        >>> paces = stragglers.straggler(16, 10.0, variation=0.1)  # one learner is ten times slower
        >>> trace = simulate(schemes.Pairwise(gossamer.topology.ring(16)), paces, horizon=100.0)
        >>> round(traces.summarize(trace).throughput)  # about 15 + 1 / 10
        15
    """
    if not paces:
        raise ValueError("`paces` must hold at least one learner, got none.")
    if not 0.0 <= horizon < math.inf:
        raise ValueError(f"`horizon` must be at least 0 and finite, got {horizon}.")
    if not 0.0 <= num_bytes < math.inf:
        raise ValueError(f"`num_bytes` must be at least 0 and finite, got {num_bytes}.")
    return scheme.run(Setting(tuple(paces), link or Link(), num_bytes, horizon, seed))


def init_state(params: Any, optimizer: optax.GradientTransformation) -> AsyncState:
    """The state before the first event: every learner has begun a gradient at its own weights.

    Args:
        params: pytree [num_learners, ...], see `learners.replicate`.
        optimizer: the optimizer that each learner runs.
    """
    num_learners = len(jax.tree.leaves(params)[0])
    opt_state = jax.vmap(optimizer.init)(params)
    return AsyncState(params, params, opt_state, jnp.zeros(num_learners, jnp.int32))


def replay(
    trace: Trace,
    gradient: Gradient,
    optimizer: optax.GradientTransformation,
    params: Any,
    key: jax.Array,
    *,
    batches: Batches = None,
    observe: Callable[[Any], Any] | None = None,
    state: AsyncState | None = None,
) -> tuple[AsyncState, Any]:
    """Runs the events of a trace through the update, as one jitted scan.

    The state holds two copies of the weights of each learner, whatever the staleness, and a third
    one if the trace has exchanges in two halves.  An optimizer sees its own gradients only; a
    learner that returns from a failure takes its neighbor's state of it, as it takes the weights.

    Args:
        trace: from `simulate`, a runtime, or `traces.load`.
        gradient: ``gradient(params, batch, key) -> pytree like params``, for one learner.
        optimizer: the optimizer that each learner runs; without gossip, which the trace brings.
        params: pytree [num_learners, ...]; equal rows, unless disagreement is the subject.
        key: typed random key.
        batches: pytree [num_learners, num_batches, ...], cycled; None for gradients that need none
            or draw their own from the key; or a function ``(learner, step) -> batch``, also of
            several shapes, under which the events run one by one.
        observe: function of the params [num_learners, ...], evaluated after each event.
        state: the initial state, instead of a fresh one from `params`.

    Returns:
        The state after the last event, and the observations [num_events, ...] (None without
        `observe`).

    Example:
        >>> from gossamer.core.asynchrony import replay, schemes, simulate, stragglers
        >>> scheme = schemes.Pairwise(gossamer.topology.ring(4))
        >>> trace = simulate(scheme, stragglers.equal(4), horizon=100.0)
        >>> gradient = lambda weights, batch, key: weights - 1  # zero at weights of 1
        >>> start = gossamer.replicate(jnp.zeros(3), trace.num_learners)
        >>> state, _ = replay(trace, gradient, optax.sgd(0.1), start, jax.random.key(0))
        >>> gossamer.average(state.params).round(2).tolist()
        [1.0, 1.0, 1.0]
    """
    rows = params, None if callable(batches) else batches
    for path, leaf in jax.tree_util.tree_leaves_with_path(rows):
        if jnp.shape(leaf)[:1] != (trace.num_learners,):
            raise ValueError(
                f"`params` and `batches` must have a leading axis of {trace.num_learners} learners "
                f"on every leaf, got shape {jnp.shape(leaf)} at {jax.tree_util.keystr(path)}; "
                "use learners.replicate for one start of all."
            )
    # A fresh state's steps are not read, so that a caller may `jit` the replay.
    steps_before = 0 if state is None else int(np.sum(state.steps))
    state = init_state(params, optimizer) if state is None else state
    if state.snapshots is None:
        state = state._replace(snapshots=state.params)
    progress = traces.progress(trace, steps_before).astype(np.int32)
    events = Events._make([*(getattr(trace, name) for name in Events._fields[:-1]), progress])
    # W - I: what leaves one learner reaches another, and learners that agree stay as they are.
    differences = trace.matrices - np.eye(trace.members.shape[1])
    acts = trace.applies | (trace.reads != Read.NOTHING)
    rounds = bool(np.any(acts & (trace.learner == ALL)))
    kinds = Kinds(rounds, halves=bool(np.any(trace.offers)))
    if kinds.halves:
        state = state._replace(offers=exchange.widen(state.params))

    def run(events, state, batches):
        return scan(events, differences, gradient, optimizer, state, key, batches, observe, kinds)

    if callable(batches):
        final, observed = _run_one_by_one(run, events, state, batches)
    else:
        final, observed = run(events, state, batches)
    return final if rounds else in_step(final), observed


def in_step(state: AsyncState) -> AsyncState:
    """The state with all schedules at the step that the learners have reached together."""
    step = jnp.sum(state.steps) // len(state.steps)
    return state._replace(opt_state=set_schedules(state.opt_state, step))


def _run_one_by_one(run, events: Events, state: AsyncState, batches) -> tuple[AsyncState, Any]:
    """Draws each gradient's batch on the host; one compilation for each shape of batches."""
    steps = np.array(state.steps)  # a copy, counted on the host
    batch, observed = jax.tree.map(np.asarray, batches(0, 0)), []
    for number, learner in enumerate(events.learner):
        everyone = range(len(steps)) if learner == ALL else [learner]
        if events.applies[number]:
            drawn = [batches(int(i), int(steps[i])) for i in everyone]
            steps[everyone] += 1
            batch = jax.tree.map(lambda *x: np.stack(x), *drawn)
            batch = jax.tree.map(
                lambda x: np.broadcast_to(x[:, None], (len(steps), 1, *x.shape[1:])), batch
            )
        elif number == 0:
            batch = jax.tree.map(lambda x: np.stack([x[None]] * len(steps)), batch)
        event = jax.tree.map(lambda x, number=number: x[number : number + 1], events)
        state, seen = run(event, state, batch)
        observed.append(seen)
    return state, jax.tree.map(lambda *x: jnp.concatenate(x), *observed) if observed else None
