"""A node of Ray that starts too slowly is started again."""

import contextlib
import os
import subprocess
import sys
import types
from unittest import mock

import pytest

from gossamer.cli import _messages
from gossamer.core.asynchrony import _ray_nodes


@pytest.mark.parametrize(
    ("seconds_to_fail", "tries", "error"),
    [([31, 90], 3, None), ([3], 1, RuntimeError), ([31] * 9, 5, ConnectionError)],
)
def test_only_a_slow_start_is_tried_again(seconds_to_fail, tries, error, monkeypatch, capsys):
    failures, clock, ports = iter(seconds_to_fail), mock.Mock(), []
    clock.monotonic.return_value = 0

    def start(address, options):
        ports.append(options.get("port"))
        if seconds := next(failures, None):
            clock.monotonic.return_value += seconds
            raise RuntimeError("Ray's reason\nand its log")
        return mock.Mock()

    ray = types.SimpleNamespace(exceptions=types.SimpleNamespace(AuthenticationError=KeyError))
    monkeypatch.setattr(_ray_nodes, "import_ray", lambda: ray)
    monkeypatch.setattr(_ray_nodes, "time", clock)
    monkeypatch.setattr(_ray_nodes, "_start", start)
    monkeypatch.setattr(_ray_nodes, "_choose_agent_ports", lambda address: {"port": 1})
    outcome = pytest.raises(error, match="Ray's reason") if error else contextlib.nullcontext()
    with outcome as raised, _ray_nodes._open("127.0.0.1", "folder", 0, _ray_nodes.START_TRIES):
        pass
    assert ports == [None] + [1] * (tries - 1)
    assert capsys.readouterr().err.count("tries again") == tries - 1
    if error is ConnectionError:
        assert "(Ray's reason); try again when" in _messages.describe(raised.value)


# Every Python that Ray starts imports this. The agents then miss their 15 seconds, each time.
SLOW_AGENTS = """
import sys, time
if any(word.endswith(("agent.py", "agent/main.py")) for word in sys.orig_argv):
    time.sleep(20)
"""
TASK = """
import ray
from gossamer.core.asynchrony import _ray_cluster
with _ray_cluster.cluster(1):
    print(ray.get(ray.remote(lambda: 6 * 7).remote()))
"""


@pytest.mark.release
def test_a_head_and_a_node_start_although_their_agents_are_always_late(
    ray_head, tmp_path, monkeypatch, capfd
):
    (tmp_path / "sitecustomize.py").write_text(SLOW_AGENTS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    command = [sys.executable, "-c", "from gossamer.cli.main import main; main()", "node"]
    command += [os.environ["RAY_ADDRESS"], "--cpus", "1"]
    with ray_head(), subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert "has room for 1 learners" in node.stdout.readline()
            # Only the node has a processor for it.
            answer = subprocess.check_output([sys.executable, "-c", TASK], text=True, timeout=300)
        finally:
            node.terminate()
    assert answer.splitlines()[-1] == "42"
    said = capfd.readouterr().err
    assert said.count("did not start in time, so it tries again") >= 2
    assert "Traceback" not in said
