"""Tells a program why a transform sends as much as dense training, while the step is traced.

The cause goes into the report of `measure_traffic`. Under `across_nodes` it is a warning too,
unless the transform was asked to send that much.
"""

from typing import Any

import jax

from ..guards import user_warnings
from ..jax_tools import trees
from ..wire import notes
from ..wire.volume import all_reduce_bytes
from . import surroundings

# Below this, bytes cost less than two round trips do (see `collectives`), and merit no warning.
_NOTABLE_BYTES = 2**20


def dense_bytes(tree: Any, axis_name: str) -> float:
    """Counts what a learner sends if these arrays are averaged by an all-reduce."""
    return all_reduce_bytes(trees.count_bytes(tree), jax.lax.axis_size(axis_name))


def note_gradients(gradients: Any, axis_name: str) -> None:
    """Notes what dense training would average under ``pmap`` or ``shard_map``."""
    if not surroundings.are_simulated(axis_name) and not surroundings.are_nodes():
        names = tuple(name for name, _ in trees.named_leaves(gradients))
        notes.note(notes.Gradients(trees.count_bytes(gradients), names))


def note_cause(
    cause: str, tree: Any, axis_name: str, *, warns: bool, num_bytes: float | None = None
) -> None:
    """Notes why the exchange of a tree saves nothing, unless only some steps take it."""
    is_sent = not surroundings.are_simulated(axis_name) and jax.lax.axis_size(axis_name) > 1
    if not is_sent or not notes.is_in_every_step():
        return
    notes.note(notes.Cause(cause, axis_name, num_bytes))
    if warns and surroundings.are_nodes() and trees.count_bytes(tree) >= _NOTABLE_BYTES:
        user_warnings.warn(
            f"this optimizer saves no bytes: {cause}. As configured, it causes about as much "
            "inter-node traffic as an uncompressed gradient all-reduce, or more."
        )


def check_gossip(weights: Any, num_copies: float, axis_name: str) -> None:
    """Compares gossip that sends `num_copies` of the weights in a step with dense training."""
    dense_copies = all_reduce_bytes(1, jax.lax.axis_size(axis_name))
    excess = round(num_copies - dense_copies, 6)
    if excess >= 0:
        cause = (
            f"gossip sends {num_copies:.3g} times the size of the weights in each step, and dense "
            f"training {dense_copies:.3g} times their size. To reduce communication, use "
            "`local_steps`, `compressed_mix` or, with more than two nodes, "
            "`topology.one_peer_exponential`"
        )
        num_bytes = num_copies * trees.count_bytes(weights)
        note_cause(cause, weights, axis_name, warns=excess > 0, num_bytes=num_bytes)
