"""Our contenders, built as the training commands build them."""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import learners, processes
from ...core.asynchrony import runtime, simulation
from ...core.training import asynchronous, distribute, loop
from ...language.config import MINILM
from ...language.hub import minilm
from ...language.networks import Encoder
from . import task
from .methods import Method


class Learners:
    """Synchronous learners: devices of this process, or one in each process."""

    def __init__(self, method: Method, table: str, number: int, steps: int, seed: int):
        rows = task.read(table, "train")
        optimizer, self._step = _program(method, number, steps)
        self._place = functools.partial(learners.place, num_learners=number, engine="shard_map")
        self._draw = functools.partial(task.draw_batch, rows, number, seed, slice(None))
        state = loop.init_state(_first_params(rows, seed), optimizer, jax.random.key(seed))
        copies = jax.tree.map(
            lambda x: np.broadcast_to(x, (number, *x.shape)), state._replace(key=None)
        )
        self._state = self._place(copies._replace(key=jax.random.split(state.key, number)))

    def step(self, number: int) -> float:
        """Takes a step; returns the loss of this process's first learner."""
        stepped = self._step(self._state, self._place(self._draw(number)))
        self._state, metrics = jax.block_until_ready(stepped)
        return float(np.ravel(processes.local(metrics["loss"]))[0])

    def accuracy(self, rows: task.Batch) -> float:
        """Of the mean of the learners."""
        return _accuracy(self._state.params, rows)


def train_asynchronously(
    method: Method, table: str, number: int, stops: dict[int, task.Batch], seed: int
) -> Iterator[float]:
    """Accuracies of learners in threads, by updates per learner and the rows to score then."""
    threads, state = open_runtime(runtime.Threads, method, table, number, max(stops), seed)
    snapshots = []
    with threads:
        threads.start(state)
        for stop in stops:
            threads.advance(number * stop)
            snapshots.append(threads.snapshot().state.params)
    return map(_accuracy, snapshots, stops.values())


def open_runtime(
    kind: Callable[..., runtime.Runtime],
    method: Method,
    table: str,
    number: int,
    steps: int,
    seed: int,
) -> tuple[runtime.Runtime, Any]:
    """An asynchronous runtime, and the state to start it with."""
    rows, optimizer = task.read(table, "train"), _program(method, number, steps)[0]
    opened = kind(
        _gradient,
        optimizer,
        jax.random.key(seed),
        dataclasses.replace(method.learners, number=number).build(),
        batches=functools.partial(task.draw_batch, rows, number, seed),
        num_updates=number * steps,
        has_aux=True,
        seed=seed,
    )
    params = learners.replicate(_first_params(rows, seed), number)
    return opened, simulation.init_state(params, optimizer)


@functools.cache
def _program(method: Method, number: int, steps: int) -> tuple[Any, Callable[..., Any]]:
    """The optimizer and the synchronous step."""
    rates = task.learning_rates(steps, method.peak)
    optimizer = distribute.learner_optimizer(
        lambda rate: optax.adamw(rate(), *task.BETAS, weight_decay=task.WEIGHT_DECAY),
        lambda: lambda step: jnp.asarray(rates)[step],
        dataclasses.replace(method.learners, number=number),
        method.compression,
        num_steps=steps,
    )
    step = loop.train_step(_loss, optimizer, axis_name="learner", global_messages=False)
    return optimizer, learners.parallelize(step, number, engine="shard_map", donate_argnums=0)


def _first_params(rows: task.Batch, seed: int) -> Any:
    return {"encoder": minilm.load_minilm(task.WIDTH).params, "head": task.draw_head(rows, seed)}


@jax.jit
def _logits(params: Any, batch: Any) -> jax.Array:
    encoder = Encoder(MINILM, len(params["encoder"]["tokens"]))
    states = encoder.apply(
        {"params": params["encoder"]}, batch["ids"], positions=batch["positions"]
    )
    return batch["pool"] @ states @ params["head"]


def _loss(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    del key
    losses = optax.softmax_cross_entropy(_logits(params, batch), batch["targets"])
    return jnp.sum(losses) / len(batch["ids"]), {}


_gradient = asynchronous.gradient_of(_loss)


def _accuracy(params: Any, rows: task.Batch) -> float:
    mean = jax.tree.map(lambda x: jnp.asarray(np.asarray(x).mean(0)), params)  # on one device
    return task.accuracy(lambda batch: np.asarray(_logits(mean, batch)), rows)
