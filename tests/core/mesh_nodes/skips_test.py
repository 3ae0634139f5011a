"""Gradients that are not finite are counted, and a stalled node says so."""

import importlib
import subprocess
import sys

import jax
import numpy as np
import optax
import pytest

import gossamer

from .small_steps import BATCHES, SGD, Training

GOOD = BATCHES[0]
BAD_ON_NODE_1 = np.concatenate([GOOD[:-1], np.nan * GOOD[-1:]])
OPTIMIZERS = {
    "local_steps": gossamer.local_steps(SGD, 4),
    "sparse_sgd": gossamer.sparse_sgd(0.1),
    "gossip": gossamer.dpsgd(optax.adam(0.01), gossamer.topology.ring(2), order="awc"),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_node_warns_once_when_it_has_skipped_twenty_in_a_row(name, caplog):
    training = Training(OPTIMIZERS[name], warn_if_stalled=True)
    carry = training.run([*[BAD_ON_NODE_1] * 19, GOOD, *[BAD_ON_NODE_1] * 19])[-1]
    assert "skipped" not in caplog.text
    params, state, _ = training.run([BAD_ON_NODE_1] * 3, carry)[-1]
    assert caplog.text.count("node 1 has skipped 20 gradients in a row") == 1
    assert "the gradient of base is not finite" in caplog.text
    assert gossamer.count_skipped(state).tolist() == [0, 41]
    gossamer.mean_model(params, state)
    assert "skipped its last 22 gradients" in caplog.text


@pytest.mark.slow
def test_the_warning_adds_no_effect_and_leaves_a_step_exportable():
    training = Training(OPTIMIZERS["local_steps"], warn_if_stalled=True)
    assert not training.step.trace(*training.first, GOOD).jaxpr.effects
    exported = jax.export.export(training.step, platforms=["tpu"])(*training.first, GOOD)
    assert "python_cpu_callback" not in exported.mlir_module()


def test_only_a_state_of_across_nodes_has_counts():
    with pytest.raises(ValueError, match="exactly one `across_nodes` optimizer, got 0"):
        gossamer.count_skipped(OPTIMIZERS["gossip"].init(GOOD))


@pytest.mark.release
def test_a_bad_microbatch_does_not_stay_in_the_accumulated_gradient():
    training = Training(optax.MultiSteps(OPTIMIZERS["sparse_sgd"], 2))
    found = training.run([np.nan * GOOD] * 2 + [GOOD] * 2)[-1][0]
    assert np.isfinite(found["kernel"]).all()
    assert np.any(found["kernel"])


@pytest.mark.release
def test_a_default_step_can_be_serialized(set_jax_cache):
    set_jax_cache(False)  # XLA loses the kernels if it serializes a program from the cache.
    name, optimizer = "jax.experimental.serialize_executable", gossamer.diloco(0.1)
    executables = importlib.import_module(name)
    training = Training(optimizer)
    compiled = training.step.lower(*training.first, GOOD).compile()
    devices = list(training.mesh.devices.flat)
    loaded = executables.deserialize_and_load(
        *executables.serialize(compiled), execution_devices=devices
    )
    found, expected = (jax.device_get(x(*training.first, GOOD)) for x in (loaded, compiled))
    jax.tree.map(np.testing.assert_array_equal, found, expected)

    # Other programs keep the warning.
    del sys.modules[name]
    training = Training(optimizer)
    assert "warn_of_skipped_gradients" in str(training.step.trace(*training.first, GOOD).jaxpr)


ORDINARY_IMPORTS = """
import sys
import flax.linen, flax.nnx, orbax.checkpoint
from gossamer import across_nodes, average, diloco, mean_model, pack_model, per_node, quantize
from gossamer.core.training import Checkpointer
assert "jax.experimental.serialize_executable" not in sys.modules
"""


@pytest.mark.release
def test_ordinary_imports_do_not_turn_the_warning_off():
    subprocess.run([sys.executable, "-c", ORDINARY_IMPORTS], check=True)
