"""A loop that does not wait for its steps finishes on simulated devices."""

import os
import subprocess
import sys

import pytest

from gossamer.core.guards import resources
from gossamer.core.jax_tools import simulated_devices


@pytest.mark.parametrize(
    ("num_devices", "num_cores", "variables", "expected"),
    [
        (8, 2, {}, [("PJRT_NPROC", "16")]),
        (8, 64, {}, []),
        (None, 1, {}, []),
        (8, 2, {"PJRT_NPROC": "3"}, []),
        (8, 2, {"NPROC": "3"}, []),
    ],
)
def test_threads_are_added_unless_there_are_enough_or_the_user_chose(
    num_devices, num_cores, variables, expected, monkeypatch
):
    calls = []
    monkeypatch.setattr(simulated_devices, "count_requested", lambda: num_devices)
    monkeypatch.setattr(resources, "count_cores", lambda: num_cores)
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", variables)
        patch.setattr(os, "putenv", lambda *call: calls.append(call))
        simulated_devices.reserve_threads()
    assert calls == expected


PLAIN_LOOP = """
import os
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
import gossamer, jax, numpy as np, optax

def train_step(params, state, batch):
    loss, grads = jax.value_and_grad(lambda w: ((batch @ w - batch) ** 2).mean())(params)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state, loss

{first_line}
mesh = gossamer.make_mesh((4,), ("data",))
tx = gossamer.across_nodes(gossamer.diloco(1e-2), mesh)
step = jax.jit(gossamer.per_node(train_step, mesh, batch="batch"))
params = jax.numpy.zeros((128, 128))
state = tx.init(params)
batches = np.random.default_rng(0).normal(size=(8, 64, 128)).astype(np.float32)
for number in range(1000):
    params, state, loss = step(params, state, batches[number % 8])
assert loss < 0.1
"""


@pytest.mark.skipif(sys.platform != "linux", reason="It restricts the process to two cores.")
@pytest.mark.release
@pytest.mark.parametrize(
    "first_line",
    [
        pytest.param("", id="make_mesh"),
        "gossamer.testing.simulate_devices(4); jax.devices()",
        "jax.config.update('jax_num_cpu_devices', 4)",
    ],
)
def test_a_plain_loop_finishes_on_two_cores(first_line):
    of_the_suite = "XLA_FLAGS", "JAX_DISABLE_MOST_OPTIMIZATIONS", "PJRT_NPROC", "NPROC"
    variables = {name: x for name, x in os.environ.items() if name not in of_the_suite}
    command = [sys.executable, "-c", PLAIN_LOOP.format(first_line=first_line)]
    subprocess.run(command, env=variables, check=True, timeout=600)
