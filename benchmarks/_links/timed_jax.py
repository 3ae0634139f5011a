"""One host of a timed training in JAX: with the README's lines, or with dense gradients."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

import gossamer

from ...core import processes
from ...core.jax_tools import global_arrays
from . import timed_run, transformer, worker
from .timed_run import NUM_HOSTS, Job, Record


def build_diloco(mesh: jax.sharding.Mesh, steps: int) -> tuple[Any, Callable[..., Any]]:
    """Returns the optimizer and the step; a test checks that the lines are the README's."""

    def train_step(params: Any, state: Any, batch: jax.Array) -> Any:
        loss, gradients = jax.value_and_grad(transformer.loss)(params, batch)
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    schedule = optax.linear_schedule(1e-2, 0, steps)
    tx = gossamer.diloco(schedule, weight_decay=0.1, sync_every=steps // 20)
    tx = gossamer.across_nodes(tx, mesh)
    step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch", local_metrics=True))
    return tx, step


def build_dense(mesh: jax.sharding.Mesh, steps: int) -> tuple[Any, Callable[..., Any]]:
    """Returns AdamW and its step, which sends the gradients in bfloat16, as one message."""
    tx = optax.adamw(optax.linear_schedule(1e-2, 0, steps), weight_decay=0.1)
    specs = {"in_specs": (jax.P(), jax.P(), jax.P("data")), "out_specs": jax.P()}

    @jax.jit
    @functools.partial(jax.shard_map, mesh=mesh, check_vma=False, **specs)
    def step(params: Any, state: Any, batch: jax.Array) -> Any:
        # On CPUs, each array of a collective costs its own round trips, so all go into one.
        local, unravel = ravel_pytree(jax.value_and_grad(transformer.loss)(params, batch))
        loss, gradients = unravel(_mean_in_bfloat16(local))
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    return tx, step


def _mean_in_bfloat16(vector: jax.Array) -> jax.Array:
    """Averages by a swap, which two hosts do with an all-reduce's bytes and half its latency."""
    # As integers, since XLA for CPUs would widen bfloat16 to float32 for the collective.
    message = jax.lax.bitcast_convert_type(vector.astype(jnp.bfloat16), jnp.uint16)
    received = jax.lax.bitcast_convert_type(jax.lax.all_gather(message, "data"), jnp.bfloat16)
    return received.astype(vector.dtype).mean(axis=0)


def train(job: Job, host: int) -> list[Record]:
    """Trains, and records the first step and every `record_every`-th."""
    processes.join(f"{worker.FIRST},{NUM_HOSTS},{host}")
    mesh = gossamer.make_mesh((NUM_HOSTS,), ("data",))
    weights, batches = job.read_inputs(host)
    tx, step = {"diloco": build_diloco, "dense": build_dense}[job.method](mesh, job.steps)
    params = jax.tree.map(lambda x: global_arrays.put(x, jax.NamedSharding(mesh, jax.P())), weights)
    state, records = tx.init(params), []
    by_host = jax.NamedSharding(mesh, jax.P("data"))
    for steps_done, rows in enumerate(batches, start=1):
        batch = jax.make_array_from_process_local_data(by_host, rows)
        params, state, loss = step(params, state, batch)
        float(loss)  # as a script that logs would
        if steps_done == 1 or steps_done % job.settings["record_every"] == 0:
            records.append(timed_run.record(steps_done, jax.tree.map(np.array, params)))
    return records


if __name__ == "__main__":
    timed_run.work(train)
