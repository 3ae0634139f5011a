"""One of two processes in a whole run of the README's `diloco` lines; `whole_run_test.py` runs it.

    python whole_run.py ADDRESS INDEX FOLDER

It prints the bytes that the other process has sent in each kind of call, as Linux counts them.
"""

import collections
import contextlib
import json
import os
import re
import socket
import stat
import struct
import sys
from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax
from jax.experimental import multihost_utils

import gossamer
from gossamer.core import processes, training
from gossamer.core.jax_tools import global_arrays, trees

README = Path(__file__).parents[3] / "README.md"
STEPS, EVALUATE_EVERY, WIDTH = 1000, 100, 256
BYTES_RECEIVED = struct.Struct("128xQ")  # `tcpi_bytes_received` in Linux's `struct tcp_info`


def count_received():
    """Returns the bytes that each open TCP connection of this process has received, by inode."""
    counts = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError, struct.error):  # closed by now, or not of TCP
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode):
                with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size)
                (counts[status.st_ino],) = BYTES_RECEIVED.unpack(info)
    return counts


def main(address, index, folder):
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_disable_most_optimizations", False)  # The steps outweigh compilation.
    processes.join(f"{address},2,{index}")
    mesh = gossamer.make_mesh((2,), ("data",))
    received = collections.Counter()

    @contextlib.contextmanager
    def counted(name):
        before = count_received()
        yield
        received[name] += sum(x - before.get(key, 0) for key, x in count_received().items())
        multihost_utils.sync_global_devices(name)  # so that no process runs ahead into other calls

    model = nn.Sequential([nn.Dense(WIDTH), nn.relu, nn.Dense(WIDTH)])

    def loss_of(params, batch):
        return ((model.apply(params, batch) - batch) ** 2).mean()

    def train_step(params, state, batch):
        loss, gradients = jax.value_and_grad(loss_of)(params, batch)
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    # AdamW sends the same bytes as Muon, in a small part of the time.
    lines = re.findall(r"^\+((?:tx|step) = .*)", README.read_text("utf-8"), re.M)
    code = "\n".join(lines).replace("sync_every=", 'inner="adamw", sync_every=')
    names = globals() | {"mesh": mesh, "train_step": train_step}
    exec(code, names)
    tx, step, evaluate = names["tx"], names["step"], jax.jit(loss_of)

    rows = np.random.default_rng(index).normal(size=(2, WIDTH)).astype(np.float32)
    quantized = gossamer.quantize(model)
    jax.eval_shape(quantized.init, jax.random.key(0), rows)  # which finds its matrices
    with counted("start"):
        batch = jax.make_array_from_process_local_data(jax.NamedSharding(mesh, jax.P("data")), rows)
        params = model.init(jax.random.key(0), rows)
        params = jax.tree.map(
            lambda x: global_arrays.put(x, jax.NamedSharding(mesh, jax.P())), params
        )
        template = params, state = jax.block_until_ready((params, tx.init(params)))
    with counted("first step"):
        params, state, _ = jax.block_until_ready(step(params, state, batch))
    for first in range(0, STEPS, EVALUATE_EVERY):
        with counted("steps"):
            for _ in range(max(first, 1), first + EVALUATE_EVERY):
                params, state, loss = step(params, state, batch)
                float(loss)
            jax.block_until_ready((params, state))
        with counted("evaluations"):
            float(evaluate(params, batch))
        if first == STEPS // 2:
            with counted("saving"), training.Checkpointer(folder) as checkpointer:
                checkpointer.save(first + EVALUATE_EVERY, (params, state))
            with counted("resuming"), training.Checkpointer(folder) as checkpointer:
                steps_done, (params, state) = checkpointer.restore(template)
                assert steps_done == first + EVALUATE_EVERY
    with counted("packing"):
        packed = gossamer.pack_model(quantized, params)
        packed.save(Path(folder).with_name(f"{index}.safetensors"))
    with counted("mean_model"):
        jax.block_until_ready(gossamer.mean_model(params, state))
    print(json.dumps({"weights": trees.count_bytes(params), **received}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
