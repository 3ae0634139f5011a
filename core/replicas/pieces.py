"""Elementwise exchanges of whole models: on each device for its part, and piece by piece.

An exchange takes a list with one tuple of equal-shaped arrays for each weight, such as the weight,
its anchor and its velocity. A piece is the same share of every weight, so that it is one message
however many layers there are.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from . import shards, surroundings

_LARGEST_INDEX = 2**31 - 1  # of int32
# An exchange holds about five arrays of a piece's size, so eight pieces take less memory than the
# gradient did. Each costs a round trip, which is little beside the time that 2^24 elements travel.
_MOST_PIECES, _SMALLEST_PIECE = 8, 2**24


def on_devices(
    exchange: Callable[..., list[Any]],
    specs: list[jax.P],
    axis_name: str,
    weights: list[Any],
    *scalars: jax.Array,
) -> list[Any]:
    """Runs an exchange on each device of a learner, for a part that no other has."""
    axes = shards.inner_axes(axis_name)
    if not axes and (surroundings.are_simulated(axis_name) or not any(map(any, specs))):
        return exchange(weights, *scalars)

    def flatten(array: jax.Array) -> jax.Array:
        return jnp.pad(array.ravel(), (0, -array.size % math.prod(axes.values())))

    def restore(result: jax.Array, array: jax.Array) -> jax.Array:
        is_flattened = result.shape != array.shape
        return result[: array.size].reshape(array.shape) if is_flattened else result

    # An array of an odd shape is divided as a padded vector.
    divisible, specs = list(weights), list(specs)
    for i, spec in enumerate(specs):
        if axes and not any(spec):
            divisible[i], specs[i] = jax.tree.map(flatten, weights[i]), jax.P(tuple(axes))
    on_shards = shards.on_shards(exchange, (specs, *[jax.P()] * len(scalars)), specs)
    return jax.tree.map(restore, on_shards(divisible, *scalars), weights)


def count(num_elements: int) -> int:
    """Returns the number of pieces in which a device exchanges so many elements in place."""
    num_pieces = _MOST_PIECES
    while num_pieces > 1 and num_elements < num_pieces * _SMALLEST_PIECE:
        num_pieces //= 2
    return num_pieces


def as_rows(loop: Callable[[list[Any]], list[Any]], weights: list[Any]) -> list[Any]:
    """Runs a loop on arrays of `rows_shape`; inside it, XLA for CPUs would copy to reshape them."""
    rows = loop(jax.tree.map(lambda x: x.reshape(rows_shape(x)), weights))
    return jax.tree.map(lambda new, old: new.reshape(old.shape), rows, weights)


def on_all_pieces(
    exchange: Callable[[list[Any]], list[Any]], num_pieces: int, weights: list[Any]
) -> list[Any]:
    """Runs an exchange for one piece after another."""

    def of_piece(number: jax.Array, weights: list[Any]) -> list[Any]:
        return on_piece(exchange, num_pieces, weights, number)

    return jax.lax.fori_loop(0, num_pieces, of_piece, weights)


def on_piece(
    exchange: Callable[[list[Any]], list[Any]], num_pieces: int, weights: list[Any], number: Any
) -> list[Any]:
    """Runs an exchange for the piece of this number; what it passes through is not written."""
    if num_pieces == 1:
        return exchange(weights)

    def locate(array: jax.Array) -> tuple[jax.Array, int]:
        """Returns the first row and the length of the window that holds an array's piece."""
        num_rows = rows_shape(array)[0]
        length = -(-num_rows // num_pieces)
        # All windows have one length, so the last ones may reach back into earlier pieces.
        return jnp.minimum(number * length, num_rows - length), length

    @jax.jit  # traced once for a shape
    def read(array: jax.Array) -> jax.Array:
        return jax.lax.dynamic_slice_in_dim(array.reshape(rows_shape(array)), *locate(array))

    @jax.jit
    def in_piece(array: jax.Array, window: jax.Array, otherwise: Any = 0) -> jax.Array:
        """Returns a window with `otherwise` in the rows of earlier pieces."""
        start, length = locate(array)
        if rows_shape(array)[0] % num_pieces == 0:
            return window
        rows = start + jax.lax.broadcasted_iota(jnp.int32, window.shape, 0)
        return jnp.where(rows >= number * length, window, otherwise)

    def write(array: jax.Array, window: jax.Array, piece: jax.Array, new: jax.Array) -> jax.Array:
        if new is piece:
            return array
        rows, (start, _) = array.reshape(rows_shape(array)), locate(array)
        rows = jax.lax.dynamic_update_slice_in_dim(rows, in_piece(array, new, window), start, 0)
        return rows.reshape(array.shape)

    windows = jax.tree.map(read, weights)
    pieces = jax.tree.map(in_piece, weights, windows)
    return jax.tree.map(write, weights, windows, pieces, exchange(pieces))


def rows_shape(array: jax.Array) -> tuple[int, ...]:
    """Returns a shape with a row for each element, or for several if int32 cannot count those."""
    if array.size <= _LARGEST_INDEX:
        return (array.size,)
    return array.size // array.shape[-1], array.shape[-1]
