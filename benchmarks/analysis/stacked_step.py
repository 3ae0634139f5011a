"""A training step on two nodes for billions of stacked weights, compiled from shapes alone."""

from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax

from ...core.gossip import topology
from ...core.gossip.delayed_mean import delay_by_one
from ...core.gossip.gossip import dpsgd
from ...core.gossip.local_sgd import local_steps
from ...core.gradient_compression import diloco, low_rank_adamw, sparse_adamw, sparse_sgd
from ...core.gradient_compression.local_muon import muloco
from ...core.gradient_compression.low_rank import low_rank
from ...core.gradient_compression.matrices import find_matrices
from ...core.gradient_compression.sparsification import scalecom
from ...core.mesh_nodes import across_nodes, per_node
from ...core.quantization import straight_through

Shapes = dict[str, tuple[tuple[int, ...], tuple[str | None, ...]]]  # with their shardings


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
    adamw, ring = optax.adamw(1e-3), topology.ring(2)
    tokens = jax.ShapeDtypeStruct((2,), jnp.int32)
    matrix_axes = find_matrices(_abstract_weights(shapes), _loss, tokens)
    return {
        "dense_adamw": None,
        "dense_muon": muloco(1e-3, rate=1, matrix_axes=matrix_axes),
        "diloco": diloco(1e-3),
        "diloco_adamw": diloco(1e-3, inner="adamw"),
        "muloco": muloco(1e-3, matrix_axes=matrix_axes),
        "local_steps": local_steps(adamw, 14, lean=True),
        "gossip_awc": dpsgd(adamw, ring, order="awc"),
        "gossip_atc": dpsgd(adamw, ring, order="atc"),
        "local_steps_defaults": local_steps(adamw, 14),
        "low_rank_adamw": low_rank_adamw(1e-3),
        "sparse_adamw": sparse_adamw(1e-3),
        "sparse_sgd": sparse_sgd(1e-3),
        "scalecom": optax.chain(scalecom(100), optax.sgd(1e-3)),
        "power_sgd": optax.chain(low_rank(32), optax.sgd(1e-3)),
        "delay_by_one": delay_by_one(adamw, 2),
        "straight_through": straight_through(diloco(1e-3), _loss, tokens),
    }


def compile_step(of_node: Any, mesh: jax.sharding.Mesh, shapes: Shapes) -> Any:
    """Compiles the step of an optimizer for nodes, or of dense AdamW for None."""
    optimizer = across_nodes(of_node, mesh) if of_node else optax.adamw(1e-3)

    def step(weights: Any, state: Any, tokens: jax.Array) -> Any:
        updates, state = optimizer.update(jax.grad(_loss)(weights, tokens), state, weights)
        return optax.apply_updates(weights, updates), state

    weights = _abstract_weights(shapes)
    trained = weights, jax.eval_shape(optimizer.init, weights)
    shardings = nn.get_sharding(trained, mesh)
    jitted = jax.jit(
        per_node(step, mesh, batch="tokens") if of_node else step,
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
