"""The memory of a device in a step on two nodes, and on H100s its time: counted, not run.

    python benchmarks/learners/step_costs.py
    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/learners/step_costs.py --h100

The weights are a Transformer's, stacked for `scan`, and only their shapes exist. The batch is so
small that activations do not count: the time is what a step costs whatever its tokens.
`analysis/roofline.py` tells how kernels are counted.
"""

import argparse
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks.analysis import roofline
from gossamer.core.wire import hlo, volume

Shapes = dict[str, tuple[tuple[int, ...], tuple[str | None, ...]]]  # with their shardings
NVLINK_BYTES_PER_SECOND = 450e9  # of an H100 in one direction, nominally


def transformer(layers: int, width: int, vocabulary: int = 32_000) -> Shapes:
    """The shapes and shardings of a Transformer whose layers are stacked for `scan`."""
    return {
        "embedding": ((vocabulary, width), (None, "fsdp")),
        "norm": ((layers, width), (None, None)),
        "qkv": ((layers, width, 3, width // 128, 128), (None, "fsdp", None, None, None)),
        "out": ((layers, width // 128, 128, width), (None, None, None, "fsdp")),
        "up": ((layers, width, 4 * width), (None, "fsdp", None)),
        "down": ((layers, 4 * width, width), (None, None, "fsdp")),
    }


def _abstract_weights(shapes: Shapes) -> Any:
    return {
        name: nn.Partitioned(jax.ShapeDtypeStruct(shape, jnp.float32), axes)
        for name, (shape, axes) in shapes.items()
    }


def _loss(weights: Any, tokens: jax.Array) -> jax.Array:
    def block(x: jax.Array, layer: Any) -> tuple[jax.Array, None]:
        heads = jnp.einsum("bd,dchk->bchk", x * layer["norm"][None], layer["qkv"])
        x += jnp.einsum("bhk,hkd->bd", jnp.tanh(heads).sum(axis=1), layer["out"])
        return x + jnp.tanh(x @ layer["up"]) @ layer["down"], None

    layers = nn.unbox(weights)
    embedding = layers.pop("embedding")
    return jnp.mean(jax.lax.scan(block, embedding[tokens], layers)[0] ** 2)


def list_optimizers(shapes: Shapes) -> dict[str, Any]:
    """The optimizers by their names; None is the unchanged program with ``optax.adamw``."""
    adamw, ring = optax.adamw(1e-3), gossamer.topology.ring(2)
    tokens = jax.ShapeDtypeStruct((2,), jnp.int32)
    matrix_axes = gossamer.find_matrices(_abstract_weights(shapes), _loss, tokens)
    return {
        "dense_adamw": None,
        "dense_muon": gossamer.muloco(1e-3, rate=1, matrix_axes=matrix_axes),
        "muloco": gossamer.muloco(1e-3, lean=True, matrix_axes=matrix_axes),
        "local_steps": gossamer.local_steps(adamw, 14, lean=True),
        "gossip_awc": gossamer.dpsgd(adamw, ring),
        "gossip_atc": gossamer.dpsgd(adamw, ring, order="atc"),
        "muloco_defaults": gossamer.muloco(1e-3),
        "local_steps_defaults": gossamer.local_steps(adamw, 14),
        "low_rank_adamw": gossamer.low_rank_adamw(1e-3),
        "sparse_adamw": gossamer.sparse_adamw(1e-3),
    }


def compile_step(of_node: Any, mesh: jax.sharding.Mesh, shapes: Shapes) -> Any:
    """Compiles the step of an optimizer for nodes, or of dense AdamW for None."""
    optimizer = gossamer.across_nodes(of_node, mesh) if of_node else optax.adamw(1e-3)

    def step(weights: Any, state: Any, tokens: jax.Array) -> Any:
        updates, state = optimizer.update(jax.grad(_loss)(weights, tokens), state, weights)
        return optax.apply_updates(weights, updates), state

    weights = _abstract_weights(shapes)
    trained = weights, jax.eval_shape(optimizer.init, weights)
    shardings = nn.get_sharding(trained, mesh)
    jitted = jax.jit(
        gossamer.per_node(step, mesh, batch="tokens") if of_node else step,
        in_shardings=(*shardings, jax.NamedSharding(mesh, jax.P(mesh.axis_names))),
        out_shardings=shardings,
        donate_argnums=(0, 1),
    )
    return jitted.lower(*trained, jax.ShapeDtypeStruct((2 * mesh.size,), jnp.int32)).compile()


def count_bytes(compiled: Any) -> int:
    """Counts the memory that XLA assigns to one device."""
    memory = compiled.memory_analysis()
    new_results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    return memory.argument_size_in_bytes + memory.temp_size_in_bytes + new_results


def describe_time(text: str, devices_per_node: int) -> str:
    """Describes the kernels and the messages of an average step on H100s."""
    kernels, program = roofline.count_kernels(text), hlo.read(text)
    devices = np.arange(program.num_devices)
    everywhere = volume.list_messages(program, devices)
    slow = volume.list_messages(program, devices // devices_per_node)
    fast_bytes = volume.total_bytes(everywhere) - volume.total_bytes(slow) / devices_per_node
    num_slow = sum(x.times for x in slow)
    return (
        f"{sum(x.times for x in kernels):,.0f} kernels, "
        f"{1e3 * sum(x.seconds for x in kernels):.1f} ms; "
        f"inside a node {sum(x.times for x in everywhere) - num_slow:,.0f} messages, "
        f"{1e3 * fast_bytes / NVLINK_BYTES_PER_SECOND:.1f} ms; "
        f"between nodes {num_slow:.2f} messages, {volume.total_bytes(slow) / 1e6:,.0f} MB"
    )


def main() -> None:
    names = list(list_optimizers(transformer(2, 128)))
    parser = argparse.ArgumentParser(description="Memory and time of a step on two nodes.")
    parser.add_argument("--methods", nargs="+", choices=names, default=names)
    parser.add_argument("--h100", action="store_true", help="compile for these, not for CPUs")
    parser.add_argument("--devices-per-node", type=int, default=4)
    parser.add_argument("--layers", type=int, default=20)
    parser.add_argument("--width", type=int, default=2048)
    options = parser.parse_args()
    number = 2 * options.devices_per_node
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", number)
    devices = jax.devices()
    if options.h100:
        from gossamer.benchmarks.devices.compile_ahead import find_gpus

        devices = find_gpus(number)[:number]
    mesh = jax.sharding.Mesh(np.reshape(devices, (2, -1)), ("learner", "fsdp"))
    shapes = transformer(options.layers, options.width)
    for name in options.methods:
        compiled = compile_step(list_optimizers(shapes)[name], mesh, shapes)
        line = f"{name}: {count_bytes(compiled) / 1e9:.2f} GB"
        if options.h100:
            line += f"; {describe_time(compiled.as_text(), options.devices_per_node)}"
        print(line, flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
