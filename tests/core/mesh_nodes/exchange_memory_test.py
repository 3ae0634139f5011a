"""The memory of a device in compiled steps of large models. Only shapes exist; nothing is run."""

import functools
import math
import os
import subprocess
import sys
from pathlib import Path

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
import pytest

import gossamer

from .programs import make_mesh
from .transforms import ADAMW, TRANSFORMS

ROOT = Path(__file__).parents[3]
PLUGIN = ROOT / ".venv/cuda"  # which `make test-release` installs on Linux


def transformer(layers, width, vocabulary=32_000):
    """The shapes and shardings of a Transformer whose layers are stacked for `scan`."""
    return {
        "embedding": ((vocabulary, width), (None, "fsdp")),
        "norm": ((layers, width), (None, None)),
        "qkv": ((layers, width, 3, width // 128, 128), (None, "fsdp", None, None, None)),
        "out": ((layers, width // 128, 128, width), (None, None, None, "fsdp")),
        "up": ((layers, width, 4 * width), (None, "fsdp", None)),
        "down": ((layers, 4 * width, width), (None, None, "fsdp")),
    }


OPTIMIZERS = TRANSFORMS | {"dense_muon": lambda n: gossamer.muloco(1e-3, rate=1)}
WEIGHTS = transformer(20, 2048)  # 1.07 billion
SHARD_BYTES = 4 * sum(math.prod(shape) for shape, _ in WEIGHTS.values()) / 4  # of four devices


def loss(weights, tokens):
    def block(x, layer):
        heads = jnp.einsum("bd,dchk->bchk", x * layer["norm"][None], layer["qkv"])
        x += jnp.einsum("bhk,hkd->bd", jnp.tanh(heads).sum(axis=1), layer["out"])
        return x + jnp.tanh(x @ layer["up"]) @ layer["down"], None

    layers = nn.unbox(weights)
    embedding = layers.pop("embedding")
    return jnp.mean(jax.lax.scan(block, embedding[tokens], layers)[0] ** 2)


def compile_step(name, mesh, shapes):
    """The step of a transform on two nodes, or of dense AdamW for None."""
    weights = {
        key: nn.Partitioned(jax.ShapeDtypeStruct(shape, jnp.float32), axes)
        for key, (shape, axes) in shapes.items()
    }
    tokens = jax.ShapeDtypeStruct((2 * mesh.size,), jnp.int32)
    if name == "lean_muloco":
        matrix_axes = gossamer.find_matrices(weights, loss, tokens)
        optimizer = gossamer.muloco(1e-3, lean=True, matrix_axes=matrix_axes)
    else:
        optimizer = ADAMW if name is None else OPTIMIZERS[name](2)
    if name is not None:
        optimizer = gossamer.across_nodes(optimizer, mesh)

    def step(weights, state, tokens):
        updates, state = optimizer.update(jax.grad(loss)(weights, tokens), state, weights)
        return optax.apply_updates(weights, updates), state

    trained = weights, jax.eval_shape(optimizer.init, weights)
    shardings = nn.get_sharding(trained, mesh)
    jitted = jax.jit(
        step if name is None else gossamer.per_node(step, mesh, batch="tokens"),
        in_shardings=(*shardings, jax.NamedSharding(mesh, jax.P(mesh.axis_names))),
        out_shardings=shardings,
        donate_argnums=(0, 1),
    )
    return jitted.lower(*trained, tokens).compile()


def count_bytes(name, mesh, shapes=WEIGHTS):
    memory = compile_step(name, mesh, shapes).memory_analysis()
    new_results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    total = memory.argument_size_in_bytes + memory.temp_size_in_bytes + new_results
    print(f"{name or 'optax.adamw'}: {total / 1e9:.2f} GB")  # for the manual, with `pytest -s`
    return total


@functools.cache
def device_bytes(name):
    return count_bytes(name, make_mesh(2, 4))


def in_tiers(names, second):
    return [
        pytest.param(x, marks=pytest.mark.slow if x == second else pytest.mark.release)
        for x in names
    ]


COMPRESSORS = "low_rank_adamw", "sparse_adamw", "sparse_sgd", "power_sgd", "random_k", "signs"
# Sharded copies of the weights beyond dense training's. A step holds the node's offsets from the
# program's weights, their sum, the updates while they are checked, and a message.
_STEP = 4
COPIES = {
    "ring": _STEP,
    "one_peer": _STEP,
    "push_sum": _STEP,
    "d2": _STEP + 1,  # the correction
    "local_steps": _STEP + 1,  # anchor and momentum; the message replaces the gradient
    "four_bit_gossip": _STEP + 2,  # the public copy and the pull
}


@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", in_tiers(COMPRESSORS, "low_rank_adamw"))
def test_compressors_take_at_most_half_more_than_dense_training(name):
    assert device_bytes(name) <= 1.5 * device_bytes(None)


@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", in_tiers(COPIES, "ring"))
def test_own_weights_take_only_sharded_copies(name):
    # A third of a copy is the largest array, of which XLA may hold one more.
    assert device_bytes(name) <= device_bytes(None) + (COPIES[name] + 1 / 3) * SHARD_BYTES


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", ["muloco", "muloco_overlap"])
def test_muloco_takes_only_sharded_copies_beyond_dense_muon(name):
    copies = COPIES["local_steps"] + 1  # the residual
    assert device_bytes(name) <= device_bytes("dense_muon") + copies * SHARD_BYTES


LEAN = {"lean_muloco": 1.5, "lean_local_steps": 1.75}  # the most memory, in that of dense AdamW


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", LEAN)
def test_lean_steps_take_little_more_than_dense_adamw(name):
    assert device_bytes(name) <= LEAN[name] * device_bytes(None)


def check_on_h100s(devices_of_node, layers, width, *names):
    from gossamer.benchmarks.devices.compile_ahead import find_gpus

    mesh = make_mesh(2, devices_of_node, devices=find_gpus(2 * devices_of_node))
    dense, *lean = (count_bytes(x, mesh, transformer(layers, width)) for x in (None, *names))
    assert all(found <= LEAN[name] * dense for name, found in zip(names, lean, strict=True))


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.parametrize(
    "case", [(4, 20, 2048, *LEAN), (32, 88, 8192, "lean_muloco")], ids=["1B", "71B"]
)
def test_lean_steps_take_as_little_on_h100s(case):
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables |= {"PYTHONPATH": str(PLUGIN), "JAX_PLATFORMS": "cpu"}
    program = f"import tests.core.mesh_nodes.exchange_memory_test as x; x.check_on_h100s{case}"
    subprocess.run([sys.executable, "-c", program], env=variables, cwd=ROOT, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["muloco", "lean_muloco"])
def test_a_state_is_made_for_more_weights_than_32_bits_count(name):
    shapes = {key: shape for key, (shape, _) in transformer(88, 8192).items()}
    weights = {key: jax.ShapeDtypeStruct(shape, jnp.float32) for key, shape in shapes.items()}
    state = jax.eval_shape(gossamer.across_nodes(TRANSFORMS[name](4), make_mesh(4)).init, weights)
    assert jax.tree.leaves(state.node_offsets["up"])[0].shape == (4, *shapes["up"])
