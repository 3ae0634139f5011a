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

    A message is a permutation of the replicas, with a weight for each receiver. The diagonal needs
    none, since a replica has its own parameters. A ring gives two: from the left and the right.

    Args:
        mixing: the matrix as a weighted sum of permutations, pairs (sources, weight), in which
            replica i receives from ``sources[i]``.
    """
    replicas = np.arange(len(mixing[0].sources))
    matrix = np.zeros((len(replicas), len(replicas)))  # [receiver, sender]
    for sources, weight in mixing:
        matrix[replicas, sources] += weight
    np.fill_diagonal(matrix, 0.0)
    edges = (matrix > 0.0).astype(int)
    num_sent, num_received = edges.sum(axis=0), edges.sum(axis=1)
    degree = int(max(num_sent.max(), num_received.max()))

    # No decomposition has fewer than `degree` messages, so the given permutations may do already.
    identity = tuple(replicas.tolist())
    non_identity = [exchange for exchange in mixing if exchange.sources != identity]
    if len(non_identity) <= degree:
        return tuple(
            Message(sources, (weight,) * len(replicas)) for sources, weight in non_identity
        )

    # Add edges of weight zero until every replica sends and receives `degree` times. Such a regular
    # graph has a perfect matching, and stays regular when that is removed.
    edges += _fill(rows=degree - num_received, columns=degree - num_sent)
    messages = []
    for _ in range(degree):
        sources = csgraph.maximum_bipartite_matching(csr_array(edges > 0), perm_type="column")
        weights = matrix[replicas, sources]
        matrix[replicas, sources] = 0.0  # An added duplicate of this edge gets weight zero.
        edges[replicas, sources] -= 1
        messages.append(Message(tuple(sources.tolist()), tuple(weights.tolist())))
    return tuple(messages)


def _fill(rows: np.ndarray, columns: np.ndarray) -> np.ndarray:
    """Returns a non-negative integer matrix [n, n] with the given row and column sums.

    It counts the edges to add to a graph, so that all degrees are equal. The row sums (2, 1) and
    the column sums (1, 2) give [[1, 1], [0, 1]].
    """
    n = len(rows)
    row_needs, column_needs = rows.copy(), columns.copy()
    filled = np.zeros((n, n), int)
    # The north-west corner rule: each entry takes all it can, which completes a row or a column.
    row = column = 0
    while row < n and column < n:
        amount = min(row_needs[row], column_needs[column])
        filled[row, column] = amount
        row_needs[row] -= amount
        column_needs[column] -= amount
        if row_needs[row] == 0:
            row += 1
        else:
            column += 1
    return filled
