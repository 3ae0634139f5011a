"""The memory of a device in compiled steps of large models. Only shapes exist; nothing is run."""

import functools
import math
import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

import gossamer
from gossamer.benchmarks.analysis import stacked_step
from gossamer.benchmarks.analysis.stacked_step import transformer

from .programs import make_mesh
from .transforms import TRANSFORMS

ROOT = Path(__file__).parents[3]
PLUGIN = ROOT / ".venv/cuda"  # which `make test-release` installs on Linux


OPTIMIZERS = TRANSFORMS | {"dense_muon": lambda n: gossamer.muloco(1e-3, rate=1)}
WEIGHTS = transformer(20, 2048)  # 1.07 billion
SHARD_BYTES = 4 * sum(math.prod(shape) for shape, _ in WEIGHTS.values()) / 4  # of four devices


def count_bytes(name, mesh, shapes=WEIGHTS):
    """Of a transform on two nodes, or of dense AdamW for None."""
    if name == "muloco":
        optimizer = stacked_step.list_optimizers(shapes)["muloco"]
    else:
        optimizer = None if name is None else OPTIMIZERS[name](2)
    return stacked_step.count_bytes(stacked_step.compile_step(optimizer, mesh, shapes))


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
    "push_sum": _STEP,
    "d2": _STEP + 1,  # the correction
    "local_steps": _STEP + 1,  # anchor and momentum; the message replaces the gradient
    "four_bit_gossip": _STEP + 2,  # the public copy and the pull
}


@pytest.mark.usefixtures("optimized_code")
@pytest.mark.release
@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_take_at_most_half_more_than_dense_training(name):
    assert device_bytes(name) <= 1.5 * device_bytes(None)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", COPIES)
def test_own_weights_take_only_sharded_copies(name):
    # A third of a copy is the largest array, of which XLA may hold one more.
    assert device_bytes(name) <= device_bytes(None) + (COPIES[name] + 1 / 3) * SHARD_BYTES


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", ["muloco", "diloco_overlap"])
def test_outer_steps_take_only_sharded_copies_beyond_dense_muon(name):
    copies = COPIES["local_steps"]
    assert device_bytes(name) <= device_bytes("dense_muon") + copies * SHARD_BYTES


# The most memory, in that of dense AdamW. The count of skipped gradients takes 0.03 of it.
LEAN = {"diloco": 1.6, "muloco": 1.55, "lean_local_steps": 1.75, "ring": 1.55, "one_peer": 1.55}
LEAN["diloco_1_bit"] = LEAN["diloco"]


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", in_tiers(LEAN, "ring"))
def test_lean_steps_and_gossip_take_little_more_than_dense_adamw(name):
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
    "case",
    [(4, 20, 2048, *LEAN), pytest.param((32, 88, 8192, "muloco"), marks=pytest.mark.on_demand)],
    ids=["1B", "71B"],
)
def test_lean_steps_and_gossip_take_as_little_on_h100s(case):
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables |= {"PYTHONPATH": str(PLUGIN), "JAX_PLATFORMS": "cpu"}
    program = f"import tests.core.mesh_nodes.exchange_memory_test as x; x.check_on_h100s{case}"
    subprocess.run([sys.executable, "-c", program], env=variables, cwd=ROOT, check=True)


@pytest.mark.release
@pytest.mark.parametrize("name", ["diloco", "muloco"])
def test_a_state_is_made_for_more_weights_than_32_bits_count(name):
    shapes = {key: shape for key, (shape, _) in transformer(88, 8192).items()}
    weights = {key: jax.ShapeDtypeStruct(shape, jnp.float32) for key, shape in shapes.items()}
    state = jax.eval_shape(gossamer.across_nodes(TRANSFORMS[name](4), make_mesh(4)).init, weights)
    assert jax.tree.leaves(state.node_offsets["up"])[0].shape == (4, *shapes["up"])


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_take_an_array_of_more_elements_than_32_bits_count(name):
    optimizer, weights = TRANSFORMS[name](2), jax.ShapeDtypeStruct((32, 4096, 16384), jnp.float32)
    trace = jax.make_jaxpr(optimizer.update, axis_env=[("learner", 2)])
    traced = trace(weights, jax.eval_shape(optimizer.init, weights), weights)
    assert traced.out_avals[0].shape == weights.shape
