"""Segment sums of the rows of a matrix, fast for very many rows."""

import numpy as np


def sum_groups(rows: np.ndarray, groups: np.ndarray, number: int) -> np.ndarray:
    """The sum of the rows of each group, as a product with a sparse matrix of zeros and ones.

    Args:
        rows: ``[rows, size]``.
        groups: ``[rows]``, the group of each, in ``0..number - 1``.
        number: of groups.

    Returns:
        ``[number, size]``, zeros for a group without rows.

    Example:
        >>> from gossamer.speech.graphs.hmm.group_sums import sum_groups
        >>> sum_groups(np.array([[1.0], [2.0], [4.0]]), np.array([0, 2, 0]), 3).ravel().tolist()
        [5.0, 0.0, 2.0]
    """
    from scipy import sparse  # slow to import, and not needed for transcription

    ones = np.ones(len(rows), rows.dtype)
    members = sparse.csr_array((ones, groups, np.arange(len(rows) + 1)), (len(rows), number))
    return members.T @ rows
