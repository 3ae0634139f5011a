"""A training step of a Llama-style decoder, sharded as large jobs shard it; only shapes exist.

Layers are scanned and rematerialized. Parameters are float32, and matmuls run in bfloat16.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from flax import traverse_util

AXES = "data", "model"  # FSDP runs along the first; tensor or expert parallelism along the second
HEAD_SIZE = 128

# Without the axis of layers. All other parameters are replicated.
_WEIGHT_SPECS = {
    "embedding": ("model", "data"),
    **dict.fromkeys(("query", "key", "value", "gate", "up", "head"), ("data", "model")),
    **dict.fromkeys(("output", "down"), ("model", "data")),
    **dict.fromkeys(("experts_gate", "experts_up"), ("model", "data", None)),
    "experts_down": ("model", None, "data"),
}
# These save compile time, and change neither buffers nor messages.
_UNOPTIMIZED_KERNELS: dict[str, Any] = {
    "xla_backend_optimization_level": 0,
    "xla_gpu_disable_gpuasm_optimizations": True,
}
_RESIDUAL, _HIDDEN = jax.P("data"), jax.P("data", None, "model")


@dataclasses.dataclass(frozen=True)
class Size:
    """The dimensions of a decoder."""

    layers: int
    width: int
    hidden: int  # of the MLP, or of all experts together
    vocabulary: int
    experts: int = 0
    lora_rank: int = 0  # if not 0, every dense layer has an adapter, and only adapters are trained


def _constrain(x: jax.Array, spec: jax.P) -> jax.Array:
    if jax.sharding.get_abstract_mesh().explicit_axes:
        return jax.reshard(x, spec)
    return jax.lax.with_sharding_constraint(x, spec)


def _einsum(formula: str, x: jax.Array, weight: jax.Array, spec: jax.P) -> jax.Array:
    weight = weight.astype(x.dtype)
    if jax.sharding.get_abstract_mesh().explicit_axes:
        return jnp.einsum(formula, x, weight, out_sharding=spec)
    return _constrain(jnp.einsum(formula, x, weight), spec)


class Layer(nn.Module):
    """Attention and a gated MLP."""

    size: Size

    @nn.compact
    def __call__(self, x: jax.Array, _: None) -> tuple[jax.Array, None]:
        x += self.attend(nn.RMSNorm(dtype=x.dtype)(x))
        mlp = self.run_experts if self.size.experts else self.run_mlp
        return x + mlp(nn.RMSNorm(dtype=x.dtype)(x)), None

    def weight(self, name: str, *shape: int) -> jax.Array:
        return self.param(name, nn.initializers.normal(0.02), shape)

    def dense(self, name: str, x: jax.Array, outputs: int, spec: jax.P) -> jax.Array:
        formula, inputs = "bti,io->bto", x.shape[-1]
        y = _einsum(formula, x, self.weight(name, inputs, outputs), spec)
        if rank := self.size.lora_rank:
            narrow = _einsum(formula, x, self.weight(f"{name}_lora_a", inputs, rank), _RESIDUAL)
            y += _einsum(formula, narrow, self.weight(f"{name}_lora_b", rank, outputs), spec)
        return y

    def attend(self, x: jax.Array) -> jax.Array:
        query, key, value = (
            self.dense(name, x, self.size.width, _HIDDEN).reshape(*x.shape[:2], -1, HEAD_SIZE)
            for name in ("query", "key", "value")
        )
        scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) / math.sqrt(HEAD_SIZE)
        is_past = jnp.tri(x.shape[1], dtype=bool)[None, None]
        mixed = jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores, where=is_past), value)
        return self.dense("output", mixed.reshape(x.shape), self.size.width, _RESIDUAL)

    def run_mlp(self, x: jax.Array) -> jax.Array:
        gate, up = (self.dense(name, x, self.size.hidden, _HIDDEN) for name in ("gate", "up"))
        return self.dense("down", jax.nn.silu(gate) * up, self.size.width, _RESIDUAL)

    def run_experts(self, x: jax.Array) -> jax.Array:
        """Sends an equal share of the tokens to each expert, as routing by capacity does."""
        experts, by_expert = self.size.experts, jax.P("data", "model")

        def project(name: str, x: jax.Array, outputs: int) -> jax.Array:
            weight = self.weight(f"experts_{name}", experts, x.shape[-1], outputs)
            return _einsum("beti,eio->beto", x, weight, by_expert)

        routed = _constrain(x.reshape(len(x), experts, -1, x.shape[-1]), by_expert)
        gate, up = (project(name, routed, self.size.hidden // experts) for name in ("gate", "up"))
        y = project("down", jax.nn.silu(gate) * up, self.size.width)
        return _constrain(y, _RESIDUAL).reshape(x.shape)


class Llama(nn.Module):
    """Maps tokens ``[batch, time]`` to logits."""

    size: Size

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        size, init = self.size, nn.initializers.normal(0.02)
        table = self.param("embedding", init, (size.vocabulary, size.width)).astype(jnp.bfloat16)
        if jax.sharding.get_abstract_mesh().explicit_axes:
            x = table.at[tokens].get(out_sharding=_RESIDUAL)
        else:
            x = _constrain(table[tokens], _RESIDUAL)
        stack: Any = nn.scan(
            nn.remat(Layer, prevent_cse=False),
            variable_axes={"params": 0},
            split_rngs={"params": True},
            length=size.layers,
        )
        x, _ = stack(size, name="layers")(x, None)
        head = self.param("head", init, (size.width, size.vocabulary))
        return _einsum("bti,io->bto", nn.RMSNorm(dtype=x.dtype)(x), head, _HIDDEN)


def place(shapes: Any, mesh: jax.sharding.Mesh) -> Any:
    """Gives the shapes of parameters, or of an optimizer's state, their shardings."""

    def place_array(path: Any, x: Any) -> jax.ShapeDtypeStruct:
        spec = _WEIGHT_SPECS.get(getattr(path[-1], "key", ""), ())
        sharding = jax.NamedSharding(mesh, jax.P(*[None] * (x.ndim - len(spec)), *spec))
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

    return jax.tree.map_with_path(place_array, shapes)


