"""A machine as a peer of `gossamer.join`, written as the guide has it."""

import dataclasses
import functools
import itertools
import sys
import time
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ...core.asynchrony.peers.peer import join
from ...core.training import host_memory
from .._links import jax_model, task
from .machine import FIRST, HEAD_PORT, Machine

MEETING_POINT = [
    *(sys.executable, "-c", "from gossamer.cli.main import main; main()"),
    *("head", "--host", FIRST, "--port", str(HEAD_PORT)),
]


def train(machine: Machine) -> None:
    """Trains until all peers together have made the updates of the run."""
    job, run = machine.job, machine.job.run
    rows = task.read(job.rows, "train")
    rates = task.learning_rates(job.task, run.steps, run.learning_rate).astype("f4")

    def optimizer(rate: Any) -> optax.GradientTransformation:
        return optax.adamw(rate, *task.BETAS, weight_decay=task.WEIGHT_DECAY)

    def loss(params: Any, batch: task.Batch) -> jax.Array:
        logits = jax_model.logits(params, batch)
        return -jnp.sum(batch["targets"] * jax.nn.log_softmax(logits)) / len(logits)

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def step(params: Any, state: Any, batch: task.Batch, rate: Any) -> tuple[Any, Any, jax.Array]:
        value, gradients = jax.value_and_grad(loss)(params, batch)
        updates, state = optimizer(rate).update(gradients, state, params)
        return optax.apply_updates(params, updates), state, value

    if job.task.is_fine_tuning:
        host_memory.keep_freed_memory(1 / 8)  # as the other methods do
    params: Any = jax.device_put(jax_model.first_weights(job.task, rows, job.seeds[0]))
    state = jax.jit(optimizer(1.0).init)(params)
    with join("letters", f"{FIRST}:{HEAD_PORT}") as peer:
        if job.task.is_fine_tuning:  # Adam's moments would treble what a newcomer waits for.
            params, _ = peer.start(params, None)
        else:
            params, state = peer.start(params, state)
        mixing = 0.0  # seconds of the last `mix`
        for number in itertools.count():
            if (common_step := peer.progress // run.number) >= run.steps:
                break
            batch = machine.draw_batch(rows, number)
            params, state, value = step(params, state, batch, rates[common_step])
            machine.compute(loss=float(value), mixing=mixing, **dataclasses.asdict(peer.status))
            begin = time.perf_counter()
            params = jax.block_until_ready(peer.mix(params, state))
            mixing = time.perf_counter() - begin
        machine.finish(peer.average())
