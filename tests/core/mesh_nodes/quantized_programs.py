"""Small networks in few bits, and their training steps on two nodes.

python quantized_programs.py      prints the bytes of steps that are compiled for GPUs
"""

import functools
import json
from collections.abc import Callable
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import numpy as np
import optax

import gossamer
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus

BATCH = 8


class Perceptron(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(32)(nn.relu(nn.Dense(64)(x)))


class Convolutions(nn.Module):
    """With the default policy, the kernel rounds the first by patches and the last by pixels."""

    @nn.compact
    def __call__(self, x):
        x = nn.relu(nn.Conv(64, (3, 3))(x))
        x = nn.Conv(64, (3, 3), feature_group_count=64)(x)
        return nn.Conv(32, (3, 3), strides=2)(x)


class Recurrent(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.RNN(nn.OptimizedLSTMCell(32))(x)


class Transformer(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        table = nn.Embed(128, 64)
        # Rows of codes would be rounded again at exact ties, which kernels and XLA break apart.
        x = nn.tanh(8 * table(tokens))
        x += nn.MultiHeadAttention(2)(x, mask=nn.make_causal_mask(tokens))
        return table.attend(x)


def _draw(*shape):
    return np.random.default_rng(0).normal(size=(BATCH, *shape)).astype(np.float32)


# name: (module, its inputs)
NETWORKS = {
    "dense": (Perceptron(), _draw(3, 64)),
    "convolutions": (Convolutions(), _draw(4, 4, 48)),
    "lstm": (Recurrent(), _draw(3, 32)),
    "attention": (Transformer(), np.random.default_rng(0).integers(128, size=(BATCH, 8))),
}
LEARNED_CLIPS = gossamer.Policy(
    weights=((".*/(kernel|embedding)", sawb_plus(4, CHANNEL)),), activations=((".*", pact_plus(4)),)
)
OPTIONS = {
    "w4a4": {"activation_bits": 4},
    "w4a8": {"activation_bits": 8},
    "clips": {"policy": LEARNED_CLIPS},
}
ROUNDINGS = (*OPTIONS, "trainable")
METHODS = {
    "sparse": gossamer.sparse_adamw(1e-2, rate=32),
    "muloco": gossamer.muloco(1e-2),
    "gossip": gossamer.dpsgd(optax.sgd(1.0), gossamer.topology.ring(2), order="awc"),
}


class Model(NamedTuple):
    """A network with its weights and a batch."""

    apply: Callable[..., Any]
    params: Any
    batch: np.ndarray

    def loss(self, params, batch):
        return ((self.apply(params, batch) - 0.5) ** 2).mean()

    def count_weights(self):
        return sum(x.size for x in jax.tree.leaves(self.params))


@functools.cache
def build(network, rounding):
    """`rounding` is one of `ROUNDINGS`, "packed" or "float"."""
    module, batch = NETWORKS[network]
    if rounding in ("packed", "trainable"):
        quantized = gossamer.quantize(module, activation_bits=8, release="0.7.0")
        small = gossamer.pack_model(quantized, jax.jit(quantized.init)(jax.random.key(0), batch))
        params = small.params if rounding == "packed" else gossamer.trainable(small.params)
        return Model(small.apply, jax.device_get(params), batch)
    if rounding != "float":
        module = gossamer.quantize(module, release="0.7.0", **OPTIONS[rounding])
    params = jax.jit(module.init)(jax.random.key(0), batch)
    return Model(module.apply, jax.device_get(params), batch)


def make_step(loss, optimizer):
    def step(params, state, batch):
        value, gradients = jax.value_and_grad(loss)(params, batch)
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, value

    return step


def place(tree, mesh, *spec):
    """Puts arrays on a mesh; of devices that are only described, they keep just their types."""
    sharding = jax.NamedSharding(mesh, jax.P(*spec))
    if mesh.devices.flat[0].platform == "cpu":
        return jax.device_put(tree, sharding)
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), tree)


def on_nodes(model, optimizer, mesh):
    """Returns the step of `per_node`, and its arguments."""
    optimizer = gossamer.across_nodes(optimizer, mesh)
    step = gossamer.per_node(make_step(model.loss, optimizer), mesh, batch="batch", mean_every=None)
    params, batch = place(model.params, mesh), place(model.batch, mesh, mesh.axis_names)
    init = jax.jit(optimizer.init)
    state = init(params) if mesh.devices.flat[0].platform == "cpu" else init.eval_shape(params)
    return jax.jit(step), (params, state, batch)


def count_bytes(model, method, engine, mesh):
    """Returns what a node of the mesh ("data", "inner") sends in a step."""
    optimizer = METHODS[method]
    if engine == "per_node":
        with jax.set_mesh(mesh):
            step, arguments = on_nodes(model, optimizer, mesh)
            return gossamer.measure_traffic(step, *arguments, mesh=mesh).num_bytes
    devices = list(mesh.devices[:, 0])
    step = gossamer.parallelize(make_step(model.loss, optimizer), 2, engine=engine, devices=devices)
    own = model.params, jax.eval_shape(optimizer.init, model.params), model.batch[: BATCH // 2]
    stacked = jax.tree.map(lambda x: np.zeros((2, *x.shape), jax.typeof(x).dtype), own)
    arguments = place(stacked, jax.sharding.Mesh(devices, "learner"), "learner")
    return gossamer.measure_traffic(step, *arguments).num_bytes


def compare_bytes(network, rounding, method, engine, mesh):
    """Returns the bytes of the quantized model, and those of the float one with further weights.

    Learned clips and the gains of trainable codes are small arrays, which are sent whole.
    """
    quantized, plain = build(network, rounding), build(network, "float")
    further = 4 * (quantized.count_weights() - plain.count_weights())
    sent, in_float = (count_bytes(model, method, engine, mesh) for model in (quantized, plain))
    return sent, in_float + further


# Each network and rounding, and each method under each engine.
CASES = [
    ("dense", "w4a4", "muloco", "per_node"),
    ("convolutions", "w4a8", "gossip", "per_node"),
    ("lstm", "clips", "sparse", "per_node"),
    ("attention", "trainable", "sparse", "per_node"),
    ("dense", "clips", "gossip", "pmap"),
    ("dense", "w4a8", "sparse", "pmap"),
    ("dense", "trainable", "muloco", "pmap"),
    ("convolutions", "w4a4", "sparse", "shard_map"),
    ("attention", "w4a4", "gossip", "shard_map"),
    ("dense", "clips", "muloco", "shard_map"),
]


def compile_for_gpus():
    from gossamer.benchmarks.devices.compile_ahead import find_gpus

    mesh = jax.sharding.Mesh(np.reshape(find_gpus(4)[:4], (2, 2)), ("data", "inner"))
    print(json.dumps([compare_bytes(*case, mesh) for case in CASES]))


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    compile_for_gpus()
