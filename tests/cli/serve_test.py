"""``gossamer serve``: its address, its key, and its end."""

import contextlib
import http.client
import json
import socket
import subprocess
import sys
import time
from importlib.resources import files
from urllib.parse import urlsplit

import pytest

from gossamer.cli.main import main


@pytest.fixture
def bound(monkeypatch):
    """The addresses that the command tries to take; none is really bound."""
    addresses = []

    def refuse(_, address):
        addresses.append(address)
        raise OSError(98, "Address already in use")

    monkeypatch.setattr(socket.socket, "bind", refuse)
    monkeypatch.delenv("GOSSAMER_API_KEY", raising=False)
    return addresses


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "key", "message", "hosts"),
    [
        ("", None, "choose another `--port`", ["127.0.0.1"]),
        ("--host 0.0.0.0", None, "other machines could reach", []),
        ("--host ::", None, "other machines could reach", []),
        ("--host 0.0.0.0", "", "a key must be one word", []),
        ("--host 0.0.0.0", "secret", "cannot listen", ["0.0.0.0"]),
        ("--host 0.0.0.0 --without-key", None, "cannot listen", ["0.0.0.0"]),
        ("--port 70000", None, "`--port` must be", []),
        ("--max-requests 0", None, "`--max-requests` must be positive", []),
    ],
)
def test_addresses_and_refusals(bound, monkeypatch, capsys, words, key, message, hosts):
    if key is not None:
        monkeypatch.setenv("GOSSAMER_API_KEY", key)
    assert main(["serve", *words.split()]) == 2
    assert message in capsys.readouterr().err
    assert [address[0] for address in bound] == hosts


@pytest.mark.slow
def test_the_missing_extra_is_named(bound, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert main(["serve"]) == 2
    assert "pip install '.[serve]'" in capsys.readouterr().err


def test_sigterm_finishes_what_was_begun(tmp_path):
    (tmp_path / "key").write_text("secret\n")
    code = "import sys; from gossamer.cli.main import main; sys.exit(main())"
    words = ["serve", "--pretrained", "prompts", "--port", "0", "--key-file", tmp_path / "key"]
    body = (
        b'--b\r\ncontent-disposition: form-data; name="model"\r\n\r\nprompts\r\n'
        b'--b\r\ncontent-disposition: form-data; name="file"; filename="a"\r\n\r\n'
        + (files("gossamer.speech") / "prompts/auth-thankyou.flac").read_bytes()
        + b"\r\n--b--\r\n"
    )
    headers = {
        "authorization": "Bearer secret",
        "content-type": "multipart/form-data; boundary=b",
        "content-length": str(len(body)),
    }
    with contextlib.ExitStack() as stack:
        command = [sys.executable, "-c", code, *words]
        server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(server.kill)
        port = urlsplit(server.stdout.readline().split()[-1]).port
        upload, other = (http.client.HTTPConnection("127.0.0.1", port, timeout=60) for _ in "ab")
        stack.callback(upload.close)
        stack.callback(other.close)

        def get(path):
            other.request("GET", path)
            return json.load(other.getresponse())

        assert get("/v1/models")["error"]["code"] == "invalid_api_key"
        upload.request("POST", "/v1/audio/transcriptions", body[:100], headers)
        for _ in range(6000):
            if get("/health")["requests"]:
                break
            time.sleep(0.01)
        server.terminate()
        assert other.sock.recv(1) == b""  # idle connections are closed, so the end has begun
        upload.send(body[100:])
        assert json.load(upload.getresponse())["text"] == "thank you"
        assert server.wait(60) == 0
