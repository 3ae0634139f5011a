"""Right and wrong starts of a training in two processes; `agreement_test.py` runs it.

python two_processes.py ADDRESS INDEX
"""

import contextlib
import json
import sys
import warnings

import jax
import numpy as np
import optax
from flax import nnx

import gossamer
from gossamer.core import processes
from gossamer.core.jax_tools import global_arrays
from gossamer.core.mesh_nodes import agreement


class TracedError(Exception):
    """Ends a call as soon as the check lies behind it, which saves compiling."""


def draw(seed, shape=(8, 4)):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def main(address, index):
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    processes.join(f"{address},2,{index}")
    agreement._PATIENCE_SECONDS = 300  # however busy the machine is
    mesh = gossamer.make_mesh((2, 2), ("data", "fsdp"))
    optimizer = gossamer.across_nodes(gossamer.local_steps(optax.sgd(0.1), 10), mesh)
    same, own = draw(0), draw(index)
    state = optimizer.init(own)  # whose anchors differ, as before pretrained weights are loaded
    told = {}

    def sharded(*spec):
        return jax.NamedSharding(mesh, jax.P(*spec))

    def start(name, weights, rows, enter=jax.jit, **others):
        def step(weights, state, batch, others):
            raise TracedError

        divided = gossamer.per_node(step, mesh, batch="batch")
        with warnings.catch_warnings(record=True) as caught, contextlib.suppress(TracedError):
            warnings.simplefilter("always")
            enter(divided)({name: weights}, state, rows, others)
        told.setdefault(name, []).extend(str(x.message) for x in caught)

    def lower(step):
        return jax.jit(step).lower

    joined = jax.make_array_from_process_local_data(sharded(("data", "fsdp")), own)
    start("same", same, same)
    start("joined", global_arrays.put(same, sharded("fsdp")), joined)
    start("rounded", same * np.float32(1 + 1e-6 * index), same)
    start(
        "noise", same, same, key=np.uint32([0, index]), typed=jax.random.key(index), sum=own[0, 0]
    )
    start("own_rows", same, own)
    start("own_rows", same, own)
    start("more_rows", same, same[: 4 + 4 * index])
    start("replicated_rows", same, jax.make_array_from_process_local_data(sharded(), own))
    start("seeds", own, joined)
    traced_init = jax.jit(lambda key: jax.random.normal(key, (8, 4)), out_shardings=sharded("fsdp"))
    start("traced_seeds", traced_init(jax.random.key(index)), joined)
    start("nnx", nnx.Linear(4, 4, rngs=nnx.Rngs(index)), joined, nnx.jit)

    # Out of step: one process goes on only when the other is past its trace.
    for turn in range(2):
        if turn == index:
            start("lowered", same, own, lower)
            start("report", own, own, jax.jit if index else lower)
            shapes = jax.ShapeDtypeStruct(same.shape, same.dtype)
            start("shapes", *((same, own) if index else (shapes, shapes, lower)))
        processes.wait(f"turn {turn}")
    if index == 0:
        start("shapes", same, own)
    agreement._PATIENCE_SECONDS = 1
    for turn in range(2):
        if turn == index:
            start("late", same, own)
        processes.wait(f"late turn {turn}")
    print(json.dumps(told))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
