"""Measures how long saving 1 GB blocks training, with `Checkpointer` and with plain orbax.

    python benchmarks/learners/checkpoint_stall.py [--processes 2]

Both write in the background, so the stall is the call that starts the save, and the next step,
which donates the arrays. The two take turns, each with a new folder; the first turn is discarded.
"""

import argparse
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp

import gossamer
from gossamer.core import processes, training
from gossamer.core.jax_tools import global_arrays

NUM_ARRAYS, SHAPE = 60, (2048, 2048)  # 1.007 GB of float32
TURNS = 9
Timing = tuple[
    Any, list[float]
]  # the next state; seconds until the call, step and write have ended

train_step = jax.jit(lambda state: jax.tree.map(lambda x: x + 1, state), donate_argnums=0)


def time_checkpointer(folder: Path, state: Any) -> Timing:
    with training.Checkpointer(folder, every_seconds=1e-9) as checkpointer:
        checkpointer.restore(state)
        start = time.perf_counter()
        checkpointer.step(1, state)
        returned = time.perf_counter()
        state = jax.block_until_ready(train_step(state))
        stepped = time.perf_counter()
    return state, [end - start for end in (returned, stepped, time.perf_counter())]


def time_orbax(folder: Path, state: Any) -> Timing:
    with ocp.CheckpointManager(folder) as manager:
        start = time.perf_counter()
        manager.save(1, args=ocp.args.StandardSave(state))
        returned = time.perf_counter()
        state = jax.block_until_ready(train_step(state))
        stepped = time.perf_counter()
    return state, [end - start for end in (returned, stepped, time.perf_counter())]


def compare(folder: Path) -> None:
    mesh = gossamer.make_mesh((jax.process_count(),), ("data",))
    sharding, random = jax.NamedSharding(mesh, jax.P("data")), np.random.default_rng(0)
    state = [
        global_arrays.put(random.standard_normal(SHAPE, np.float32), sharding)
        for _ in range(NUM_ARRAYS)
    ]
    methods = {"Checkpointer": time_checkpointer, "orbax": time_orbax}
    timings = {name: [] for name in methods}
    for _ in range(1 + TURNS):
        for name, method in methods.items():
            state, seconds = method(folder / name, jax.block_until_ready(train_step(state)))
            timings[name].append(seconds)
            processes.wait("saved")
            if processes.is_first():
                shutil.rmtree(folder / name)
            processes.wait("removed")
    if processes.is_first():
        print("| Writer | Call, s | Call and next step, s | Until written, s |\n|---|---|---|---|")
        for name, (_, *turns) in timings.items():
            cells = [
                f"{statistics.median(x):.2f} ({min(x):.2f} to {max(x):.2f})"
                for x in zip(*turns, strict=True)
            ]
            print(f"| {name} | {' | '.join(cells)} |")


def launch(num_processes: int, folder: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    workers = [
        subprocess.Popen(
            [sys.executable, __file__, "--worker", f"{address},{num_processes},{index}", folder]
        )
        for index in range(num_processes)
    ]
    sys.exit(max(abs(worker.wait()) for worker in workers))


def main() -> None:
    parser = argparse.ArgumentParser(description="How long saving 1 GB blocks training.")
    parser.add_argument("--processes", type=int, default=1, help="each holds a part of the state")
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        cluster, folder = options.worker
        processes.join(cluster)
        compare(Path(folder))
        return
    with tempfile.TemporaryDirectory() as folder:
        if options.processes == 1:
            compare(Path(folder))
        else:
            launch(options.processes, folder)


if __name__ == "__main__":
    main()
