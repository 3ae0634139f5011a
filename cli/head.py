"""``gossamer head``: the meeting point of peers that train without a barrier."""

import contextlib
import dataclasses
import math
import os
import sys
import threading
from typing import Any

from ..core.asynchrony import _ray_cluster, _ray_nodes
from ..core.asynchrony.peers import roster
from ..core.guards.interruption import exit_on_sigterm
from ..core.guards.texts import show
from ._parsing import parse

DESCRIPTION = """Start a Ray head node, through which peers that call `gossamer.join` discover each
other. It displays the connected peers until you press Ctrl-C. Anyone who has the cluster's token
can run code on every machine in the cluster.

examples:
  gossamer head
  gossamer head --host 192.168.0.7 --port 6380"""


@dataclasses.dataclass(frozen=True)
class _Arguments:
    port: int = 6379
    """Port that the head node listens on."""
    host: str = _ray_cluster.LOOPBACK
    """Network address of this machine. By default, only processes on this machine can join."""
    cpus: int = 0
    """Number of `run_elastic` or `gossamer train --engine ray` workers that this machine can
    host."""
    show_every: float = 60.0
    """Seconds between peer status tables on standard error. A table is also printed whenever a peer
    joins or leaves. 0 disables the tables."""
    node_timeout: float | None = None
    """Seconds after which an unresponsive machine is considered dead. Defaults to about 60."""


def main(words: list[str]) -> int:
    """Runs ``gossamer head`` with the words after it; returns the exit status."""
    arguments = parse(_Arguments, words, "head", DESCRIPTION)
    if not arguments.show_every >= 0:
        raise ValueError(f"`--show-every` must be at least 0 seconds, got {arguments.show_every}.")
    timeout = arguments.node_timeout
    if timeout is not None and not 1 <= timeout < math.inf:
        raise ValueError(f"`--node-timeout` must be at least 1 second, and finite, got {timeout}.")
    with (
        exit_on_sigterm(),
        _ray_nodes.open_head(arguments.host, arguments.port, arguments.cpus, timeout) as head,
        _ray_nodes.saving_on_signal(),
    ):
        show("The head runs until Ctrl-C. Before you start a peer, type in its terminal:\n")
        show(f"    export RAY_ADDRESS={head.address}\n")
        show(_advise(head.node_ip_address))
        if arguments.show_every:
            # In a thread, so that a terminal which takes no more output does not stop the watch.
            shown = head.get_gcs_client(), arguments.show_every
            threading.Thread(target=_show_peers, args=shown, daemon=True).start()
        _ray_nodes.watch(head)


def _show_peers(store: Any, seconds: float) -> None:
    # If the store has ended, `_ray_nodes.watch` says so.
    with contextlib.suppress(_ray_cluster.import_ray().exceptions.RpcError):
        for table in roster.watch(store, seconds):
            show(table, file=sys.stderr)


def _advise(address: str) -> str:
    """Says what else peers need. The token itself is not shown, since terminals are logged."""
    variables = [name for name in ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH") if os.environ.get(name)]
    lines = [f"Peers need the token that {name} gives this command." for name in variables[:1]]
    if address == _ray_cluster.LOOPBACK:
        lines.append("Only this machine can join; `--host ADDRESS` admits others.")
    elif not variables:
        lines.append(
            f"Other machines need a copy of {_ray_cluster.token_path()}, as ~/.ray/auth_token."
        )
    return "\n".join(lines)
