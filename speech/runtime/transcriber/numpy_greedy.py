"""Streaming greedy search on the host; see `speech.decoding.greedy_decode`."""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from . import durations as timing
from .durations import Emission
from .frame_buffer import FrameBuffer
from .label_limits import LabelLimits
from .networks import Runnable, StepNetwork
from .prefixes import Table

LOOKAHEAD = 16  # frames of one recording that the joiner scores at once
# A label wastes the rest of its window. So a large batch, which fills a call, has shorter ones.
_MAX_ROWS = 64


class Hypothesis(NamedTuple):
    """A label sequence."""

    labels: list[int]
    frames: list[int]  # encoder frame of each label
    score: float


@dataclasses.dataclass
class _Path:
    """The hypothesis of one recording."""

    row: int  # of the predictor's table
    labels: list[int] = dataclasses.field(default_factory=list)
    emissions: list[Emission] = dataclasses.field(default_factory=list)
    score: float = 0.0
    frame: int = 0  # the next one to look at
    in_frame: int = 0  # labels emitted at that frame
    num_frames: int = 0  # that were fed
    offset: int = 0  # added to a frame, gives its row among the encoder vectors of the search


class GreedySearch:
    """Takes the most likely symbol at every step; the recordings of a batch step together.

    Args:
        predictor: the predictor.
        joiner: the joiner.
        max_symbols_per_frame: labels after which a blank is forced; see `label_limits` for None.
        durations: if given, the joiner's second output has the log probabilities of moving on by
            so many frames; see `durations`.
        batch: number of recordings.
    """

    def __init__(
        self,
        predictor: StepNetwork,
        joiner: Runnable,
        *,
        max_symbols_per_frame: int | None = None,
        durations: Sequence[int] | None = None,
        batch: int = 1,
    ):
        self._joiner, self._limits = joiner, LabelLimits(max_symbols_per_frame)
        self._durations = timing.check(durations)
        # A blank leaves the predictor unchanged, so a window of frames can be scored at once. With
        # durations, most frames of a window would be skipped.
        self._lookahead = LOOKAHEAD if durations is None else 1
        self._table = Table(predictor, batch)
        self._table.start(*range(batch))
        self._paths = [_Path(row) for row in range(batch)]
        self._encoded = FrameBuffer(batch)

    @property
    def log_probs(self) -> list[float]:
        """Of each label of the first recording so far."""
        return [emission.log_prob for emission in self.emissions()]

    def feed(self, *encoded: np.ndarray, is_last: bool = False) -> None:
        """Consumes encoder vectors ``[frames, E]`` of each recording; `is_last` marks the end."""
        self._encoded.extend(encoded, [path.frame for path in self._paths])
        for index, path in enumerate(self._paths):
            path.offset, path.num_frames = (
                self._encoded.offsets[index],
                self._encoded.lengths[index],
            )

        paths = self._paths
        while paths := [path for path in paths if self._can_advance(path, is_last)]:
            self._advance(paths)

    def best(self, nbest: int = 1, recording: int = 0) -> list[Hypothesis]:
        """Returns a recording's hypothesis so far."""
        del nbest
        path = self._paths[recording]
        frames = [emission.frame for emission in path.emissions]
        return [Hypothesis(list(path.labels), frames, path.score)]

    def emissions(self, recording: int = 0) -> list[Emission]:
        """Returns how each label of a recording was emitted so far."""
        return list(self._paths[recording].emissions)

    def _can_advance(self, path: _Path, is_last: bool) -> bool:
        """Tells whether a step is left that does not depend on frames which are still to come."""
        if path.frame >= path.num_frames:
            return False
        # The limit depends on the length, so a stream that has reached it waits for more frames.
        return is_last or not self._limits.is_spent(len(path.labels), path.frame, path.num_frames)

    def _advance(self, paths: list[_Path]) -> None:
        """Moves each path through a window of frames, up to its first label."""
        lookahead = min(self._lookahead, max(1, _MAX_ROWS // len(paths)))
        frames, table_rows, windows = [], [], []
        for path in paths:
            size = min(lookahead, path.num_frames - path.frame)
            windows.append(range(len(frames), len(frames) + size))
            frames += range(path.offset + path.frame, path.offset + path.frame + size)
            table_rows += [path.row] * size
        outputs = self._joiner(
            encoded=self._encoded.vectors.take(frames, axis=0),
            predicted=self._table.vectors.take(table_rows, axis=0),
        )

        longer = []
        for path, window in zip(paths, windows, strict=True):
            for row in window:
                if self._take_step(path, *[output[row] for output in outputs]):
                    longer.append(path)
                    break  # the rest of the window was scored with the prediction before it
        rows = [path.row for path in longer]  # each is its own parent
        self._table.append(rows, rows, [path.labels[-1] for path in longer])
        self._table.catch_up(rows)

    def _take_step(
        self, path: _Path, log_probs: np.ndarray, of_durations: np.ndarray | None = None
    ) -> bool:
        """Takes the likeliest symbol and duration at the current frame; True for a label."""
        # Forcing a blank keeps the search from staying at one frame forever.
        is_full = self._limits.is_reached(
            len(path.labels), path.in_frame, path.frame, path.num_frames
        )
        label, duration = 0 if is_full else int(log_probs.argmax()), 0
        path.score += log_probs.item(label)
        if of_durations is not None:
            duration = self._durations[int(of_durations.argmax())]
            path.score += float(of_durations.max())
        if label:
            path.labels.append(label)
            path.emissions.append(Emission(path.frame, duration, log_probs.item(label)))
        path.in_frame = path.in_frame + 1 if label and not duration else 0
        path.frame += duration if label else max(duration, 1)
        return bool(label)
