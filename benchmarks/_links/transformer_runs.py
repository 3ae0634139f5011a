"""Trainings of the Transformer: on simulated nodes for their loss, in processes for their time."""

import functools
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import learners, mesh_nodes, processes
from ...core.gossip.gossip import all_reduce
from ...core.gossip.local_sgd import local_steps
from ...core.gradient_compression import low_rank_adamw, sparse_adamw
from ...core.gradient_compression.local_muon import count_local_steps, muloco
from ...core.training import host_memory
from . import transformer, worker

AXIS = "node"
BATCH = 16  # rows of a step, over all nodes
ROUND = count_local_steps(100)  # steps
_POINTS = 20  # of a curve
ADAM: dict[str, Any] = {"b2": 0.98, "eps": 1e-9}
_ON_NODES: dict[str, Any] = ADAM | {"axis_name": AXIS}


def _local_steps(
    num_steps: int, learning_rate: float, momentum: float
) -> Callable[..., optax.GradientTransformation]:
    def build(schedule: optax.Schedule, weight_decay: float) -> optax.GradientTransformation:
        inner = optax.adamw(schedule, weight_decay=weight_decay, **ADAM)
        return local_steps(
            inner, num_steps, None, learning_rate=learning_rate, momentum=momentum, axis_name=AXIS
        )

    return build


def label_hidden(hidden: Any, other: Any) -> Callable[[Any], Any]:
    """Tells hidden matrices from the other arrays, which get AdamW, as Muon's authors advise."""

    def label(path: Any, x: Any) -> Any:
        return hidden if x.ndim == 2 and path[0].key == "layers" else other

    return functools.partial(jax.tree.map_with_path, label)


def _muon(
    schedule: optax.Schedule, weight_decay: float, adam_scale: float = 1.0
) -> optax.GradientTransformation:
    """With steps as long as AdamW's, or `adam_scale` times as long for the arrays of AdamW."""
    return optax.contrib.muon(
        schedule,
        weight_decay=weight_decay,
        adam_b2=ADAM["b2"],
        adam_learning_rate=lambda step: adam_scale * jnp.asarray(schedule(step)),
        adam_weight_decay=weight_decay / adam_scale,
        muon_weight_dimension_numbers=label_hidden(optax.contrib.MuonDimensionNumbers(), None),
        consistent_rms=0.2,
    )


# Each takes a schedule and `weight_decay`.
METHODS: dict[str, Callable[..., optax.GradientTransformation]] = {
    "dense": functools.partial(optax.adamw, **ADAM),
    "dense_muon": _muon,
    "low_rank_adamw": functools.partial(low_rank_adamw, **_ON_NODES, rate=100),
    "sparse_adamw": functools.partial(sparse_adamw, **_ON_NODES, rate=140),
    "local_mean": _local_steps(100, 1.0, 0.0),
    "diloco": _local_steps(100, 0.7, 0.9),
    "diloco_half_momentum": _local_steps(100, 0.7, 0.5),
    "dense_muon_two_rates": functools.partial(_muon, adam_scale=3.0),
    "muloco": functools.partial(muloco, **_ON_NODES),
    "muloco_overlap": functools.partial(muloco, **_ON_NODES, overlap=True),
    "diloco_short_rounds": _local_steps(ROUND, 1.0, 0.7),
}


class Run(NamedTuple):
    """All that the result of a training depends on."""

    method: str
    num_nodes: int
    steps: int
    learning_rate: float  # the peak, after a tenth of the steps; it then falls to 0
    seed: int = 0
    size: str = "large"
    weight_decay: float = 0.1

    def __str__(self) -> str:
        settings = f"{self.steps} steps, {self.learning_rate:g}, seed {self.seed}"
        if (self.size, self.weight_decay) != ("large", 0.1):
            settings += f", {self.size}, decay {self.weight_decay:g}"
        return f"{self.method}, {self.num_nodes} nodes, {settings}"

    @property
    def is_dense(self) -> bool:
        """Whether only the mean gradient counts, so that the number of nodes is no matter."""
        return self.method.startswith("dense")


def score(run: Run, data: Path) -> dict[str, float]:
    """The loss on the development and the test rows after a training on simulated nodes."""
    host_memory.keep_freed_memory(1 / 8)
    train = _training(run._replace(learning_rate=0.0, weight_decay=0.0, seed=0))
    weights = train(
        first_weights(run), draw_batches(run, data), run.learning_rate, run.weight_decay
    )
    return {split: held_out_loss(weights, data, split) for split in ("dev", "test")}


