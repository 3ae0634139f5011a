"""The address of the server, and its run from the first request to a signal."""

import ipaddress
import logging
import signal
import socket

import uvicorn
from starlette.types import ASGIApp

from ...core.guards.texts import show
from . import uploads

# Longer than clients and proxies keep an idle connection (5 to 60 s), so that the server does not
# close one just as a request is sent on it.
_KEEP_ALIVE_SECONDS = 75
_MAX_PORT = 65_535


def bind(host: str, port: int, *, may_be_public: bool) -> socket.socket:
    """Takes an address without listening yet: clients are refused until the server is ready.

    Args:
        host: a name or a numeric address of this machine.
        port: 0 takes a free one.
        may_be_public: whether an address beyond loopback is allowed.

    Raises:
        ValueError: if the address is not allowed, unknown or taken.
    """
    if not 0 <= port <= _MAX_PORT:
        raise ValueError(f"`--port` must be from 0 to {_MAX_PORT}, got {port}.")
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, proto=socket.IPPROTO_TCP)
    except (socket.gaierror, UnicodeError):
        raise ValueError(f"`--host` {host!r} is no address; give one such as 127.0.0.1.") from None
    family, kind, protocol, _, address = found[0]
    if not may_be_public and not ipaddress.ip_address(address[0]).is_loopback:
        raise ValueError(
            f"other machines could reach {host}; set a key in GOSSAMER_API_KEY or `--key-file`, or "
            "add `--without-key` to serve everyone."
        )
    # Only if the protocol is named does asyncio turn off Nagle's algorithm, which delays answers.
    listener = socket.socket(family, kind, protocol)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # for a restart at once
    try:
        listener.bind(address)
    except OSError as error:
        listener.close()
        raise ValueError(
            f"cannot listen on {host}, port {port}: {error.strerror}; choose another `--port` or "
            "`--host`."
        ) from None
    return listener


def base_url(listener: socket.socket) -> str:
    """The URL that clients of the API are to be given."""
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}/v1" if ":" in host else f"http://{host}:{port}/v1"


def make_server(app: ASGIApp) -> uvicorn.Server:
    """An HTTP server that logs only failures, and nothing of what clients send."""
    uploads.ignore_warnings()
    # The parser warns of each malformed form, of which its sender is told anyway.
    logging.getLogger("python_multipart").setLevel(logging.ERROR)
    config = uvicorn.Config(
        app,
        ws="none",
        log_config=None,
        log_level="error",
        access_log=False,
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
    )
    return uvicorn.Server(config)


def run(app: ASGIApp, listener: socket.socket) -> None:
    """Prints the URL, serves until SIGTERM or Ctrl-C, and finishes the requests that were begun."""
    server = make_server(app)

    def stop(*_: object) -> None:
        server.should_exit = True

    # uvicorn has its own handler while it runs, and afterwards passes the signal on to this one.
    previous = signal.signal(signal.SIGTERM, stop)
    try:
        listener.listen()
        show(f"ready at {base_url(listener)}")
        server.run([listener])
    finally:
        signal.signal(signal.SIGTERM, previous)
