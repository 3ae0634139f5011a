"""Compares an Adam step's compile time across communication methods, with many small arrays.

    taskset -c 1 python benchmarks/learners/compile_time.py

Eight learners, simulated or with a device each.  The arrays are those of layers with a norm and
three matrices; the gradient is given.  Tracing counts, and the time is that of the processor.
"""

import argparse
import itertools
import time
from typing import Any

import jax
import optax

from gossamer.benchmarks._harness import plain_errors
from gossamer.core import gossip, learners
from gossamer.core.gossip import topology
from gossamer.core.gradient_compression import scalecom

LEARNERS = 8
SHAPES = (64,), (64,), (32, 32), (64, 64), (48, 128)


def main() -> None:
    parser = argparse.ArgumentParser(description="Time of compiling for many small arrays.")
    parser.add_argument("--arrays", type=int, default=500)
    parser.add_argument("--engine", default="vmap", choices=("vmap", "shard_map"))
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", LEARNERS)
    shapes = itertools.islice(itertools.cycle(SHAPES), options.arrays)
    params = [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]
    adam = optax.adam(1e-3)
    for name, optimizer in {
        "Adam alone": adam,
        "ring": gossip.dpsgd(adam, topology.ring(LEARNERS), order="awc"),
        "random ring": gossip.dpsgd(adam, topology.random_ring(LEARNERS, seed=0), order="awc"),
        "ScaleCom": optax.chain(scalecom(100), adam),
    }.items():
        print(f"{name}: {measure(optimizer, params, options.engine):.1f} s", flush=True)


def measure(optimizer: Any, params: Any, engine: Any) -> float:
    """Seconds for the step of an optimizer."""

    def step(params, state, gradients):
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    arguments = jax.eval_shape(
        lambda params: learners.replicate((params, optimizer.init(params), params), LEARNERS),
        params,
    )
    start = time.process_time()
    jax.jit(learners.parallelize(step, LEARNERS, engine=engine)).lower(*arguments).compile()
    return time.process_time() - start


if __name__ == "__main__":
    plain_errors.run(main)
