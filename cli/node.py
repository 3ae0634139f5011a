"""``gossamer node``: lend a machine to the learners of a run."""

import dataclasses

import tyro

from ..core.asynchrony import _ray_nodes
from ..core.guards import resources
from ..core.guards.interruption import exit_on_sigterm
from ..core.guards.texts import show
from ._parsing import parse

DESCRIPTION = """Add this machine to a cluster started by `gossamer head`, until you press Ctrl-C.
If a `gossamer train --engine ray` or `run_elastic` job has fewer workers than requested, it starts
more on this machine, and continues without them when the machine leaves. Peers that use
`gossamer.join` do not need this command.

example:
  gossamer node 192.168.0.7:6379 --cpus 2"""


@dataclasses.dataclass(frozen=True)
class _Arguments:
    head: tyro.conf.Positional[str]
    """Address of the head node as HOST:PORT, printed by `gossamer head`."""
    cpus: int = resources.count_cores()
    """Number of workers (data-parallel replicas) that this machine can host."""


def main(words: list[str]) -> int:
    """Runs ``gossamer node`` with the words after it; returns the exit status."""
    arguments = parse(_Arguments, words, "node", DESCRIPTION)
    with (
        exit_on_sigterm(),
        _ray_nodes.make_folder() as folder,
        _ray_nodes.open_node(arguments.head, folder, arguments.cpus) as node,
        _ray_nodes.saving_on_signal(),
    ):
        show(f"This machine has room for {arguments.cpus} learners, until Ctrl-C.")
        _ray_nodes.watch(node)
