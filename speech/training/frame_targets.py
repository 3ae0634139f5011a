"""How the frame targets of a hybrid follow a recording's length and speed."""

import numpy as np

from ..features.mel import STACK, frame_size

NO_TARGET = -1  # in place of the tied state of a frame that has none


def num_frames(num_samples: int, sample_rate: int) -> int:
    """The number of stacked feature frames of a recording."""
    window, hop = frame_size(sample_rate)
    return -(-max(0, 1 + (num_samples - window) // hop) // STACK)


def stretch(targets: np.ndarray | None, speed: float, length: int) -> np.ndarray:
    """The targets ``[length]`` of a recording at another speed; empty if it has no targets.

    Each frame takes the target of the original frame that it came from.
    """
    if targets is None:
        return np.zeros(0, np.int32)
    return targets[np.minimum((np.arange(length) * speed).astype(int), len(targets) - 1)]
