"""The trainings of arXiv:2110.11199, in rounds and by simulated clocks.

With a mixing matrix T of each variant, all follow its equation 2:

    W <- W T - a g(W)

Equally fast learners take that step in rounds, as an optax transform. For learners of unequal speed
`asynchrony.simulate` orders the events, and `asynchrony.replay` trains in that order.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import asynchrony, gossip, learners
from ...core.asynchrony.traces import Trace
from ...core.gossip import topology
from . import tasks
from .tasks import Rows, Task, TaskModel

EPOCHS, WARMUP_EPOCHS = 16, 10  # section IV-C
ATC = ", ATC"  # ends the name of a ring that averages after the update; the paper averages before

_POINTS = 8  # of a curve over time


def schedule(epoch: Any) -> jax.Array:
    """Returns the share of the peak rate after a fractional number of epochs (section IV-B)."""
    rising = 0.1 + 0.9 * epoch / WARMUP_EPOCHS  # the paper's goes from 0.32 to 3.2
    annealings = jnp.floor(epoch - WARMUP_EPOCHS) + 1
    return jnp.where(epoch < WARMUP_EPOCHS, rising, 2 ** (-annealings / 2))


def make_optimizer(
    scheme: str, sgd: optax.GradientTransformation, num_learners: int
) -> optax.GradientTransformation:
    """Adds a scheme's averaging to each learner's optimizer."""
    if scheme == "synchronous":
        return optax.chain(gossip.all_reduce(), sgd)
    order = "atc" if scheme.endswith(ATC) else "awc"
    if scheme.startswith("fixed ring"):
        return gossip.dpsgd(sgd, topology.ring(num_learners), order=order)
    if scheme.startswith("random ring"):
        return gossip.dpsgd(sgd, topology.random_ring(num_learners, seed=0), order=order)
    return gossip.delay_by_one(sgd, num_learners)


@jax.jit(static_argnames=("network", "scheme"))
def train_in_rounds(
    network: TaskModel, scheme: str, rate: float, params: Any, rows: Rows, order: np.ndarray
) -> Any:
    """Trains on the rows of `order`, ``[epochs, steps, learners, rows]``.

    Returns the mean of the learners' weights after each epoch, ``[epochs, ...]``.
    """
    _, steps, num_learners, _ = order.shape
    sgd = optax.sgd(lambda step: rate * schedule(step / steps))
    optimizer = make_optimizer(scheme, sgd, num_learners)

    @functools.partial(jax.vmap, axis_name="learner")
    def step(carry: Any, chosen: Any) -> tuple[Any, None]:
        params, state = carry
        gradients = jax.grad(tasks.loss, argnums=1)(network, params, rows.take(chosen))
        updates, state = optimizer.update(gradients, state, params)
        return (optax.apply_updates(params, updates), state), None

    def epoch(carry: Any, order: Any) -> tuple[Any, Any]:
        (params, state), _ = jax.lax.scan(step, carry, order)
        return (params, state), learners.average(params)

    start = learners.replicate((params, optimizer.init(params)), num_learners)
    return jax.lax.scan(epoch, start, order)[1]


def train_by_clocks(
    task: Task, trace: Trace, *, batch: int, steps: int, rate: float, seed: int
) -> dict[str, Any]:
    """Trains in the order of a trace, with a schedule that spans `steps` of all learners.

    Returns the test "losses" of the mean weights at some "times".
    """
    key, num_learners = jax.random.key(seed), trace.num_learners
    # Every learner gets as many batches as the fastest one needs.
    updates = max(1, asynchrony.traces.summarize(trace).updates.max())
    shape = num_learners, updates, batch // num_learners
    order = np.random.default_rng(seed).integers(len(task.train.y), size=shape)
    batches = jax.device_put(task.train.take(order))
    params = learners.replicate(task.network.init(key), num_learners)
    gradient, sgd = _learner(task.network, rate, steps)
    state, times, losses = None, [], []
    for part in _cut(trace):
        state, _ = asynchrony.replay(part, gradient, sgd, params, key, batches=batches, state=state)
        times.append(part.time[-1])
        losses.append(tasks.loss(task.network, learners.average(state.params), task.test))
    return {"losses": losses, "times": times}


@functools.cache  # `replay` compiles anew for new functions
def _learner(network: TaskModel, rate: float, steps: int) -> tuple[Any, Any]:
    """Returns a learner's function of gradients, and its optimizer."""

    def gradient(params: Any, batch: Rows, key: jax.Array) -> Any:
        return jax.grad(tasks.loss, argnums=1)(network, params, batch)

    return gradient, optax.sgd(lambda step: rate * schedule(EPOCHS * step / steps))


def _cut(trace: Trace) -> list[Trace]:
    """Cuts a trace into parts; all but the first have one length, which is compiled once."""
    number = len(trace.time)
    length = -(-number // _POINTS)
    ends = range(number, 0, -length)[::-1]  # counted from the last event
    columns = [name for name in Trace._fields if name not in ("num_learners", "matrices")]
    parts = (slice(max(end - length, 0), end) for end in ends)
    return [trace._replace(**{x: getattr(trace, x)[part] for x in columns}) for part in parts]
