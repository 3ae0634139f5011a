"""Compares training methods by startup CPU time, through the first two steps on two nodes.

    python benchmarks/learners/start_up.py

The model is the Transformer of `from_scratch`. Making the optimizer's state, tracing and compiling
count, and importing JAX does not. The second step counts since it may be compiled anew. Each method
runs in a process of its own, without a cache of compiled programs.
"""

import argparse
import multiprocessing
import time

import jax
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._links import transformer

METHODS = "dense", "diloco", "low_rank_adamw"


def main() -> None:
    parser = argparse.ArgumentParser(description="Start-up of a training across nodes.")
    parser.add_argument("--methods", nargs="+", default=METHODS, choices=METHODS)
    parser.add_argument("--devices-per-node", type=int, default=1)
    options = parser.parse_args()
    for method in options.methods:
        with multiprocessing.get_context("spawn").Pool(1) as process:
            init, first, second = process.apply(measure, (method, options.devices_per_node))
        parts = f"init {init:.1f}, first step {first:.1f}, second step {second:.1f}"
        print(f"{method}: {init + first + second:.1f} s ({parts})", flush=True)


def measure(method: str, devices_per_node: int) -> list[float]:
    """Returns the seconds of the optimizer's ``init`` and of two steps."""
    jax.config.update("jax_enable_compilation_cache", False)
    jax.config.update("jax_num_cpu_devices", 2 * devices_per_node)
    mesh = jax.sharding.Mesh(np.array(jax.devices("cpu")).reshape(2, -1), ("learner", "fsdp"))
    weights = jax.device_put(transformer.draw_weights(0), jax.NamedSharding(mesh, jax.P()))
    vocabulary, context = len(weights["embedding"]), transformer.SIZES["large"].context
    rows = np.random.default_rng(0).integers(0, vocabulary, (16, context + 1))
    rows = jax.device_put(rows, jax.NamedSharding(mesh, jax.P(mesh.axis_names)))

    def step(weights, state, rows):
        gradients = jax.grad(transformer.loss)(weights, rows)
        updates, state = optimizer.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), state

    times = [time.process_time()]
    if method == "dense":
        optimizer, jitted = optax.adamw(1e-3), jax.jit(step)
    else:
        optimizer = gossamer.across_nodes(getattr(gossamer, method)(1e-3), mesh)
        jitted = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    state = jax.block_until_ready(optimizer.init(weights))
    times.append(time.process_time())
    for _ in range(2):
        weights, state = jax.block_until_ready(jitted(weights, state, rows))
        times.append(time.process_time())
    return np.diff(times).tolist()


if __name__ == "__main__":
    plain_errors.run(main)
