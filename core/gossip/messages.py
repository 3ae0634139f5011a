"""Decomposes a mixing matrix into as few messages as the largest number of neighbors.

As a sum of permutations with one weight each, the matrix of an irregular graph needs many more. If
each receiver applies its own weight, any matching of senders and receivers can be one message, and
a bipartite graph of maximum degree d splits into d matchings (König). They are found by adding
edges of weight zero until all degrees are d, and then removing perfect matchings.
"""

import functools
from typing import NamedTuple

import numpy as np
from scipy.sparse import csgraph, csr_array

from .mixing_matrix import Exchange


class Message(NamedTuple):
    """One `ppermute`, and the mixing weight that each replica gives to what it receives."""

    sources: tuple[int, ...]  # [num_learners]: replica i receives from sources[i]; a permutation
    weights: tuple[float, ...]  # [num_learners], by receiver


@functools.cache
def find_messages(mixing: tuple[Exchange, ...]) -> tuple[Message, ...]:
    """Decomposes the off-diagonal part of a mixing matrix into as few messages as possible.

    Args:
        mixing: the matrix as a weighted sum of permutations, pairs (sources, weight), in which
            replica i receives from ``sources[i]``.
    """
    replicas = np.arange(len(mixing[0].sources))
    matrix = np.zeros((len(replicas), len(replicas)))
    for sources, weight in mixing:
        matrix[replicas, sources] += weight
    np.fill_diagonal(matrix, 0.0)
    edges = (matrix > 0.0).astype(int)
    degree = int(max(edges.sum(axis=0).max(), edges.sum(axis=1).max()))
    non_identity = [exchange for exchange in mixing if exchange.sources != tuple(replicas.tolist())]
    # No decomposition has fewer than `degree` messages, so the given permutations may do already.
    if len(non_identity) <= degree:
        return tuple(
            Message(sources, (weight,) * len(replicas)) for sources, weight in non_identity
        )
    # Add edges of weight zero until every replica sends and receives `degree` times. Such a regular
    # graph has a perfect matching, and stays regular when that is removed.
    edges += _fill(degree - edges.sum(axis=1), degree - edges.sum(axis=0))
    messages = []
    for _ in range(degree):
        sources = csgraph.maximum_bipartite_matching(csr_array(edges > 0), perm_type="column")
        weights = matrix[replicas, sources]
        matrix[replicas, sources] = 0.0  # An added duplicate of this edge gets weight zero.
        edges[replicas, sources] -= 1
        messages.append(Message(tuple(sources.tolist()), tuple(weights.tolist())))
    return tuple(messages)


def _fill(rows: np.ndarray, columns: np.ndarray) -> np.ndarray:
    """Returns a non-negative integer matrix [n, n] with the given row and column sums."""
    rows, columns, filled = rows.copy(), columns.copy(), np.zeros((len(rows), len(rows)), int)
    # The north-west corner rule: each entry takes all it can, which uses up a row or a column.
    i = j = 0
    while i < len(rows) and j < len(rows):
        filled[i, j] = number = min(rows[i], columns[j])
        rows[i] -= number
        columns[j] -= number
        i, j = (i + 1, j) if rows[i] == 0 else (i, j + 1)
    return filled
