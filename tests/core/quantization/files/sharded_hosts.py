"""One of two processes that save models sharded across both; `sharded_hosts_test.py` starts them.

python sharded_hosts.py ADDRESS INDEX FOLDER VARIANT...
"""

import sys
from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax
from flax import nnx

import gossamer
from gossamer import speech
from gossamer.core import processes
from gossamer.core.jax_tools import global_arrays

X = np.random.default_rng(0).standard_normal((8, 64), np.float32)
FRAMES = X.reshape(2, 32, 8), np.zeros((2, 32), np.float32)  # features and paddings
DENSE = nn.Dense(128)


def pack_linen(*policy, **options):
    def pack(place):
        model = gossamer.quantize(DENSE, *policy, **options)
        variables = jax.device_get(jax.jit(model.init)(jax.random.key(0), X))
        return gossamer.pack_model(model, place(variables)), DENSE

    return pack


def pack_nnx(place):
    def make():
        return nnx.Sequential(nnx.Linear(64, 128, rngs=nnx.Rngs(0)))

    model = gossamer.quantize(make())
    model(X)  # shows which weights to quantize
    nnx.update(model, place(nnx.state(model, nnx.Param)))
    return gossamer.pack_model(model), make()


def pack_optimizer(place):
    optimizer = gossamer.straight_through(optax.sgd(0.1), DENSE.apply, X)
    variables = DENSE.init(jax.random.key(0), X)
    return gossamer.pack_model(optimizer, place(optimizer.init(variables))), DENSE.apply


def pack_speech(place):
    network = speech.AcousticModel(speech.AcousticModelConfig(1, 4, bottleneck=4), 8)
    model = gossamer.quantize(network, "int4_bac")
    variables = jax.jit(network.init)(jax.random.key(0), *FRAMES)
    variables = jax.device_get(jax.jit(model.from_float)(variables, *FRAMES))
    return gossamer.pack_model(model, place(variables)), network


VARIANTS = {
    "linen": pack_linen(),
    "q4_0": pack_linen(gossamer.q4_0()),
    "three bits": pack_linen(weight_bits=3),
    "nnx": pack_nnx,
    "straight_through": pack_optimizer,
    "speech": pack_speech,
}


def shard(mesh, spec):
    """Returns a function that shards the first axis of a tree's arrays, where that is possible."""

    def put(leaf):
        is_divisible = np.ndim(leaf) and len(leaf) % mesh.size == 0
        return global_arrays.put(leaf, jax.NamedSharding(mesh, spec if is_divisible else jax.P()))

    return lambda tree: jax.tree.map(put, tree)


def main(address, index, folder, *names):
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    processes.join(f"{address},2,{index}")
    axes, kinds = ("hosts", "devices"), jax.sharding.AxisType
    meshes = [jax.make_mesh((2, 2), axes, (kind, kind)) for kind in (kinds.Auto, kinds.Explicit)]
    for name in names:
        pack, path = VARIANTS[name], Path(folder, f"{name}.safetensors")
        inputs = FRAMES if name == "speech" else (X,)
        expected = pack(lambda tree: tree)[0](*inputs)
        for mesh in meshes:
            small, model = pack(shard(mesh, jax.P(axes)))
            assert not all(x.is_fully_replicated for x in jax.tree.leaves(small.params))
            with jax.set_mesh(mesh):
                small.save(path)
            loaded = gossamer.load_pretrained(path, model)
            np.testing.assert_allclose(loaded(*inputs), expected, atol=1e-6, err_msg=name)
            processes.wait("both have read the file")

    # A host that has all shards needs no other.
    small, _ = VARIANTS["linen"](shard(meshes[0], jax.P("devices")))
    if processes.is_first():
        small.save(Path(folder, "alone.safetensors"))
    processes.collect("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
