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
    """Returns the time-major order of the frames of concatenated sequences of these lengths.

    For the lengths [2, 3], the sequences are the frames 0 1 and 2 3 4. The forward order is then
    2 0 3 1 4, and the backward order 4 1 3 0 2. Both have two stretches: four frames of two
    sequences, and one frame of the longer sequence alone.
    """
    if len(lengths) == 1:  # slices copy nothing
        return StepOrder((slice(None), slice(None, None, -1)), [Stretch(slice(None), 1)])
    longest_first = np.argsort(np.negative(lengths), kind="stable")
    sorted_lengths = np.take(lengths, longest_first)
    ends = np.cumsum(lengths)[longest_first]
    starts = ends - sorted_lengths
    has_frame = np.arange(sorted_lengths[0])[:, None] < sorted_lengths[None]  # [steps, sequences]
    steps, sequences = np.nonzero(has_frame)  # of each frame, in time-major order
    forward = starts[sequences] + steps
    backward = ends[sequences] - 1 - steps

    # A new stretch begins at each step at which a sequence has ended.
    boundary_steps = np.unique([0, *lengths])
    boundary_frames = np.searchsorted(steps, boundary_steps).tolist()
    stretches = []
    for first, end in itertools.pairwise(boundary_frames):
        last_running_sequence = int(sequences[end - 1])
        stretches.append(Stretch(slice(first, end), num_sequences=last_running_sequence + 1))
    return StepOrder((forward, backward), stretches)
