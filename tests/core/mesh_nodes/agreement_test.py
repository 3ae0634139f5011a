"""Processes are told if they pass their own rows for the whole batch, or begin at other weights."""

import contextlib
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from gossamer.core.mesh_nodes import agreement

ROWS, SEEDS = "make_array_from_process_local_data", "from the same seed"
# start: the remedies that the first and the second process are given
EXPECTED = {
    "same": ([], []),
    "joined": ([], []),
    "rounded": ([], []),
    "noise": ([], []),
    "own_rows": ([ROWS], [ROWS]),  # once, although it is traced twice
    "more_rows": ([ROWS], [ROWS]),
    "replicated_rows": ([ROWS], [ROWS]),
    "seeds": ([SEEDS], [SEEDS]),
    "traced_seeds": ([SEEDS], [SEEDS]),
    "nnx": ([SEEDS], [SEEDS]),
    "lowered": ([], [ROWS]),
    "report": ([], []),
    "shapes": ([ROWS], []),
    "late": ([], [ROWS]),
}


@pytest.mark.release
def test_two_processes_are_told_of_wrong_starts_alone(free_address):
    command = [sys.executable, Path(__file__).with_name("two_processes.py"), free_address()]
    with contextlib.ExitStack() as stack:
        cluster = []
        for index in "01":
            process = subprocess.Popen([*command, index], stdout=subprocess.PIPE, text=True)
            cluster.append(stack.enter_context(process))
            stack.callback(process.kill)
        outputs = [process.communicate(timeout=280)[0] for process in cluster]
    assert [process.returncode for process in cluster] == [0, 0]
    told = [json.loads(output.splitlines()[-1]) for output in outputs]

    def remedies(messages):
        return [next((x for x in (ROWS, SEEDS) if x in message), message) for message in messages]

    assert {name: tuple(remedies(x[name]) for x in told) for name in told[0]} == EXPECTED
    assert "processes 0 and 1 begin with different values of `weights/seeds`" in told[1]["seeds"][0]


@pytest.mark.parametrize(
    ("owners", "others"),
    [
        ([[0, 1], [2, 3], [4, 5]], [2, 3, 4, 5, 0, 1]),  # nodes of two hosts
        ([[0], [0], [1], [1]], [1, 0]),  # hosts of two nodes
        ([[0, 1]], [1, 0]),
        ([[0], [0]], [None, None]),
    ],
)
def test_a_process_compares_with_one_that_holds_the_same_shards(monkeypatch, owners, others):
    devices = np.array([[SimpleNamespace(process_index=x) for x in node] for node in owners])
    mesh = SimpleNamespace(devices=devices.T, axis_names=("fsdp", "data"))
    nodes = SimpleNamespace(mesh=mesh, axis_name="data", number=len(owners))
    for own, other in enumerate(others):
        monkeypatch.setattr(jax, "process_index", lambda own=own: own)
        assert agreement._choose_other_process(nodes) == other
