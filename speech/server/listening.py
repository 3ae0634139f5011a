"""The address of the server, and its run from the first request to a signal."""

import ipaddress
import logging
import os
import signal
import socket
import sys
import threading
from types import FrameType
from typing import NoReturn

from ...core.guards import extras
from ...core.guards.texts import show
from . import uploads
from .settings import Limits

with extras.needed("serve"):
    import uvicorn
    from starlette.types import ASGIApp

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


def is_loopback(listener: socket.socket) -> bool:
    """Tells whether only this machine can connect."""
    return ipaddress.ip_address(listener.getsockname()[0]).is_loopback


def base_url(listener: socket.socket) -> str:
    """Returns the URL that clients of the API are to be given."""
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}/v1" if ":" in host else f"http://{host}:{port}/v1"


def make_config(app: ASGIApp) -> uvicorn.Config:
    """Configures an HTTP server that logs only failures, and nothing of what clients send."""
    # The parser warns of each malformed form, of which its sender is told anyway.
    logging.getLogger("python_multipart").setLevel(logging.ERROR)
    return uvicorn.Config(
        app,
        ws="none",
        log_config=None,
        log_level="error",
        access_log=False,
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
    )


def run(
    app: ASGIApp, listener: socket.socket, shutdown_timeout: float = Limits.shutdown_timeout
) -> None:
    """Prints the URL, serves until SIGTERM or Ctrl-C, and finishes the requests that were begun.

    If they take more than `shutdown_timeout` seconds, the process ends with the status 1. A second
    signal ends it at once, with 128 plus the signal's number.
    """
    server = _Server(make_config(app), shutdown_timeout)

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


class _Server(uvicorn.Server):
    """A server whose end no client can put off.

    uvicorn's own deadline only cancels tasks. The process would still wait for its threads, and
    the engine cannot be interrupted.
    """

    def __init__(self, config: uvicorn.Config, shutdown_timeout: float):
        super().__init__(config)
        self._shutdown_timeout = min(shutdown_timeout, threading.TIMEOUT_MAX)

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Begins the shutdown at the first signal, and ends the process at the second."""
        if self.should_exit:
            _end_process(128 + sig)
        super().handle_exit(sig, frame)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Waits for the requests that were begun, until the deadline."""
        deadline = threading.Timer(self._shutdown_timeout, self._give_up)
        deadline.start()
        try:
            await super().shutdown(sockets)
        finally:
            deadline.cancel()

    def _give_up(self) -> None:
        try:
            show(
                f"gossamer: broke off the requests that were unfinished after "
                f"{self._shutdown_timeout:g} s; a higher `--shutdown-timeout` waits longer.",
                file=sys.stderr,
            )
        finally:  # also if nobody reads the log any more
            _end_process(1)


def _end_process(status: int) -> NoReturn:
    """Ends the process without waiting for its threads, and leaves no upload behind."""
    try:
        uploads.remove_copies()
    finally:
        os._exit(status)
