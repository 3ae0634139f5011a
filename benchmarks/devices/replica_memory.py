"""Counts the bytes per weight that each replica takes on one H100, without the device.

    PYTHONPATH=.venv/cuda python benchmarks/devices/replica_memory.py

The model is an MLP of 12.6 million weights on batches of eight, whose activations are negligible.
The figure is that of XLA's buffer assignment for 16 replicas, whose state the step donates.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer
from gossamer.benchmarks.devices.compile_ahead import find_gpus

SIZES, REPLICAS = {"site": 4, "host": 4}, 16
LAYERS, WIDTH, BATCH = 3, 2048, 8


def apply(weights: list[jax.Array], x: jax.Array) -> jax.Array:
    for weight in weights:
        x = jnp.tanh(x @ weight)
    return x


def list_optimizers() -> dict[str, optax.GradientTransformation]:
    ring = gossamer.topology.ring(SIZES["host"])
    sparse = gossamer.sparse_adamw(1e-3, rate=100, axis_name="site")
    both = gossamer.dpsgd(sparse, ring, axis_name="host")
    return {
        "gossip with AdamW": gossamer.dpsgd(optax.adamw(1e-3), ring, axis_name="host"),
        "sparse_adamw": sparse,
        "the three transforms": gossamer.straight_through(both, apply, np.zeros((1, WIDTH), "f4")),
    }


def count_bytes_per_weight(optimizer: optax.GradientTransformation, gpu: Any) -> float:
    def update(replica: Any, batch: jax.Array) -> Any:
        weights, state = replica
        gradients = jax.grad(lambda weights: jnp.mean(apply(weights, batch) ** 2))(weights)
        updates, state = optimizer.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), state

    mesh = jax.sharding.Mesh(np.array([gpu]), ("gpu",))
    weights = [jax.ShapeDtypeStruct((WIDTH, WIDTH), jnp.float32)] * LAYERS
    batch = jax.ShapeDtypeStruct((BATCH, WIDTH), jnp.float32)
    arguments = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(
            (REPLICAS, *x.shape), x.dtype, sharding=jax.NamedSharding(mesh, jax.P())
        ),
        ((weights, jax.eval_shape(optimizer.init, weights)), batch),
    )
    step: Any = gossamer.parallelize(update, SIZES, donate_argnums=0)
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        memory = step.lower(*arguments).compile().memory_analysis()
    num_bytes = memory.argument_size_in_bytes + memory.temp_size_in_bytes
    return num_bytes / (REPLICAS * LAYERS * WIDTH**2)


def main() -> None:
    jax.config.update("jax_platforms", "cpu")
    gpu = find_gpus(1)[0]
    for name, optimizer in list_optimizers().items():
        print(f"{name}: {count_bytes_per_weight(optimizer, gpu):.0f} bytes per weight and replica")


if __name__ == "__main__":
    main()
