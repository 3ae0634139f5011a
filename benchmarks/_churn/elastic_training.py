"""The training function of docs/two_machines.md, with the letter MLP and a log of its steps."""

import functools
import json
import os
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import mesh_nodes, training
from ...core.gradient_compression import diloco
from .._links import jax_model, task

NUM_HOSTS, SYNC_EVERY = 3, 14
# One, two and three hosts all divide the batch.
TASK = task.describe(Path("letters"))._replace(rows=252)
LOG, HANG, RESULT = "steps.jsonl", "hang", "result.json"  # files in the folder of a run


class Settings(NamedTuple):
    """Options of a run."""

    data: str  # the folder of `task.prepare`
    steps: int = 1120
    pause: float = 0.1  # seconds in each step, as if an accelerator were working
    every_seconds: float = 10.0
    timeout: float = 20.0
    node_timeout: float = 15.0


class Model:
    """The step, the data and the validation loss, on a mesh of `num_nodes`."""

    def __init__(self, settings: Settings, num_nodes: int, inner: Any = "muon"):
        self._mesh = mesh_nodes.make_mesh((num_nodes,), ("data",))
        self._train, self._validation = (task.read(settings.data, x) for x in ("train", "dev"))
        rates = np.float32(task.learning_rates(TASK, settings.steps, TASK.learning_rate))
        optimizer = diloco(lambda i: jnp.asarray(rates)[i], inner=inner, sync_every=SYNC_EVERY)
        self._optimizer = mesh_nodes.across_nodes(optimizer, self._mesh)
        self._step = jax.jit(mesh_nodes.per_node(self._update, self._mesh, batch="batch"))

    def init(self, seed: int) -> Any:
        """Returns the weights and the optimizer state of a new run."""
        weights = task.draw_weights(TASK, self._train, seed)
        weights = jax.device_put(weights, jax.NamedSharding(self._mesh, jax.P()))
        return weights, self._optimizer.init(weights)

    def advance(self, state: Any, step: int, seed: int) -> Any:
        """Takes a step, on the same examples with any number of hosts."""
        shares = task.draw_batch(TASK, self._train, jax.process_count(), seed, step)
        local = {name: x[jax.process_index()] for name, x in shares.items()}
        sharding = jax.NamedSharding(self._mesh, jax.P("data"))
        batch = jax.make_array_from_process_local_data(sharding, local)
        return jax.block_until_ready(self._step(*state, batch))

    def validate(self, state: Any) -> float:
        """Returns the validation loss of the mean model."""
        weights = jax.device_get(mesh_nodes.mean_model(*state))
        logits = functools.partial(jax_model.logits, weights)
        return task.score(TASK, logits, self._validation)["loss"]

    def _update(self, weights: Any, opt_state: Any, batch: Any) -> Any:
        def loss(weights: Any) -> jax.Array:
            logits = jax_model.logits(weights, batch)
            return -jnp.sum(batch["targets"] * jax.nn.log_softmax(logits)) / len(logits)

        updates, opt_state = self._optimizer.update(jax.grad(loss)(weights), opt_state, weights)
        return optax.apply_updates(weights, updates), opt_state


def train(settings: Settings, folder: Path) -> float:
    """Runs in every worker; returns the validation loss."""
    model = Model(settings, jax.process_count())
    with training.Checkpointer(
        folder / "checkpoints",
        every_seconds=settings.every_seconds,
        timeout=settings.timeout,
        start_timeout=600,
    ) as checkpointer:
        first_step, state = checkpointer.restore(model.init(seed=0))
        for step in range(first_step, settings.steps):
            _hang_if_asked(folder)
            time.sleep(settings.pause)
            state = model.advance(state, step, seed=0)
            if jax.process_index() == 0:
                _log_step(folder, step)
            checkpointer.step(step + 1, state)
    return model.validate(state)


def _hang_if_asked(folder: Path) -> None:
    """Blocks the last worker once, as a data loader does that has lost its server."""
    if jax.process_index() == jax.process_count() - 1 and (folder / HANG).exists():
        (folder / HANG).unlink()
        time.sleep(10**6)


def _log_step(folder: Path, step: int) -> None:
    entry = {"time": time.time(), "step": step, "workers": jax.process_count(), "life": os.getpid()}
    with (folder / LOG).open("a") as file:
        print(json.dumps(entry), file=file)


def _main(settings: Settings, folder: Path) -> None:
    loss = training.run_elastic(functools.partial(train, settings, folder), (2, NUM_HOSTS))
    (folder / RESULT).write_text(json.dumps(loss))


if __name__ == "__main__":
    _main(Settings(*json.loads(sys.argv[1])), Path(sys.argv[2]))