def held_out_loss(weights: Any, data: Path, split: str) -> float:
    """The mean loss on the rows of "dev" or "test"."""
    with np.load(data) as splits:
        batches = np.split(splits[split], len(splits[split]) // BATCH)
    loss = jax.jit(transformer.loss)
    return float(np.mean([loss(weights, rows) for rows in batches]))


def clock(run: Run, data: Path, link: worker.Link) -> dict[str, Any]:
    """Seconds from the launch of a process for each node to the end of the first and the last step.

    The result also has the last loss, the bytes that a node sends in a step, and a "curve" of
    seconds and mean losses on the training rows.
    """
    start, found = worker.launch(__name__, [run, str(data)], run.num_nodes, link, {})
    found["curve"] = [[round(end - start, 1), round(loss, 3)] for end, loss in found["curve"]]
    return found | {name: found[name] - start for name in ("start_up", "seconds")}


def simulate(
    optimizer: optax.GradientTransformation, weights: Any, batches: jax.Array, num_nodes: int
) -> Any:
    """The mean model after a training on nodes under ``jax.vmap``, which divide each batch."""

    def of_node(batches: jax.Array) -> Any:
        state = weights, optimizer.init(weights)
        (trained, _), _ = jax.lax.scan(functools.partial(_step, optimizer), state, batches)
        return trained

    if num_nodes == 1:
        return of_node(batches)
    parts = batches.reshape(len(batches), num_nodes, -1, batches.shape[-1])
    return learners.average(jax.vmap(of_node, in_axes=1, axis_name=AXIS)(parts))


@functools.cache
def _training(run: Run) -> Callable[..., Any]:
    """A whole training, compiled once for all seeds, learning rates and decays."""

    @jax.jit
    def train(weights: Any, batches: jax.Array, learning_rate: Any, weight_decay: Any) -> Any:
        optimizer = _optimizer(run._replace(learning_rate=learning_rate, weight_decay=weight_decay))
        return simulate(optimizer, weights, batches, 1 if run.is_dense else run.num_nodes)

    return train


def first_weights(run: Run) -> Any:
    return transformer.draw_weights(run.seed, transformer.SIZES[run.size])


def triangle(peak: float, num_steps: int) -> optax.Schedule:
    """A learning rate that rises for a tenth of the steps, and then falls to 0."""

    def schedule(step: Any) -> jax.Array:
        rise, fall = (step + 1) / (num_steps / 10 + 1), (num_steps - step) / (0.9 * num_steps)
        return peak * jnp.minimum(rise, fall)

    return schedule


def _optimizer(run: Run) -> optax.GradientTransformation:
    schedule = triangle(run.learning_rate, run.steps)
    return METHODS[run.method](schedule, weight_decay=run.weight_decay)


def _step(optimizer: Any, state: Any, rows: jax.Array) -> tuple[Any, jax.Array]:
    weights, optimizer_state = state
    loss, gradients = jax.value_and_grad(transformer.loss)(weights, rows)
    updates, optimizer_state = optimizer.update(gradients, optimizer_state, weights)
    return (optax.apply_updates(weights, updates), optimizer_state), loss


def draw_batches(run: Run, data: Path) -> np.ndarray:
    with np.load(data) as splits:
        rows = np.random.default_rng(run.seed).permutation(splits["train"])
    return rows[: run.steps * BATCH].reshape(run.steps, BATCH, rows.shape[1])


def _work(job: list[Any], index: int, result: str) -> None:
    """One node of a timed run: a plain program of ``jax.jit``, with a user's changes."""
    run, data = Run(*job[0]), Path(job[1])
    host_memory.keep_freed_memory(1 / 8)
    processes.join(f"{worker.FIRST},{run.num_nodes},{index}")
    mesh = jax.make_mesh((run.num_nodes,), (AXIS,), axis_types=(jax.sharding.AxisType.Auto,))
    everywhere, divided = (jax.NamedSharding(mesh, x) for x in (jax.P(), jax.P(AXIS)))

    optimizer = _optimizer(run)
    if run.is_dense:  # in one message; left to itself, XLA sends each array after the other
        optimizer = optax.chain(all_reduce(AXIS), optimizer)
    optimizer = mesh_nodes.across_nodes(optimizer, mesh, AXIS)
    step = functools.partial(_step, optimizer)
    step = mesh_nodes.per_node(step, mesh, AXIS, batch="rows", mean_every=None, local_metrics=True)
    step = jax.jit(step, donate_argnums=0)

    weights = jax.tree.map(lambda x: processes.put(x, everywhere), first_weights(run))
    with jax.set_mesh(mesh):
        state, ends, losses = (weights, optimizer.init(weights)), [], []
        batches = [processes.put(rows, divided) for rows in draw_batches(run, data)]
        for rows in batches:
            state, loss = jax.block_until_ready(step(state, rows))
            losses.append(float(loss))
            ends.append(time.time())
        traffic = mesh_nodes.measure_traffic(step, state, batches[0], mesh=mesh, axis_name=AXIS)
    parts = np.array_split(np.column_stack([ends, losses]), min(_POINTS, run.steps))
    curve = [[part[-1, 0], part[:, 1].mean()] for part in parts]
    found = {"start_up": ends[0], "seconds": ends[-1], "last_loss": losses[-1], "curve": curve}
    if index == 0:
        Path(result).write_text(json.dumps(found | {"bytes": traffic.num_bytes}))


if __name__ == "__main__":
    _work(*json.loads(sys.argv[1]))
