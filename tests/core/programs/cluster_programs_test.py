"""Two processes train as a simulation does, and at their second start neither compiles."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest

SCRIPT = """
import json, sys
import gossamer, jax, numpy as np, optax
from flax import nnx
from gossamer.core import learners, processes
from gossamer.core.jax_tools import global_arrays

if sys.argv[1:]:
    processes.join(sys.argv[1])
compiled = []
jax.monitoring.register_event_duration_secs_listener(
    lambda event, seconds, fun_name="": compiled.append(fun_name) if "backend" in event else None
)
model = nnx.Sequential(nnx.Linear(400, 400, rngs=nnx.Rngs(0)), nnx.BatchNorm(400, rngs=nnx.Rngs(0)))
chain = gossamer.dpsgd(gossamer.sparse_adamw(1e-2), gossamer.topology.ring(2))  # sums and swaps
optimizer = nnx.Optimizer(model, chain, wrt=nnx.Param)

def train(model, optimizer, x):
    loss, gradients = nnx.value_and_grad(lambda model: ((model(x) - x) ** 2).mean())(model)
    optimizer.update(model, gradients)
    return model, optimizer, loss

step = gossamer.parallelize(train, 2, engine="auto")
state = jax.device_get(gossamer.replicate((model, optimizer), 2))
state, losses = learners.place(state, 2, engine="auto"), []
for x in np.random.default_rng(0).standard_normal((4, 2, 16, 400), np.float32):
    *state, loss = step(*state, x)
    losses.append(global_arrays.gather(loss).tolist())
print(json.dumps([losses, sum("train" in name for name in compiled)]))
"""


def run(tmp_path, clusters):
    """What each process prints last."""
    variables = {"JAX_PLATFORMS": "cpu", "JAX_COMPILATION_CACHE_DIR": str(tmp_path)}
    environment = os.environ | variables | {"JAX_NUM_CPU_DEVICES": "1"}
    command = [sys.executable, "-c", SCRIPT]
    running = [
        subprocess.Popen([*command, *cluster], env=environment, stdout=subprocess.PIPE)
        for cluster in clusters
    ]
    try:
        return [json.loads(x.communicate(timeout=200)[0].splitlines()[-1]) for x in running]
    finally:
        for process in running:
            with process:
                process.kill()


@pytest.mark.release
def test_every_process_finds_its_program_again(tmp_path, free_address):
    ((simulated, _),) = run(tmp_path, [[]])
    for expected_compilations in (1, 0):
        address = free_address()
        for losses, compilations in run(tmp_path, [[f"{address},2,{i}"] for i in range(2)]):
            np.testing.assert_allclose(losses, simulated, rtol=1e-4)
            assert compilations == expected_compilations
