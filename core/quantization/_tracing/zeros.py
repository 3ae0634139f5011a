"""Recognizes matrices whose zeros have a meaning, as those of a causal matrix do.

The Hadamard rotation that precedes quantization mixes a weight's inputs. It would turn these zeros
into small weights, through which a position sees later ones. So such a matrix is quantized without
the rotation. Its pattern is one of

    bands     the nonzeros of each row or column are adjacent: triangles, bands, diagonal blocks;
    chains    each column's nonzeros include those of all sparser columns: permuted triangles;
    shifts    each row's nonzeros are those of the row before, one place on: dilated filters.

Scattered zeros, as of pruning or of a sparse initializer, do not count. Training often fills them,
and a checkpoint would then be restored with another quantization than it was trained with.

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
    # Its matrices may be stacked, and their inputs and outputs may have several axes.
    shape = support.shape
    # So try each division of the axes into stack, inputs (from `start`) and outputs (from `cut`).
    stacks = (
        support.reshape(-1, math.prod(shape[start:cut]), math.prod(shape[cut:]))
        for start, cut in itertools.combinations(range(len(shape)), 2)
    )
    return any(all(map(_is_pattern, stack)) for stack in stacks)


def _may_have_many_zeros(array: Any) -> bool:
    """Rules out a dense weight cheaply, without gathering its shards."""
    parts = [array]
    if isinstance(array, jax.Array):
        # One copy of each local shard.
        parts = [shard.data for shard in array.addressable_shards if shard.replica_id == 0]
    return any((np.asarray(part).flat[::_SAMPLE_SPACING] == 0).any() for part in parts)


def _is_pattern(support: np.ndarray) -> bool:
    """Whether a matrix's mask of nonzeros is sparse, and banded, nested or Toeplitz."""
    # Inputs and outputs without any weight need no pattern to stay zero.
    support = support[support.any(1)][:, support.any(0)]
    if not support.size or 1 - support.mean() < MIN_SHARE_OF_ZEROS:
        return False
    if support.sum(0).max() == 1 or support.sum(1).max() == 1:  # training fills an identity's zeros
        return False
    by_density = support[:, np.argsort(support.sum(0))]
    is_chain = (by_density[:, :-1] <= by_density[:, 1:]).all()
    is_shifted = np.array_equal(support[1:, 1:], support[:-1, :-1])
    return bool(is_chain or is_shifted or _has_bands(support) or _has_bands(support.T))


def _has_bands(support: np.ndarray) -> bool:
    """Whether the nonzeros of each column form one contiguous run."""
    num_runs = support[0] + (support[1:] > support[:-1]).sum(0)  # of nonzeros, in each column
    return bool((num_runs == 1).all())
