"""Recognizes matrices whose zeros have a meaning, as those of a causal matrix do.

Calibration would turn these zeros into small weights, through which a position sees later ones. So
`quantize_pretrained` leaves such a matrix in float. In training, release 0.12.0 did not rotate it.
Its pattern is one of

    bands     the nonzeros of each row or column are adjacent: triangles, bands, diagonal blocks;
    chains    each column's nonzeros include those of all sparser columns: permuted triangles;
    shifts    each row's nonzeros are those of the row before, one place on: dilated filters.

Scattered zeros, as of pruning or of a sparse initializer, do not count.

A matrix's "support" is its mask of nonzeros. An array is "at hand" if this process can read its
values: it is no tracer, and all its shards are local.
"""

import itertools
import math
from typing import Any

import jax
import numpy as np

from .constants import MIN_SHARE_OF_ZEROS, is_at_hand

_SAMPLE_SPACING = 61  # elements; a prime, so that a sample meets all rows and columns


def has_structural_zeros(array: Any) -> bool:
    """Whether a weight's zeros form bands, chains or shifts; False if its values are unreadable."""
    if not is_at_hand(array) or not _may_have_many_zeros(array):
        return False
    support = np.asarray(array) != 0
    shape = support.shape
    # It is unknown which axes are the stack, the inputs and the outputs, so try each division:
    # [2, 3, 4] is read as [1, 2, 12], [1, 6, 4] and [2, 3, 4].
    for first_input_axis, first_output_axis in itertools.combinations(range(len(shape)), 2):
        num_inputs = math.prod(shape[first_input_axis:first_output_axis])
        num_outputs = math.prod(shape[first_output_axis:])
        matrices = support.reshape(-1, num_inputs, num_outputs)
        if all(map(_is_pattern, matrices)):
            return True
    return False


def _may_have_many_zeros(array: Any) -> bool:
    """Whether a sample of a weight has a zero; rules out a dense one without gathering shards."""
    parts = [array]
    if isinstance(array, jax.Array):
        # One copy of each local shard.
        parts = [shard.data for shard in array.addressable_shards if shard.replica_id == 0]
    return any((np.asarray(part).flat[::_SAMPLE_SPACING] == 0).any() for part in parts)


def _is_pattern(support: np.ndarray) -> bool:
    """Whether a matrix's mask of nonzeros is sparse, and forms bands, chains or shifts."""
    # Inputs and outputs without any weight need no pattern to stay zero.
    support = support[support.any(axis=1)][:, support.any(axis=0)]
    if not support.size or 1 - support.mean() < MIN_SHARE_OF_ZEROS:
        return False
    per_column, per_row = support.sum(axis=0), support.sum(axis=1)
    if per_column.max() == 1 or per_row.max() == 1:  # an identity, whose zeros training fills
        return False
    # On booleans, `a <= b` means that b is nonzero wherever a is.
    sparsest_first = support[:, np.argsort(per_column)]
    is_chain = (sparsest_first[:, :-1] <= sparsest_first[:, 1:]).all()
    is_shifted = np.array_equal(support[1:, 1:], support[:-1, :-1])  # constant along diagonals
    return bool(is_chain or is_shifted or _has_bands(support) or _has_bands(support.T))


def _has_bands(support: np.ndarray) -> bool:
    """Whether the nonzeros of each column form one contiguous run."""
    # A run starts at a nonzero in the first row, or at one below a zero.
    starts_below_zero = support[1:] & ~support[:-1]
    num_runs = support[0].astype(int) + starts_below_zero.sum(axis=0)
    return bool((num_runs == 1).all())
