"""The report's baseline counts each gradient in the dtype in which it would be all-reduced."""

import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.mesh_nodes import dense_dtypes
from gossamer.core.wire import notes

PLUGIN = Path(__file__).parents[3] / ".venv/cuda"  # which `make test-release` installs on Linux
LAYERS, WIDTH = 2, 128
HALF = jnp.bfloat16


def scanned(dtype):
    def loss(kernels, x):
        layer = jax.checkpoint(lambda x, w: (jnp.tanh(x @ w.astype(dtype)), None))
        return jax.lax.scan(layer, x.astype(dtype), kernels)[0].astype("f4").var()

    return loss


def indexed(kernels, x):
    for index in range(LAYERS):
        x = jnp.tanh(x.astype(HALF) @ kernels[index].astype(HALF))
    return x.astype("f4").var()


STEPS = {  # the loss, the dtype to which its gradient is converted, and the bytes of an element
    "float32": (scanned("float32"), "float32", 4),
    "mixed": (scanned(HALF), "float32", 2),
    "indexed": (indexed, "float32", 2),
    "quantized": (gossamer.quantize(scanned(HALF), activation_bits=8), "float32", 2),
    "narrowed": (scanned("float32"), HALF, 4),
}


def build(name, devices, is_dense):
    """Returns a jitted step with clipping on two devices, its abstract arguments and its mesh."""
    loss, gradient_dtype, _ = STEPS[name]
    mesh = jax.sharding.Mesh(np.array(devices[:2]), ("data",))
    tx = optax.sgd(0.1) if is_dense else gossamer.across_nodes(gossamer.sparse_sgd(0.1), mesh)

    def step(kernels, state, x):
        gradient = jax.grad(loss)(kernels, x).astype(gradient_dtype)
        gradient /= jnp.maximum(1, jnp.linalg.norm(gradient.astype("f4"))).astype(gradient_dtype)
        updates, state = tx.update(gradient, state, kernels)
        return optax.apply_updates(kernels, updates), state

    def abstract(shape, *axes):
        return jax.ShapeDtypeStruct(
            shape, "float32", sharding=jax.NamedSharding(mesh, jax.P(*axes))
        )

    kernels = abstract((LAYERS, WIDTH, WIDTH))
    arguments = kernels, jax.eval_shape(tx.init, kernels), abstract((1024, WIDTH), "data")
    return jax.jit(step if is_dense else gossamer.per_node(step, mesh, batch="x")), arguments, mesh


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("name", STEPS)
def test_a_gradient_counts_in_the_dtype_of_its_matmul(name, monkeypatch):
    monkeypatch.setattr(dense_dtypes, "find_platform", lambda mesh: "cuda")
    step, arguments, _ = build(name, jax.devices(), is_dense=False)
    facts = notes.read(step.trace(*arguments).jaxpr.jaxpr)
    (baseline,) = (x.num_bytes for x in facts if isinstance(x, notes.Gradients))
    assert baseline == STEPS[name][2] * LAYERS * WIDTH**2


def compare(name, devices):
    reports = []
    for is_dense in True, False:
        step, arguments, mesh = build(name, devices, is_dense)
        reports.append(gossamer.measure_traffic(step, *arguments, mesh=mesh))
    assert reports[1].dense_bytes == pytest.approx(reports[0].num_bytes, rel=0.05), name


@pytest.mark.release
def test_on_cpus_the_baseline_is_what_the_unchanged_program_sends():
    compare("mixed", jax.devices())


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
def test_on_h100s_the_baseline_is_what_the_unchanged_program_sends():
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    subprocess.run([sys.executable, __file__], env=variables, check=True, timeout=600)


if __name__ == "__main__":  # in a process that has the plugin
    from gossamer.benchmarks.devices.compile_ahead import find_gpus

    jax.config.update("jax_platforms", "cpu")
    for step_name in STEPS:
        compare(step_name, find_gpus(2))
