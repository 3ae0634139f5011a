"""The process that carries a peer's messages through Ray; it does not import JAX.

Ray ends a process that has lost the head of its cluster, and only actors can be called. So the
user's program is no process of Ray. It starts a courier, which opens a node of its own with one
actor, the `Mailbox`, under the peer's name. A message goes

    program -> its mailbox -> the other peer's mailbox -> that peer's program

over a local socket, one call of an actor, and a local socket. The head only keeps the `roster`.
"""

import concurrent.futures
import contextlib
import functools
import itertools
import os
import pickle
import shutil
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .. import _ray_nodes
from .._ray_cluster import import_ray
from . import roster

SOCKET, ERROR = "socket", "error"  # files in the folder of a courier
_MOST_CALLERS = 64  # that a mailbox serves at once; others queue


class Channel:
    """Calls in both directions between a program and its mailbox.

    Args:
        connection: their local socket.
        serve: gives the result of a call from the other end, in a thread of its own.
    """

    def __init__(self, connection: socket.socket, serve: Callable[..., Any]):
        self._connection, self._serve = connection, serve
        self._writer = connection.makefile("wb")
        self._sending = threading.Lock()
        self._numbers = itertools.count()
        self._calls: dict[int, concurrent.futures.Future] = {}
        self._is_closed = False

    def call(self, *arguments: Any) -> concurrent.futures.Future:
        """Returns the result of `serve` at the other end; every failure is a ConnectionError."""
        number, result = next(self._numbers), concurrent.futures.Future()
        # Noted before it is sent, since the reply may come at once.
        self._calls[number] = result
        self._send("call", number, arguments)
        if self._is_closed:  # `listen` has ended, and would leave this call waiting
            self._fail_all()
        return result

    def listen(self) -> None:
        """Receives until either end closes."""
        with (
            self._connection,
            self._connection.makefile("rb") as stream,
            contextlib.suppress(OSError, EOFError, pickle.UnpicklingError),
        ):
            while True:
                self._receive(*pickle.load(stream))
        self._is_closed = True
        self._fail_all()
        with self._sending, contextlib.suppress(OSError):
            self._writer.close()

    def close(self) -> None:
        """Ends `listen` at both ends."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def _receive(self, kind: str, number: int, content: Any) -> None:
        if kind == "call":
            threading.Thread(target=self._reply, args=(number, content), daemon=True).start()
        elif kind == "result":
            self._calls.pop(number).set_result(content)
        else:
            self._calls.pop(number).set_exception(ConnectionError(content))

    def _reply(self, number: int, arguments: tuple[Any, ...]) -> None:
        try:
            result = self._serve(*arguments)
        except Exception as error:  # Whatever it is, the caller must not wait for ever.
            self._send("error", number, f"{type(error).__name__}: {error}")
        else:
            self._send("result", number, result)

    def _send(self, *message: Any) -> None:
        # If the other end is gone, `listen` finds that out too.
        with self._sending, contextlib.suppress(OSError, ValueError):
            # Into a file, large messages are pickled without a copy.
            pickle.dump(message, self._writer, protocol=5)
            self._writer.flush()

    def _fail_all(self) -> None:
        for number in list(self._calls):
            if result := self._calls.pop(number, None):
                result.set_exception(
                    ConnectionError(
                        "the connection between this peer and its messaging subprocess was closed"
                    )
                )


class Mailbox:
    """The actor of a peer. Messages are bytes that it does not open."""

    def __init__(self, path: str, run: str, peer: str):
        self._ray = import_ray()
        store = self._ray.experimental.internal_kv.internal_kv_get_gcs_client()
        self._report = functools.partial(roster.write, store, run, peer)
        self._handles: dict[str, Any] = {}
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        self._channel = Channel(connection, self._serve)

    def work(self) -> None:
        """Serves the program until it closes its socket."""
        self._channel.listen()
        self._report(None)

    def deliver(self, message: bytes) -> bytes:
        """Returns the program's reply to the message of another peer."""
        return self._channel.call(message).result()

    def _serve(self, task: str, *arguments: Any) -> Any:
        tasks = {"find_peers": self._find_peers, "send": self._send, "report": self._report}
        return tasks[task](*arguments)

    def _find_peers(self) -> list[str]:
        names = self._ray.util.list_named_actors()
        for gone in set(self._handles) - set(names):
            self._handles.pop(gone, None)
        return names

    def _send(self, peer: str, message: bytes) -> bytes:
        # A handle is kept only while it works: the peer may have a new mailbox by now.
        handle = self._handles.pop(peer, None) or self._ray.get_actor(peer)
        reply = self._ray.get(handle.deliver.remote(message))
        self._handles[peer] = handle
        return reply


def main() -> None:
    """Runs the courier of ``HEAD RUN PEER FOLDER``, until its program closes the socket or dies."""
    head, run, peer, folder = sys.argv[1:]
    program = os.getppid()
    try:
        ray = import_ray()
        with (
            # One try: the program starts another courier, and can tell its user so.
            _ray_nodes.open_node(head, folder, num_cpus=0, tries=1) as node,
            _ray_nodes.drive(node, namespace=f"gossamer/{run}"),
        ):
            # The mailbox must be on this machine, to reach the program's socket.
            here = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(
                node.node_id, soft=False
            )
            mailbox = ray.remote(Mailbox).options(
                name=peer,
                num_cpus=0,
                scheduling_strategy=here,
                max_concurrency=_MOST_CALLERS,
                enable_task_events=False,  # or the head would hear of every message
            )
            actor = mailbox.remote(str(Path(folder) / SOCKET), run, peer)
            working = actor.work.remote()
            # Children of the program may keep its socket open after its death.
            while os.getppid() == program:
                if ray.wait([working], timeout=1.0)[0]:
                    ray.get(working)  # raises Ray's reason, if it has ended the mailbox
                    break
    except Exception as error:
        (Path(folder) / ERROR).write_text(str(error) or type(error).__name__, encoding="utf-8")
    finally:
        if os.getppid() != program:  # which would have removed it
            shutil.rmtree(folder, ignore_errors=True)
