"""A small training that resumes from its latest checkpoint, here or in a cluster of processes.

python regression.py ADDRESS NUM_PROCESSES INDEX FOLDER LAST_STEP [STEP_AT_WHICH_IT_IS_KILLED]
"""

import json
import os
import signal
import sys

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp

import gossamer
from gossamer.core import processes
from gossamer.core.jax_tools import global_arrays

WIDTH, ROWS = 32, 96  # The kernel is just large enough to be compressed.
TRUTH = 0.02 * np.random.default_rng(0).normal(size=(WIDTH, WIDTH)).astype(np.float32)
SAVE_EVERY = 10  # steps, so that checkpoints fall inside the rounds of `local_and_sparse`


def local_and_sparse():
    """Nodes with weights, moments and residuals of their own."""
    return gossamer.local_steps(optax.adam(1e-3), 3, gossamer.scalecom(4), momentum=0.0)


def draw_rows(step):
    return np.random.default_rng(step + 1).normal(size=(ROWS, WIDTH)).astype(np.float32)


def squared_error(weights, rows):
    return ((rows @ (weights["kernel"] - TRUTH) + weights["bias"][None]) ** 2).mean()


class Training:
    def __init__(self, optimizer, num_nodes, devices_per_node=1, loss=squared_error):
        self.mesh = gossamer.make_mesh((num_nodes, devices_per_node), ("data", "fsdp"))
        optimizer = gossamer.across_nodes(optimizer, self.mesh)

        def init():
            weights = {"kernel": np.zeros_like(TRUTH), "bias": np.zeros_like(TRUTH[0])}
            weights = jax.tree.map(lambda x: self.put(x, "fsdp"), weights)
            return weights, optimizer.init(weights)

        def step(weights, state, rows):
            value, gradients = jax.value_and_grad(loss)(weights, rows)
            updates, state = optimizer.update(gradients, state, weights)
            return (optax.apply_updates(weights, updates), state), value

        self.first_state = init()
        self.step = jax.jit(gossamer.per_node(step, self.mesh, batch="rows"))

    def put(self, array, *spec):
        return global_arrays.put(array, jax.NamedSharding(self.mesh, jax.P(*spec)))

    def train(self, state, steps, draw=draw_rows):
        """The state after the steps of these numbers, and their losses."""
        losses = []
        for number in steps:
            state, loss = jax.block_until_ready(self.step(*state, self.put(draw(number), "data")))
            losses.append(float(loss))
        return state, losses


def main(address, num_processes, index, folder, last_step, killed_at=None):
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    jax.config.update("jax_disable_most_optimizations", True)
    processes.join(f"{address},{num_processes},{index}")
    training = Training(local_and_sparse(), int(num_processes), 2)
    with ocp.CheckpointManager(folder) as manager:
        state, first_step = training.first_state, manager.latest_step() or 0
        if first_step:
            state = gossamer.from_checkpoint(f"{folder}/{first_step}", state)
        for step in range(first_step, int(last_step)):
            if str(step) == killed_at:
                os.kill(os.getpid(), signal.SIGKILL)
            state, (loss,) = training.train(state, [step])
            print(json.dumps({"step": step, "loss": loss}), flush=True)
            if (step + 1) % SAVE_EVERY == 0:
                manager.save(step + 1, args=ocp.args.StandardSave(state))
                manager.wait_until_finished()


if __name__ == "__main__":
    main(*sys.argv[1:])
