"""One of two processes that calibrate a sharded model; `journal_test.py` starts them.

python two_hosts.py ADDRESS INDEX FOLDER
"""

import json
import sys
from pathlib import Path

import jax
import numpy as np

import gossamer
from gossamer.core import processes
from gossamer.core.files import locks
from gossamer.core.jax_tools import global_arrays
from gossamer.core.quantization.pretrained._format_pass import FormatRounder
from gossamer.core.quantization.pretrained._passes import Rounder

ARRAYS = np.random.default_rng(0).standard_normal((3, 64, 64), np.float32) / 8
rounded = []


def apply(params, x):
    return jax.nn.relu(x @ params["first"]) @ params["second"]


def record_calls(rounder, method):
    original = getattr(rounder, method)
    setattr(rounder, method, lambda *x: rounded.append(x[1].name) or original(*x))


def calibrate(arrays, folder, **options):
    """Returns the names of the weights that were not resumed, and a description of the result."""
    rounded.clear()
    first, second, batch = arrays
    params = {"first": first, "second": second}
    options |= {"checkpoints": folder, "compare": False, "show_progress": False}
    small = gossamer.quantize_pretrained(apply, params, [batch, batch], **options)
    leaves = jax.tree.leaves(small.params)
    return [*rounded], [(global_arrays.gather(x).tobytes(), x.sharding) for x in leaves]


def main(address, index, root):
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 1)
    processes.join(f"{address},2,{index}")
    record_calls(FormatRounder, "_round")
    record_calls(Rounder, "round")
    mesh = jax.make_mesh((2,), ("fsdp",), (jax.sharding.AxisType.Auto,))
    sharded = [global_arrays.put(x, jax.NamedSharding(mesh, jax.P("fsdp"))) for x in ARRAYS]
    told = {}

    for name, folder, options in (
        ("shared folder", Path(root, "shared"), {"policy": gossamer.q4_0()}),
        ("own folders", Path(root, index), {"weight_bits": 8}),
    ):
        first_rounded, expected = calibrate(sharded, folder, **options)
        if processes.is_first():
            max(folder.iterdir(), key=lambda path: path.stat().st_mtime_ns).write_bytes(b"damaged")
        then_rounded, found = calibrate(sharded, folder, **options)
        told[name] = first_rounded, then_rounded, found == expected

    try:  # The test holds this folder's lock.
        calibrate(sharded, Path(root, "busy"), weight_bits=8)
    except locks.InUseError:
        told["busy"] = "refused"
    if not processes.is_first():  # It must not wait for the other process.
        told["alone"], _ = calibrate(ARRAYS, Path(root, "alone"), weight_bits=8)
    processes.collect("done")
    print(json.dumps(told))


if __name__ == "__main__":
    main(*sys.argv[1:])
