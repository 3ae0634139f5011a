"""Our contenders, built as the training commands build them."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import learners, processes
from ...core.gradient_compression.error_feedback import ErrorFeedbackState
from ...core.jax_tools import global_arrays
from ...core.training import distribute, host_memory, loop
from . import jax_model, task
from .job import Job, Run
from .methods import METHODS


def join(address: str, number: int, index: int) -> None:
    """Makes this process one of a cluster; a single one simulates all learners."""
    host_memory.keep_freed_memory(1 / 8)
    if number > 1:
        processes.join(f"{address},{number},{index}")


class Learners:
    """Synchronous learners: simulated in this process, or one in each process."""

    def __init__(self, job: Job, rows: task.Batch, seed: int):
        number, self._is_shared = job.run.number, _shares_weights(job.run)
        optimizer, self._step = _program(job.task, job.run)
        self._place = functools.partial(learners.place, num_learners=number, engine="auto")
        params = jax_model.first_weights(job.task, rows, seed)
        state = loop.init_state(params, optimizer, jax.random.key(seed))
        if self._is_shared:

            def spread(axis: int | None, part: Any) -> Any:
                if axis is None:
                    return jax.tree.map(jnp.copy, part)  # the step would donate MiniLM itself
                return learners.replicate(part, number)

            self._state = jax.tree.map(spread, _axes(state), state, is_leaf=lambda x: x is None)
            return
        copies = jax.tree.map(
            lambda x: np.broadcast_to(x, (number, *x.shape)),
            state._replace(key=None),  # pyright: ignore[reportArgumentType]
        )
        self._state = self._place(copies._replace(key=jax.random.split(state.key, number)))

    def step(self, number: int, batch: task.Batch) -> float:
        """Takes a step; returns the loss of this process's first learner."""
        del number
        self._state, metrics = jax.block_until_ready(self._step(self._state, self._place(batch)))
        return float(np.ravel(global_arrays.local(metrics["loss"]))[0])

    def save(self) -> Any:
        """The state of this process's learner, for `restore`."""
        return jax.tree.map(global_arrays.local, self._state._replace(key=None))

    def restore(self, saved: Any) -> None:
        """Goes on from a state; all processes must call it."""
        number = len(self._state.step)
        rows = jax.tree.map(lambda x: np.broadcast_to(x, (number, *x.shape[1:])), saved)
        self._state = self._place(rows)._replace(key=self._state.key)

    def weights(self) -> dict[str, Any]:
        """Those of this process's learner."""
        return jax.tree.map(lambda x: global_arrays.local(x)[0], self._state.params)

    def logits(self) -> Callable[[task.Batch], Any]:
        """The predictions of the mean of the learners."""
        params = self._state.params
        mean = params if self._is_shared else learners.average(params)
        return functools.partial(jax_model.logits, mean)


def _shares_weights(run: Run) -> bool:
    """Whether learners are simulated and stay equal, so that one copy of the weights will do."""
    scheme = METHODS[run.method].compression.scheme
    return scheme in ("sparse", "low_rank", "low_rank_adamw") and not processes.are_several()


def _axes(state: Any) -> Any:
    """For ``jax.vmap``: what is each learner's own in a state whose weights are shared."""

    def is_feedback(node: Any) -> bool:
        return isinstance(node, ErrorFeedbackState)

    own_residual: Any = ErrorFeedbackState._make((None, 0, None))
    axes = jax.tree.map(
        lambda x: own_residual if is_feedback(x) else None, state, is_leaf=is_feedback
    )
    return axes._replace(skipped=0)


@functools.cache
def _program(kind: task.Task, run: Run) -> tuple[Any, Callable[..., Any]]:
    """The optimizer and the step."""
    method = METHODS[run.method]
    period = run.steps if method.is_alone else run.period or method.learners.local_steps
    rates = task.learning_rates(kind, run.steps, run.learning_rate)

    def rule(rate: distribute.Rate, optimizers: Any = optax) -> optax.GradientTransformation:
        return optimizers.adamw(rate(), *task.BETAS, weight_decay=task.WEIGHT_DECAY)

    def loss(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        del key
        total = -jnp.sum(batch["targets"] * jax.nn.log_softmax(jax_model.logits(params, batch)))
        return total * run.number / kind.rows, {}

    optimizer = distribute.learner_optimizer(
        rule,
        lambda: lambda step: jnp.asarray(rates)[step],
        dataclasses.replace(method.learners, number=run.number, local_steps=period),
        method.compression,
        num_steps=run.steps,
    )
    step = loop.train_step(loss, optimizer, axis_name="learner", global_messages=False)

    def step_with_shared_weights(state: Any, batch: Any) -> Any:
        axes = _axes(state), 0
        return jax.vmap(step, axes, axes, axis_name="learner")(state, batch)

    if _shares_weights(run):
        return optimizer, jax.jit(step_with_shared_weights, donate_argnums=0)
    return optimizer, learners.parallelize(step, run.number, engine="auto", donate_argnums=0)
