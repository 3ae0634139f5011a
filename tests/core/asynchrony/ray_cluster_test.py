"""A cluster that gossamer starts asks nobody outside it. No request can leave these tests."""

import importlib.metadata
import json
import os
import re
import subprocess
import sys
import tempfile
import types
from pathlib import Path

import pytest

from gossamer.core.asynchrony import _ray_cluster
from gossamer.core.guards import outside

# It takes the place of `requests` in every process of Ray.
REQUESTS = """
import os, sys, types

def note(line):
    with open(os.environ["REQUESTS_LOG"], "a") as log:
        print(line, file=log)

class RequestException(Exception):
    pass

def request(method, url, **options):
    if url:  # the real one refuses an empty address too
        note(f"request {url}")
    raise RequestException(url)

def get(url, **options):
    request("GET", url)

exceptions = types.SimpleNamespace(ConnectionError=RequestException)
note(f"imported by {os.path.basename(sys.argv[0])}")
"""

PROGRAM = """
import json, os, pathlib, time
import ray
from ray._common.usage import usage_lib
from ray._private import services
from ray._private.accelerators import TPUAcceleratorManager
from gossamer.core.asynchrony import _ray_cluster

TPUAcceleratorManager.get_current_node_num_accelerators = staticmethod(lambda: 4)
services.node_ip_address_from_perspective = None  # it would open a socket to a public address

@ray.remote
def look_around():
    switch = ray._private.ray_constants.ENABLE_RAY_CLUSTER
    return {"home": os.environ["HOME"], "detects_its_address": switch}

variables = dict(os.environ)
with _ray_cluster.cluster(3):
    seen = ray.get(look_around.remote())
    seen["cpus"] = ray.cluster_resources()["CPU"]
    seen["addresses"] = [node["NodeManagerAddress"] for node in ray.nodes()]
    # The head writes this line once it has decided whether to ask the clouds.
    log = pathlib.Path(os.environ["RAY_TMPDIR"], "ray/session_latest/logs/dashboard.log")
    while "Usage reporting is" not in log.read_text():
        time.sleep(0.1)
    seen["statistics"] = "Usage reporting is disabled" not in log.read_text()
seen["changed"] = [name for name in variables if os.environ.get(name) != variables[name]]
seen["requests"] = pathlib.Path(os.environ["REQUESTS_LOG"]).read_text().splitlines()
print(json.dumps(seen))

# What the head would have done in the user's home.
usage_lib.get_cluster_config_to_report(os.path.expanduser("~/ray_bootstrap_config.yaml"))
"""


@pytest.mark.slow
def test_a_temporary_cluster_keeps_to_itself(tmp_path):
    home, log = tmp_path / "home", tmp_path / "requests.log"
    home.mkdir()
    (tmp_path / "requests.py").write_text(REQUESTS)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # the path of a socket must be short
        # The address that a killed `ray start` has left is not joined.
        (Path(folder) / "ray").mkdir()
        (Path(folder) / "ray" / "ray_current_cluster").write_text("127.0.0.1:1")
        variables = {
            "HOME": str(home),
            "PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]),
            "RAY_ADDRESS": "",
            "RAY_TMPDIR": folder,
            "REQUESTS_LOG": str(log),
        }
        command = [sys.executable, "-c", PROGRAM]
        output = subprocess.check_output(command, env=os.environ | variables, timeout=300)
    seen = json.loads(output.splitlines()[-1])

    requests = seen.pop("requests")
    assert "imported by dashboard.py" in requests
    assert [line for line in requests if line.startswith("request")] == []
    assert log.read_text().count("request http") == 3, "the stand-in sees what Ray would ask"
    assert seen == {
        "home": str(home),
        "detects_its_address": False,
        "cpus": 3,
        "addresses": ["127.0.0.1"],
        "statistics": False,
        "changed": [],
    }
    assert list(home.iterdir()) == []


STUCK_AGENTS = """
import psutil
from gossamer.core.asynchrony import _ray_cluster

with _ray_cluster.cluster(1):
    (raylet,) = (child for child in psutil.Process().children() if child.name() == "raylet")
    agents = [child for child in raylet.children() if "agent" in "".join(child.cmdline()).lower()]
    assert agents
    for agent in agents:
        agent.suspend()  # like one that tries to tell the dead cluster of its raylet's end
_, alive = psutil.wait_procs(agents, timeout=30)
left = [agent for agent in alive if agent.status() != psutil.STATUS_ZOMBIE]
for agent in left:
    agent.kill()
assert not left
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="Elsewhere Ray ends its processes itself.")
def test_a_temporary_cluster_takes_its_agents_with_it():
    variables = os.environ | {"RAY_ADDRESS": ""}
    subprocess.run([sys.executable, "-c", STUCK_AGENTS], env=variables, timeout=300, check=True)


HEAD = """
import os, pathlib, sys, time
import ray
from ray._private import services
from ray._private.accelerators import TPUAcceleratorManager
from gossamer.core.asynchrony import _ray_nodes as nodes

