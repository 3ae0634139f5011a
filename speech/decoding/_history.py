"""The label sequences of a beam, in a form whose update does not depend on their length.

Copying every sequence in every step would make a search quadratic in the frames. Instead, each step
records back-pointers, from which the results are read once at the end. To recognize equal sequences
meanwhile, each has a 64-bit hash.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from .._sharding import per_example, shard_like, take
from . import _loops

# Two independent halves, since JAX has no 64-bit integers by default. Any odd numbers will do.
_LABEL_FACTORS = np.array([0x9E3779B1, 0x27D4EB2F], np.uint32)


class History(NamedTuple):
    """How each step made each hypothesis of the next beam, ``[batch, steps, beam]`` int32."""

    sources: jax.Array  # its place in the beam before the step
    tokens: jax.Array  # the label that it took, or the blank


def record(history: History, step: jax.Array, sources: jax.Array, tokens: jax.Array) -> History:
    """Stores the `sources` and `tokens` ``[batch, beam]`` of one step."""
    return History(
        _write_step(history.sources, step, sources), _write_step(history.tokens, step, tokens)
    )


def _write_step(rows: jax.Array, step: jax.Array, row: jax.Array) -> jax.Array:
    """Sets ``rows[:, step]`` in place, at a lower cost than the scatter of ``.at[].set``."""
    row = shard_like(row.astype(rows.dtype), rows)
    return jax.lax.dynamic_update_index_in_dim(rows, row, step, axis=1)


def trace_back(
    history: History,
    steps: jax.Array,
    places: jax.Array,
    *,
    num_steps: jax.Array,
    width: int,
    blank_id: int,
) -> tuple[jax.Array, jax.Array]:
    """Reads sequences by following their back-pointers.

    Args:
        history: of the whole search.
        steps: ``[batch, nbest]``, how many steps made each sequence.
        places: ``[batch, nbest]``, its place in the beam after these.
        num_steps: the recorded steps, a scalar.
        width: of the results.
        blank_id: index of the blank.

    Returns:
        Labels ``[batch, nbest, width]``, padded with the blank, and their frames, padded with 0.
    """

    def step_back(carry: tuple[jax.Array, ...]) -> tuple[jax.Array, ...]:
        step, places, paths = carry
        step = step - 1
        is_on_path = step < steps
        tokens = jnp.where(is_on_path, take(history.tokens[:, step], places), blank_id)
        places = jnp.where(is_on_path, take(history.sources[:, step], places), places)
        return step, places, _write_step(paths, step, tokens)

    def remove_blanks(path: jax.Array) -> tuple[jax.Array, jax.Array]:
        is_label = path != blank_id
        slots = jnp.where(is_label, jnp.cumsum(is_label) - 1, width)  # out of bounds: dropped
        frames = jnp.cumsum(~is_label, dtype=jnp.int32)  # every other step passes one frame
        zeros = jnp.zeros(width, jnp.int32)
        return (
            (zeros + blank_id).at[slots].set(path, mode="drop"),
            zeros.at[slots].set(frames, mode="drop"),
        )

    batch, max_steps, _ = history.tokens.shape
    blanks = jnp.full((batch, max_steps, places.shape[1]), blank_id, jnp.int32)
    # The loop must not pass step 0, so it begins earlier, with steps that are on no path. Beyond
    # the history these write a blank into its last row, which is on no path either.
    first_step = num_steps + -num_steps % _loops.steps_per_test()
    start = shard_like((first_step, places, blanks), history.tokens)
    _, _, paths = _loops.repeat_while(lambda carry: carry[0] > 0, step_back, start)
    return per_example(jax.vmap(remove_blanks, in_axes=1), paths)


def extend_hashes(hashes: jax.Array, labels: jax.Array) -> jax.Array:
    """Returns the hashes ``[batch, beam, 2]`` of sequences after `labels` ``[batch, beam]``."""
    mixed = hashes + (labels.astype(jnp.uint32)[:, :, None] + 1) * _LABEL_FACTORS[None, None]
    # The finalizer of MurmurHash3, a bijection in which every bit affects all others.
    mixed = (mixed ^ (mixed >> 16)) * np.uint32(0x85EBCA6B)
    mixed = (mixed ^ (mixed >> 13)) * np.uint32(0xC2B2AE35)
    return mixed ^ (mixed >> 16)
