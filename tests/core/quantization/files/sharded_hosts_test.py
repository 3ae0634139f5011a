"""Packed models that are sharded across hosts are saved, and give the unsharded models' outputs."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.release
@pytest.mark.parametrize(
    "variants",
    [["linen"], ["q4_0", "three bits", "nnx", "straight_through", "speech"]],
    ids=["linen", "others"],
)
def test_two_processes_save_a_sharded_model(variants, tmp_path, free_address):
    command = [sys.executable, Path(__file__).with_name("sharded_hosts.py"), free_address()]
    with contextlib.ExitStack() as stack:
        hosts = []
        for index in "01":
            process = subprocess.Popen([*command, index, tmp_path, *variants])
            hosts.append(stack.enter_context(process))
            stack.callback(process.kill)
        assert [host.wait(600) for host in hosts] == [0, 0]
    assert {path.stem for path in tmp_path.iterdir()} == {*variants, "alone"}
