"""Training loops whose checkpoint folders a release has stored; `stored_loops_test.py` resumes.

loops/full, loops/shared_only   of `Checkpointer` and `diloco`, written by two processes
loops/fit-stopped               of `fit`, whose data loader failed between two checkpoints
"""

import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer
from gossamer.core import processes, training
from gossamer.core.jax_tools import global_arrays

BATCH = np.random.default_rng(0).normal(size=(8, 32)).astype(np.float32)
SAVED_STEPS = {"full": 3, "shared_only": 4}  # in the middle of a round, and at its end
LATER_STEPS = 3


def start(num_nodes):
    """Returns the jitted step, and a first state with every kind of leaf that the release saved."""
    mesh = gossamer.make_mesh((num_nodes,), ("data",))
    optimizer = gossamer.across_nodes(gossamer.diloco(2e-2, sync_every=2), mesh)

    def train_step(weights, opt_state, batch):
        gradient = jax.grad(lambda w: jnp.mean((batch @ w - batch) ** 2))(weights)
        updates, opt_state = optimizer.update(gradient, opt_state, weights)
        return optax.apply_updates(weights, updates), opt_state

    jitted = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
    everywhere = jax.NamedSharding(mesh, jax.P())
    batch = global_arrays.put(BATCH, jax.NamedSharding(mesh, jax.P("data")))

    def step(state):
        weights, opt_state = jitted(state["weights"], state["opt_state"], batch)
        advanced = {name: state[name] + 1 for name in ("position", "loss", "counts")}
        return jax.block_until_ready(
            state | advanced | {"weights": weights, "opt_state": opt_state}
        )

    weights = global_arrays.put(np.zeros((32, 32), np.float32), everywhere)
    state = {"weights": weights, "opt_state": optimizer.init(weights)}
    state |= {"key": global_arrays.put(jax.random.key(num_nodes), everywhere)}
    return step, state | {"position": 0, "loss": 0.5, "counts": np.zeros(3, np.int64)}


def train(name, num_nodes, num_steps):
    """Trains or resumes in a folder of `SAVED_STEPS`; returns the first step and the last state."""
    step, state = start(num_nodes)
    options = {"every_seconds": 1e-12, "sync_every": 2} if name == "shared_only" else {}
    with training.Checkpointer(f"loops/{name}", shared_only=bool(options), **options) as saver:
        first_step, state = saver.restore(state)
        for number in range(first_step, num_steps):
            state = step(state)
            saver.step(number + 1, state)
    return first_step, state


def mean_weights(state):
    return np.asarray(gossamer.mean_model(state["weights"], state["opt_state"]))


class Digits:
    """Yields 1, 2, 3, ... with grain's `get_state`, and fails as its worker does."""

    def __init__(self, fails_after=None):
        self._position, self._fails_after = 0, fails_after

    def __next__(self):
        if self._position == self._fails_after:
            raise RuntimeError("a worker died")
        self._position += 1
        return self._position

    def get_state(self):
        return {"position": self._position}

    def set_state(self, state):
        self._position = state["position"]


def append_digits(batches):
    options = {"num_steps": 6, "checkpoint_every": 3, "log_every": 6, "show_progress": False}

    def append(number, digit):
        return 10 * number + digit, {}

    return training.fit(append, jnp.int32(0), batches, run_folder="loops/fit-stopped", **options)


def write():
    """Writes the three folders, and the mean weights when saved and after `LATER_STEPS`."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"localhost:{probe.getsockname()[1]}"
    variables = os.environ | {"JAX_NUM_CPU_DEVICES": "1"}
    hosts = [
        subprocess.Popen([sys.executable, "-m", __name__, f"{address},2,{index}"], env=variables)
        for index in range(2)
    ]
    assert [host.wait(600) for host in hosts] == [0, 0]
    with contextlib.suppress(RuntimeError):
        append_digits(Digits(fails_after=5))


def _write_as_one_host():
    for name, num_steps in SAVED_STEPS.items():
        train(name, 2, num_steps)
        step, template = start(2)
        state = gossamer.from_checkpoint(f"loops/{name}/{num_steps}", template)
        saved = mean_weights(state)
        for _ in range(LATER_STEPS):
            state = step(state)
        later = mean_weights(state)
        if processes.is_first():
            np.savez(Path("loops", f"{name}.npz"), saved=saved, later=later)


if __name__ == "__main__":
    processes.join(sys.argv[1])
    _write_as_one_host()
