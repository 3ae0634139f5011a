"""The order in which a recurrence reads several sequences at once, without any padding.

The frames of all sequences lie in one array, one sequence after the other. A recurrence wants them
step by step: the first frame of each sequence, then the second of each that has one, and so on.
With the longest sequence first, those that go on are always the first rows of the state.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np


class Stretch(NamedTuple):
    """Consecutive steps in which no sequence ends."""

    frames: slice  # of the frames in the order of steps
    num_sequences: int


class StepOrder(NamedTuple):
    """Indices that arrange frames by steps, for each direction, and the stretches of steps."""

    directions: tuple[np.ndarray | slice, np.ndarray | slice]  # forward, backward
    stretches: list[Stretch]


def find(lengths: Sequence[int]) -> StepOrder:
    """Returns the time-major order of the frames of concatenated sequences of these lengths."""
    if len(lengths) == 1:  # slices copy nothing
        return StepOrder((slice(None), slice(None, None, -1)), [Stretch(slice(None), 1)])
    longest_first = np.argsort(np.negative(lengths), kind="stable")
    sorted_lengths, ends = np.take(lengths, longest_first), np.cumsum(lengths)[longest_first]
    # One entry per frame, sorted by time step and then by sequence.
    steps, sequences = np.nonzero(np.arange(sorted_lengths[0])[:, None] < sorted_lengths[None])
    forward = (ends - sorted_lengths)[sequences] + steps
    backward = ends[sequences] - 1 - steps
    # A new stretch begins at each step at which a sequence has ended.
    stretch_bounds = np.searchsorted(steps, np.unique([0, *lengths])).tolist()
    # The last frame of a stretch belongs to the last of the sequences that are still running.
    stretches = [
        Stretch(slice(first, end), int(sequences[end - 1]) + 1)
        for first, end in itertools.pairwise(stretch_bounds)
    ]
    return StepOrder((forward, backward), stretches)
