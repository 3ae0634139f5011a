"""A machine as a peer of `gossamer.join`, written as the guide has it."""

import itertools
import sys
import time
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ...core.asynchrony.peer import join
from .._links import task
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
        logits = task.predict_letters(params, batch["ids"], jax.nn.relu)
        return -jnp.sum(batch["targets"] * jax.nn.log_softmax(logits)) / len(logits)

    @jax.jit
    def step(params: Any, state: Any, batch: task.Batch, rate: Any) -> tuple[Any, Any, jax.Array]:
        value, gradients = jax.value_and_grad(loss)(params, batch)
        updates, state = optimizer(rate).update(gradients, state, params)
        return optax.apply_updates(params, updates), state, value

    params: Any = task.draw_weights(job.task, rows, seed=0)
    state = jax.jit(optimizer(1.0).init)(params)
    with join("letters", f"{FIRST}:{HEAD_PORT}") as peer:
        params, state = peer.start(params, state)
        mixing = 0.0  # seconds of the last `mix`
        for number in itertools.count():
            if (common_step := peer.progress // run.number) >= run.steps:
                break
            batch = machine.draw_batch(rows, number)
            params, state, value = step(params, state, batch, rates[common_step])
            machine.compute(peers=peer.num_peers, loss=float(value), mixing=mixing)
            begin = time.perf_counter()
            params = jax.block_until_ready(peer.mix(params, state))
            mixing = time.perf_counter() - begin
        machine.finish(peer.average())
