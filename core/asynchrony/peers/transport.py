"""A peer's way to the others: it starts a courier, watches it, and replaces one that is cut off."""

import concurrent.futures
import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from .. import _ray_nodes
from .._ray_cluster import find_own_address
from . import courier
from .status import say

Serve = Callable[[bytes], bytes]  # the reply to the message of another peer
STATUS = b""  # the message whose reply is a line of status, which the head shows

_LOOK_SECONDS = 2.0  # between two lists of the peers, and between two tries to reach the head
_SILENT_SECONDS = 30.0  # without a list; by then Ray's head counts this node as dead, too
_START_SECONDS = 180.0  # of a courier; it takes five on an idle machine
_STOP_SECONDS = 5.0  # in which a courier tells the head that it leaves
_COMMAND = f"from {courier.__name__} import main; main()"
# On a machine whose memory is nearly full, Ray would kill the mailbox, which frees next to none.
_NO_MEMORY_MONITOR = {"RAY_memory_monitor_refresh_ms": "0"}


class Transport(Protocol):
    """What carries a peer's messages. It may lose a message or its reply, or deliver it twice."""

    peers: list[str]
    """The names of the others, a few seconds old; some may be dead."""

    def find_peers(self) -> list[str]:
        """Returns the names of the others, as of now."""
        ...

    def send(self, peer: str, message: bytes) -> concurrent.futures.Future:
        """Returns the reply of a peer, or a ConnectionError."""
        ...

    def close(self) -> None:
        """Leaves the run."""


class RayTransport:
    """The `Transport` of a Ray cluster.

    Args:
        head: HOST:PORT.
        run: the name that the peers share.
        name: this peer's own.
        serve: is called in a new thread for each message that comes.
    """

    def __init__(self, head: str, run: str, name: str, serve: Serve):
        self.peers: list[str] = []
        self._head, self._run, self._name, self._serve = head, run, name, serve
        self._closing = threading.Event()
        self._courier = contextlib.ExitStack()
        self._channel = self._start_first_courier()
        self._watcher = threading.Thread(target=self._watch, name="gossamer transport", daemon=True)
        self._watcher.start()

    def find_peers(self) -> list[str]:
        """See `Transport.find_peers`."""
        try:
            names = self._channel.call("find_peers").result(_SILENT_SECONDS)
        except OSError as error:
            raise ConnectionError(
                f"the head node at {self._head} is not responding. Check that `gossamer head` is "
                "running and reachable from this machine."
            ) from error
        self.peers = [name for name in names if name != self._name]
        return self.peers

    def send(self, peer: str, message: bytes) -> concurrent.futures.Future:
        """See `Transport.send`."""
        return self._channel.call("send", peer, message)

    def close(self) -> None:
        """See `Transport.close`."""
        self._closing.set()
        self._channel.close()
        self._watcher.join(2 * _STOP_SECONDS)

    def _watch(self) -> None:
        """Keeps `peers` up to date, and a courier at work."""
        while True:
            with self._courier, contextlib.suppress(ConnectionError):
                while not self._closing.wait(_LOOK_SECONDS):
                    self.find_peers()
                    self._channel.call("report", self._serve(STATUS).decode())
            self.peers = []
            if self._closing.is_set():
                return
            say(
                f"lost the head node at {self._head}. This peer trains on alone, without averaging "
                "its weights, until the connection is restored."
            )
            if not self._restart_courier():
                return
            say(f"the head node at {self._head} is back online, and this peer has reconnected.")

    def _start_first_courier(self) -> courier.Channel:
        """Starts a courier, and tries again if its node was too slow."""
        find_own_address(self._head)  # A head that is not there is no reason to try again.
        for _ in range(_ray_nodes.START_TRIES - 1):
            started = time.monotonic()
            try:
                return self._start_courier()
            except ConnectionError as error:
                if time.monotonic() - started < _ray_nodes.SLOW_START_SECONDS:
                    raise
                say(
                    "this peer's local Ray node did not start in time, so it tries again. The "
                    f"error was: {error}"
                )
        return self._start_courier()

    def _restart_courier(self) -> bool:
        """Tries until it works, or the transport is closed."""
        while not self._closing.wait(_LOOK_SECONDS):
            with contextlib.suppress(OSError):
                self._channel = self._start_courier()
                return True
        return False

    def _start_courier(self) -> courier.Channel:
        """Returns the channel to a new courier, which ends with the context `_courier`."""
        find_own_address(self._head)  # fails sooner than a process
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(_ray_nodes.make_folder()))
            door = stack.enter_context(socket.socket(socket.AF_UNIX))
            door.bind(str(folder / courier.SOCKET))
            door.listen()
            process = subprocess.Popen(
                [sys.executable, "-P", "-c", _COMMAND, self._head, self._run, self._name, folder],
                env=os.environ | _NO_MEMORY_MONITOR,
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context((folder / "output").open("wb")),
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C is for the program, which may want to save.
            )
            stack.callback(_kill, process)
            channel = courier.Channel(self._accept(door, process, folder), self._serve)
            # These run in reverse: close the channel, let the courier leave, and only then kill it.
            stack.callback(_wait, process)
            stack.callback(channel.close)
            threading.Thread(target=channel.listen, name="gossamer channel", daemon=True).start()
            self._courier = stack.pop_all()
        return channel

    def _accept(
        self, door: socket.socket, process: subprocess.Popen, folder: Path
    ) -> socket.socket:
        """Accepts the connection of a courier's mailbox, or raises the courier's error."""
        door.settimeout(0.2)  # so that the loop notices a courier that has died
        end = time.monotonic() + _START_SECONDS
        while process.poll() is None and time.monotonic() < end and not self._closing.is_set():
            with contextlib.suppress(TimeoutError):
                connection, _ = door.accept()
                connection.settimeout(None)
                return connection
        if (folder / courier.ERROR).exists():
            raise ConnectionError((folder / courier.ERROR).read_text(encoding="utf-8"))
        last_words = (folder / "output").read_text(errors="replace").strip().rpartition("\n")[2]
        raise ConnectionError(
            f"this peer's local Ray node could not join the cluster at {self._head} "
            f"({last_words or 'no error output'}). The head node must be able to reach all ports "
            "of this machine, and both must use the same Python and Ray versions."
        )


def _wait(process: subprocess.Popen) -> None:
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_SECONDS)


def _kill(process: subprocess.Popen) -> None:
    """Ends a courier that is still there, with the processes of its node."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
