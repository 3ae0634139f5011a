"""Two processes read only their own rows, and train as one process does on whole batches."""

import json
import subprocess
import sys

import numpy as np
import pytest

import gossamer
from gossamer.core.training import fit
from gossamer.core.training.loader import Loader

SCRIPT = """
import json, sys
import gossamer, jax, numpy as np
from gossamer.core import processes, training
from gossamer.core.jax_tools import global_arrays
from gossamer.core.training import host_shares
from gossamer.core.training.loader import Loader
from jax.experimental import multihost_utils

processes.join(sys.argv[1])
host, read = jax.process_index(), set()

def load(number, share):
    rows = share.select_rows(8)
    read.update(rows.tolist())
    return {"x": np.float32(100 * number + rows)}

def make(**options):
    read.clear()
    return Loader(load, 0, arguments={"batch_size": 8}, **options)

# Whole NumPy batches, for processes that run independently or cut out their own rows.
whole = next(make(num_devices=4))["x"]
assert isinstance(whole, np.ndarray) and whole[2 * host].tolist() == [4 * host, 4 * host + 1]

# So they stay for a step on the devices of one process.
alone = gossamer.parallelize(lambda x: x, 2, engine="shard_map", devices=jax.local_devices())
with host_shares.reading_shares(batches := make(num_devices=2), alone.learner_sharding):
    assert isinstance(next(batches)["x"], np.ndarray)

# The devices of a process need not be neighbors in the mesh.
mesh = gossamer.make_mesh((2, 2), ("host", "device"))
sharding = jax.NamedSharding(mesh, jax.P(("device", "host")))
assert global_arrays.gather(next(make(sharding=sharding))["x"]).tolist() == list(range(8))
assert read == [{0, 1, 4, 5}, {2, 3, 6, 7}][host]

# `pmap` accepts the part of the local devices.
sharding = jax.NamedSharding(mesh, jax.P(("host", "device")))
batch = next(make(num_devices=4, sharding=sharding))
local = multihost_utils.global_array_to_host_local_array(batch, mesh, sharding.spec)
assert jax.pmap(lambda x: jax.lax.psum(x.sum(), "i"), "i")(local["x"]).tolist() == [28, 28]

# `fit` needs no sharding. The second call finds the run finished, and compares its first batch.
step = gossamer.parallelize(lambda x, batch: (x + batch["x"], {}), 4, engine="shard_map")
options = dict(run_folder=sys.argv[2], num_steps=3, checkpoint_every=3, log_every=3)
batches = make(num_devices=4)
sums = training.fit(step, np.zeros((4, 2), np.float32), batches, **options)
assert read == set(range(4 * host, 4 * host + 4))
training.fit(step, np.zeros((4, 2), np.float32), make(num_devices=4), **options)
assert next(batches)["x"].ravel().tolist() == list(range(300, 308))
print(json.dumps(global_arrays.gather(sums).ravel().tolist()))
"""


@pytest.mark.slow
def test_two_processes_read_their_shares_and_one_resumes(tmp_path, free_address, monkeypatch):
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "2")
    address = free_address()
    commands = [[sys.executable, "-c", SCRIPT, f"{address},2,{i}", tmp_path] for i in (0, 1)]
    with subprocess.Popen(commands[0]) as first:
        try:
            second = subprocess.run(commands[1], stdout=subprocess.PIPE, check=True, timeout=300)
            assert first.wait(timeout=60) == 0
        finally:
            first.kill()
    assert json.loads(second.stdout.splitlines()[-1]) == (300 + 3 * np.arange(8)).tolist()

    def load(number, share):
        return {"x": np.float32(100 * number + share.select_rows(8))}

    batches = Loader(load, 2, num_devices=4, arguments={"batch_size": 8})
    step = gossamer.parallelize(lambda x, batch: (x + batch["x"], {}), 4)
    options = {"run_folder": tmp_path, "num_steps": 4, "checkpoint_every": 4, "log_every": 4}
    sums = fit(step, np.zeros((4, 2), np.float32), batches, **options)
    np.testing.assert_array_equal(sums.ravel(), 600 + 4 * np.arange(8))