TPUAcceleratorManager.get_current_node_num_accelerators = staticmethod(lambda: 4)
services.node_ip_address_from_perspective = None  # it would open a socket to a public address

with nodes.open_head("localhost", int(sys.argv[1]), 0) as head, nodes.make_folder() as folder:
    with nodes.open_node(head.address, folder, 1) as node, nodes.drive(node, "run"):
        switch = ray.remote(lambda: ray._private.ray_constants.ENABLE_RAY_CLUSTER)
        assert not ray.get(switch.remote())
        assert [x["NodeManagerAddress"] for x in ray.nodes()] == ["127.0.0.1"] * 2
    log = pathlib.Path(head.get_logs_dir_path(), "dashboard.log")
    while "Usage reporting is" not in log.read_text():
        time.sleep(0.1)
    assert "Usage reporting is disabled" in log.read_text()
"""


@pytest.mark.slow
def test_a_head_and_its_nodes_keep_to_themselves(tmp_path, free_address):
    log = tmp_path / "requests.log"
    (tmp_path / "requests.py").write_text(REQUESTS)
    variables = {
        "HOME": str(tmp_path),
        "PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]),
        "REQUESTS_LOG": str(log),
    }
    command = [sys.executable, "-c", HEAD, free_address().rpartition(":")[2]]
    subprocess.run(command, env=os.environ | variables, timeout=300, check=True)
    assert "imported by dashboard.py" in log.read_text()
    assert "request " not in log.read_text()


@pytest.fixture
def starts(monkeypatch):
    """Replaces Ray; lists the address, the environment and the own address of each `ray.init`."""
    calls = []
    services = types.SimpleNamespace(
        node_ip_address_from_perspective=lambda *_: "by a public name server",
        get_ray_address_from_environment=lambda *_: "127.0.0.1:6379",
    )

    def init(address, **_):
        calls.append((address, dict(os.environ), services.node_ip_address_from_perspective()))

    ray = types.SimpleNamespace(init=init, is_initialized=bool, shutdown=bool)
    monkeypatch.setattr(_ray_cluster, "import_ray", lambda: ray)
    monkeypatch.setattr(importlib.metadata, "version", lambda _: outside.RAY_VERSIONS[-1])
    monkeypatch.setattr(_ray_cluster, "find_own_address", lambda _: "127.0.0.1")
    monkeypatch.setitem(sys.modules, "ray._private.services", services)
    return calls


def start(monkeypatch, address):
    monkeypatch.setenv("RAY_ADDRESS", address)
    with _ray_cluster.cluster(1):
        pass


def test_the_address_local_is_guarded_as_none_is(starts, monkeypatch):
    start(monkeypatch, "")
    start(monkeypatch, "local")
    assert starts[0] == starts[1]
    assert starts[1][1]["HOME"] == os.devnull


def test_the_address_auto_joins_a_head_without_asking_for_its_own(starts, monkeypatch):
    start(monkeypatch, "auto")
    assert [(head, own) for head, _, own in starts] == [("127.0.0.1:6379", "127.0.0.1")]


@pytest.mark.parametrize(
    ("module", "name", "answer", "message"),
    [
        (importlib.metadata, "version", "2.62.0", r"Ray 2\.62\.0 .* pip install ray==2\.61\.0"),
        (os.path, "expanduser", "profile/missing", "on this system"),  # as on Windows
    ],
)
def test_no_node_starts_where_the_guard_cannot_hold(
    module, name, answer, message, starts, monkeypatch
):
    monkeypatch.setattr(module, name, lambda _: answer)
    with pytest.raises(ValueError, match=message):
        start(monkeypatch, "")
    assert starts == []


@pytest.mark.slow
@pytest.mark.checkout
def test_nothing_else_starts_ray():
    root = Path(__file__).parents[3]
    folders = [path for path in root.iterdir() if path.is_dir() and path.name[0] != "."]
    sources = [
        path for folder in folders if folder.name != "build" for path in folder.rglob("*.py")
    ]
    sources.remove(Path(__file__))
    texts = {path: path.read_text(encoding="utf-8") for path in sources}
    starters = {
        path
        for path, text in texts.items()
        if re.search(r"ray\.(init\(|scripts|_private\.node)", text)
    }
    assert {path.name for path in starters} == {"_ray_cluster.py", "_ray_nodes.py"}
    assert all("isolated(" in texts[path] for path in starters)
