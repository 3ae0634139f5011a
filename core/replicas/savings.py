"""Reports, while a step is traced, why a transform sends as much as dense training.

The cause goes into the report of `measure_traffic`. Under `across_nodes` it is a warning too,
unless the transform was asked to send that much.

Dense training all-reduces uncompressed gradients in every step. A "note" is a marker in the jaxpr
that `measure_traffic` reads. Simulated replicas are those of ``jax.vmap``, which send nothing.
"""

from typing import Any

import jax

from ..guards import user_warnings
from ..jax_tools import trees
from ..wire import notes
from ..wire.ring import all_reduce_bytes
from . import surroundings

# Below this, bytes cost less than two round trips do (see `collectives`), and merit no warning.
_NOTABLE_BYTES = 2**20


def dense_bytes(tree: Any, axis_name: str) -> float:
    """Returns the bytes that a replica sends in an uncompressed all-reduce of these arrays."""
    return all_reduce_bytes(trees.count_bytes(tree), jax.lax.axis_size(axis_name))


def note_gradients(gradients: Any, axis_name: str) -> None:
    """Records the gradients' size under ``pmap`` or ``shard_map``, for `measure_traffic`."""
    if not surroundings.are_simulated(axis_name) and not surroundings.are_nodes():
        names = tuple(name for name, _ in trees.named_leaves(gradients))
        notes.note(notes.Gradients(trees.count_bytes(gradients), names))


def note_cause(
    cause: str, tree: Any, axis_name: str, *, warns: bool, num_bytes: float | None = None
) -> None:
    """Records why sending `tree` saves no traffic; with `warns`, `across_nodes` also warns.

    Does nothing if nothing is sent, or inside a branch that only some steps take.
    """
    is_sent = not surroundings.are_simulated(axis_name) and jax.lax.axis_size(axis_name) > 1
    if not is_sent or not notes.is_in_every_step():
        return
    notes.note(notes.Cause(cause, axis_name, num_bytes))  # in the jaxpr, for `measure_traffic`
    if warns and surroundings.are_nodes() and trees.count_bytes(tree) >= _NOTABLE_BYTES:
        user_warnings.warn(
            f"this optimizer saves no bytes: {cause}. As configured, it causes about as much "
            "inter-node traffic as an uncompressed gradient all-reduce, or more."
        )


def check_gossip(weights: Any, num_copies: float, axis_name: str) -> None:
    """Reports gossip (averaging weights with neighbors) that sends no less than dense training.

    `num_copies` is how many times the size of `weights` a replica sends in each step. A ring of
    eight replicas sends 2 copies, and an all-reduce only 2 (8 - 1) / 8 = 1.75.
    """
    # Both amounts are multiples of the weights' size. Rounding keeps a tie from counting as excess.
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
