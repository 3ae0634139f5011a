"""The encoder vectors that a search may still read."""

from collections.abc import Sequence

import numpy as np


class FrameBuffer:
    """The recent encoder vectors of a `batch` of recordings, in one array."""

    def __init__(self, batch: int):
        self.vectors = np.zeros((0, 0), np.float32)  # [rows, E]
        self.offsets = [0] * batch  # added to a frame of a recording, gives its row
        self.lengths = [0] * batch  # frames of each recording so far

    def extend(self, encoded: Sequence[np.ndarray], first_needed: Sequence[int]) -> None:
        """Appends ``[frames, E]`` to each recording, and drops its frames before `first_needed`.

        `vectors` is rebuilt from the kept frames, one recording after the other. Frame f of
        recording i is then in row ``offsets[i] + f``: if the first keeps its frames 3 to 7, they
        are in the rows 0 to 4, and its offset is -3.
        """
        kept_arrays, num_rows = [], 0
        for index, (frames, first_kept) in enumerate(zip(encoded, first_needed, strict=True)):
            offset, length = self.offsets[index], self.lengths[index]
            first_kept = min(first_kept, length)  # a search may have skipped past the frames so far
            if first_kept < length:
                kept_arrays.append(self.vectors[offset + first_kept : offset + length])
            kept_arrays.append(frames)
            # Frame `first_kept` moves to row `num_rows` of the new array.
            self.offsets[index] = num_rows - first_kept
            self.lengths[index] = length + len(frames)
            num_rows += self.lengths[index] - first_kept
        self.vectors = np.concatenate(kept_arrays)
