"""``gossamer serve``: its address, its key, and its end."""

import contextlib
import http.client
import json
import signal
import socket
import subprocess
import sys
import time
from importlib.resources import files
from urllib.parse import urlsplit

import pytest

from gossamer.cli.main import main

BODY = (
    b'--b\r\ncontent-disposition: form-data; name="model"\r\n\r\nprompts\r\n'
    b'--b\r\ncontent-disposition: form-data; name="file"; filename="a"\r\n\r\n'
    + (files("gossamer.speech") / "prompts/auth-thankyou.flac").read_bytes()
    + b"\r\n--b--\r\n"
)
HEADERS = {
    "authorization": "Bearer secret",
    "content-type": "multipart/form-data; boundary=b",
    "content-length": str(len(BODY)),
}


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
        ("--max-temporary-bytes 0", None, "`--max-temporary-bytes` must be positive", []),
        ("--upload-timeout nan", None, "`--upload-timeout` must be positive", []),
        ("--shutdown-timeout inf", None, "`--shutdown-timeout` must be positive", []),
        ("--allow-origin localhost:3000", None, "takes a scheme and a host", []),
        ("--allow-origin http://localhost/app", None, "without a path", []),
        ("--allow-host http://speech.example", None, "without scheme and port", []),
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
    assert "from the extra `serve`; run: " in capsys.readouterr().err


@pytest.fixture
def start():
    """Starts the command with more words; gives its process and a maker of connections to it."""
    code = "import sys; from gossamer.cli.main import main; sys.exit(main())"
    command = [sys.executable, "-c", code, "serve", "--model", "prompts", "--port", "0"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with contextlib.ExitStack() as stack:

        def start_server(*words):
            server = stack.enter_context(subprocess.Popen([*command, *words], **pipes))
            stack.callback(server.kill)
            port = urlsplit(server.stdout.readline().split()[-1]).port

            def connect():
                connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
                return stack.enter_context(contextlib.closing(connection))

            return server, connect

        yield start_server


def get(connection, path, **headers):
    connection.request("GET", path, headers=headers)
    return json.load(connection.getresponse())


def terminate_during_upload(server, connect):
    """Sends SIGTERM while a request lacks ``BODY[100:]``, and returns its connection."""
    upload, other = connect(), connect()
    upload.request("POST", "/v1/audio/transcriptions", BODY[:100], HEADERS)
    for _ in range(6000):
        if get(other, "/health")["requests"]:
            break
        time.sleep(0.01)
    server.terminate()
    assert other.sock.recv(1) == b""  # idle connections are closed, so the end has begun
    return upload


def test_sigterm_finishes_what_was_begun(start, tmp_path):
    (tmp_path / "key").write_text("secret\n")
    server, connect = start("--key-file", tmp_path / "key")
    assert get(connect(), "/v1/models")["error"]["code"] == "invalid_api_key"
    upload = terminate_during_upload(server, connect)
    upload.send(BODY[100:])
    assert json.load(upload.getresponse())["text"] == "thank you"
    assert server.wait(60) == 0


@pytest.mark.release
@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
def test_a_second_signal_ends_it_at_once(start, second):
    server, connect = start("--shutdown-timeout", "1000")
    terminate_during_upload(server, connect)
    server.send_signal(second)
    assert server.wait(60) == 128 + second


@pytest.mark.slow
def test_a_slow_upload_holds_it_only_until_the_deadline(start):
    server, connect = start("--shutdown-timeout", "0.5")
    terminate_during_upload(server, connect)
    assert server.wait(60) == 1
    assert "--shutdown-timeout" in server.stderr.read()


@pytest.mark.release
def test_options_allow_models_origins_and_hosts(start):
    origins = ["--allow-origin", "http://localhost:3000/", "--allow-origin", "https://a.example"]
    _, connect = start("--any-model", "--allow-host", "speech.example", *origins)
    connection = connect()
    for origin in ("http://localhost:3000", "https://a.example"):
        assert get(connection, "/v1/models/x", origin=origin, host="speech.example")["id"] == "x"
    refusal = get(connection, "/health", host="b.example", origin="http://b.example")
    assert "--allow-host" in refusal["error"]["message"]
    refusal = get(connection, "/health", origin="https://b.example")
    assert "--allow-origin" in refusal["error"]["message"]
