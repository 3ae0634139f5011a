"""What `gossamer head` and `gossamer node` refuse, before any process of Ray starts."""

import socket

import pytest

from gossamer.cli.main import main
from gossamer.core.asynchrony import _ray_nodes

pytestmark = pytest.mark.slow  # the first tier runs without Ray


@pytest.fixture(autouse=True)
def newcomer(tmp_path, monkeypatch):
    _ray_nodes.import_ray()  # which reads RAY_AUTH_MODE once, for all later tests of this process
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    for name in "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(_ray_nodes, "_open", None)


@pytest.fixture
def taken():
    """The port of a server that is not Ray."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_a_head_needs_a_free_port_at_an_address_of_its_own(taken, capsys):
    assert main(["head", "--port", str(taken)]) == 2
    assert "Address already in use" in capsys.readouterr().err
    assert main(["head", "--host", "0.0.0.0"]) == 2
    assert "the address by which others reach this one" in capsys.readouterr().err
    assert main(["head", "--port", "70000"]) == 2
    assert "must be from 1 to 65535" in capsys.readouterr().err
    assert main(["head", "--show-every", "-1"]) == 2
    assert "`--show-every` must be at least 0" in capsys.readouterr().err


def test_a_node_needs_the_token(taken, capsys):
    assert main(["node", f"127.0.0.1:{taken}"]) == 2
    assert "admits only those who have its token; copy" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["head"], ["node", "first:6379"]])
def test_beyond_loopback_nothing_starts_without_a_token(command, monkeypatch, capsys):
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    monkeypatch.setattr(_ray_nodes, "_check_free", lambda host, port: "192.0.2.1")
    monkeypatch.setattr(_ray_nodes, "find_own_address", lambda head: "192.0.2.1")
    assert main(command) == 2
    assert "could run code on this machine; unset RAY_AUTH_MODE" in capsys.readouterr().err
