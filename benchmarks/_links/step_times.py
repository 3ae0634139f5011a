"""The two parts of a training's time: a node's steps, and the exchanges of four hosts.

They are timed apart, so that a machine needs no core for each node.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

from gossamer.core.replicas import reductions

from ...core import learners, processes
from ...core.gradient_compression import four_bits
from . import transformer, worker
from .scratch_tasks import TASKS
from .simulation import NODES, STEPS
from .tunable import AXIS, METHODS, ROUND

_EXCHANGES = 5  # that are timed, after a first one


def time_steps(size: str, names: list[str]) -> dict[str, dict[str, float]]:
    """Returns each method's seconds to "compile", and of a mean "step"; they run by turns."""
    task, dimensions = TASKS[size], transformer.SIZES[size]
    shape = task.batch // NODES, dimensions.context + 1
    rows = np.random.default_rng(0).integers(dimensions.vocabulary, size=shape)

    def prepare(name: str) -> tuple[Any, Any]:
        optimizer, weights = METHODS[name].build(METHODS[name].start, STEPS), task.draw_weights(0)

        def step(weights: Any, state: Any) -> Any:
            gradients = jax.grad(task.loss)(jax.tree.map(lambda x: x[0], weights), rows)
            update = jax.vmap(optimizer.update, in_axes=(None, 0, 0), axis_name=AXIS)
            updates, state = update(gradients, state, weights)
            return optax.apply_updates(weights, updates), state

        start = jax.jit(lambda x: learners.replicate((x, optimizer.init(x)), 1))(weights)
        return jax.jit(step, donate_argnums=(0, 1)), start

    running = {name: prepare(name) for name in names}
    seconds = {name: [] for name in names}
    for _ in range(1 + ROUND):  # the first step compiles, and one of the others is an outer step
        for name, (step, state) in running.items():
            start = time.perf_counter()
            running[name] = step, jax.block_until_ready(step(*state))
            seconds[name].append(time.perf_counter() - start)
    return {name: {"compile": x[0], "step": float(np.mean(x[1:]))} for name, x in seconds.items()}


def time_exchanges(num_weights: int, link: worker.Link) -> dict[str, float]:
    """Returns the median seconds of a mean in "float32" and in "four bits"; it needs root."""
    return worker.launch(__name__, num_weights, NODES, link, {})[1]


def _work(num_weights: int, index: int, result: str) -> None:
    """One host, which sends all weights as one message."""
    processes.join(f"{worker.FIRST},{NODES},{index}")
    vectors = np.random.default_rng(0).standard_normal((NODES, num_weights), np.float32)
    vectors = learners.place(vectors, NODES, engine="shard_map")
    means = {
        "float32": lambda x: reductions.mean_over_learners(x, "learner"),
        "four bits": lambda x: four_bits.mean_of_vector(x, "learner"),
    }
    found = {}
    for name, mean in means.items():
        exchange, ends = learners.parallelize(mean, NODES, engine="shard_map"), []
        for _ in range(1 + _EXCHANGES):
            jax.block_until_ready(exchange(vectors))
            ends.append(time.perf_counter())
        found[name] = float(np.median(np.diff(ends)))
    if index == 0:
        Path(result).write_text(json.dumps(found))


if __name__ == "__main__":
    _work(*json.loads(sys.argv[1]))
