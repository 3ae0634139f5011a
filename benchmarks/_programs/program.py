"""A function with its arguments, and that of a training step."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from ...core import training
from ...core.gossip import gossip, topology

SGD = optax.sgd(0.1, momentum=0.9)


class Budget(NamedTuple):
    """The most that a program may take on a GPU, by the compiler's count."""

    kernels: int
    temporary_bytes: int


class Program(NamedTuple):
    """What runs on one device."""

    function: Callable[..., Any]
    arguments: Callable[[jax.Array], tuple[Any, ...]]  # of a random key; can be traced
    of_learner: bool = False  # runs under `parallelize`
    is_precise: bool = False  # promises products in the full precision of their dtype
    needs_float64: bool = False
    budget: Budget | None = None  # of a program that is to run as Pallas kernels


def step(
    loss: Callable[..., Any],
    start: Callable[[jax.Array], tuple[Any, ...]],
    n: int,
    optimizer: optax.GradientTransformation | None = None,
    **options: Any,
) -> Program:
    """The step of one of n learners, by default on a ring; it returns the change of the weights.

    `start` draws parameters, a batch, and statistics if the loss has them.
    """
    optimizer = optimizer or gossip.dpsgd(SGD, topology.ring(n), order="awc")
    train = training.train_step(
        loss, optimizer, axis_name="learner", global_messages=False, **options
    )

    def function(state: training.TrainState, batch: Any) -> Any:
        after, metrics = train(state, batch)
        change = optax.tree.sub(after.params, state.params)
        return change, after.opt_state, after.statistics, metrics

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        params, batch, *statistics = start(key)
        return training.init_state(
            params, optimizer, key, statistics=next(iter(statistics), ())
        ), batch

    return Program(function, arguments, of_learner=True)