def compile_step(
    model: Any,
    mesh: jax.sharding.Mesh,
    batch_shape: tuple[int, int],
    wrap_optimizer: Callable[..., Any] = lambda tx, loss: tx,
) -> Any:
    """Compiles a step of AdamW; `wrap_optimizer` gets that, and the loss of the parameters."""

    def loss(params: Any, tokens: jax.Array) -> jax.Array:
        logits = model.apply(traverse_util.unflatten_dict(params), tokens).astype(jnp.float32)
        labels = jax.nn.one_hot(jnp.roll(tokens, -1, axis=1), logits.shape[-1])
        return optax.softmax_cross_entropy(logits, labels).mean()

    def step(trained: Any, state: Any, frozen: Any, tokens: jax.Array) -> tuple[Any, Any]:
        gradients = jax.grad(lambda x: loss(flatten(x) | flatten(frozen), tokens))(trained)
        updates, state = tx.update(gradients, state, trained)
        return optax.apply_updates(trained, updates), state

    def make_tokens() -> jax.Array:
        return _constrain(jnp.zeros(batch_shape, jnp.int32), _RESIDUAL)

    flatten: Any = traverse_util.flatten_dict
    tx = wrap_optimizer(optax.adamw(1e-4), lambda params: loss(flatten(params), make_tokens()))
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        shapes = jax.eval_shape(lambda: Llama(model.size).init(jax.random.key(0), make_tokens()))
        params = flatten(place(shapes, mesh))
        trained = {path: x for path, x in params.items() if "lora" in path[-1]} or params
        frozen = {path: x for path, x in params.items() if path not in trained}
        trained, frozen = map(traverse_util.unflatten_dict, (trained, frozen))
        state = place(jax.eval_shape(tx.init, trained), mesh)
        by_rows = jax.NamedSharding(mesh, _RESIDUAL)
        tokens = jax.ShapeDtypeStruct(batch_shape, jnp.int32, sharding=by_rows)
        shardings = jax.tree.map(lambda x: x.sharding, (trained, state))
        jitted = jax.jit(step, donate_argnums=(0, 1), out_shardings=shardings)
        traced = jitted.trace(trained, state, frozen, tokens)
    # With explicit axes, JAX would otherwise look for a real GPU.
    platform = "cpu" if mesh.devices.flat[0].platform == "cpu" else "cuda"
    return traced.lower(lowering_platforms=(platform,)).compile(_UNOPTIMIZED_KERNELS)
