"""Streaming greedy search on the host; see `speech.decoding.greedy_decode`."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from . import durations as timing
from .durations import Emission
from .label_limits import LabelLimits
from .networks import Runnable, StepNetwork
from .prefixes import Table

LOOKAHEAD = 16  # frames scored by the joiner at once


class Hypothesis(NamedTuple):
    """A label sequence."""

    labels: list[int]
    frames: list[int]  # encoder frame of each label
    score: float


class GreedySearch:
    """Takes the most likely symbol at every step.

    Args:
        predictor: the predictor.
        joiner: the joiner.
        max_symbols_per_frame: labels after which a blank is forced; see `label_limits` for None.
        durations: if given, the joiner's second output has the log probabilities of moving on by
            so many frames; see `durations`.
    """

    def __init__(
        self,
        predictor: StepNetwork,
        joiner: Runnable,
        *,
        max_symbols_per_frame: int | None = None,
        durations: Sequence[int] | None = None,
    ):
        self._joiner, self._limits = joiner, LabelLimits(max_symbols_per_frame)
        self._durations = timing.check(durations)
        # A blank leaves the predictor unchanged, so a window of frames can be scored at once. With
        # durations, most frames of a window would be skipped.
        self._lookahead = LOOKAHEAD if durations is None else 1
        self._table = Table(predictor, 1)
        self._table.start(0)
        self._labels: list[int] = []
        self._emissions: list[Emission] = []
        self._score = 0.0
        self._frame = 0  # the next one to look at
        self._in_frame = 0  # labels emitted at that frame
        self._num_fed = 0  # frames
        self._unread = np.zeros((0, 0), np.float32)  # the last of them, if the search is behind

    @property
    def log_probs(self) -> list[float]:
        """Of each label so far."""
        return [emission.log_prob for emission in self._emissions]

    def feed(self, encoded: np.ndarray, *, is_last: bool = False) -> None:
        """Extends the hypothesis over encoder vectors ``[frames, E]``; `is_last` marks the end."""
        self._num_fed += len(encoded)
        if len(self._unread):
            encoded = np.concatenate([self._unread, encoded])
        first = self._num_fed - len(encoded)
        # The limit depends on the length, so a stream that has reached it waits for more frames.
        while self._frame < self._num_fed and (is_last or not self._needs_more_frames()):
            window = encoded[self._frame - first :][: self._lookahead]
            predicted = np.repeat(self._table.vectors, len(window), axis=0)
            for log_probs, *of_durations in zip(
                *self._joiner(encoded=window, predicted=predicted), strict=True
            ):
                if self._take_step(log_probs, *of_durations):
                    break  # the rest of the window was scored with the prediction before it
        self._unread = encoded[self._frame - first :]

    def best(self, nbest: int = 1) -> list[Hypothesis]:
        """Returns the hypothesis so far."""
        del nbest
        frames = [emission.frame for emission in self._emissions]
        return [Hypothesis(list(self._labels), frames, self._score)]

    def emissions(self) -> list[Emission]:
        """Returns how each label so far was emitted."""
        return list(self._emissions)

    def _needs_more_frames(self) -> bool:
        """Tells whether the frames so far are too few to allow another label."""
        return self._limits.is_spent(len(self._labels), self._frame, self._num_fed)

    def _take_step(self, log_probs: np.ndarray, of_durations: np.ndarray | None = None) -> bool:
        """Takes the likeliest symbol and duration at the current frame; True for a label."""
        # Forcing a blank keeps the search from staying at one frame forever.
        is_full = self._limits.is_reached(
            len(self._labels), self._in_frame, self._frame, self._num_fed
        )
        label, duration = 0 if is_full else int(log_probs.argmax()), 0
        self._score += float(log_probs[label])
        if of_durations is not None:
            duration = self._durations[int(of_durations.argmax())]
            self._score += float(of_durations.max())
        if label:
            self._labels.append(label)
            self._emissions.append(Emission(self._frame, duration, float(log_probs[label])))
            self._table.append([0], [0], [label])  # its single row is its own parent
            self._table.catch_up([0])
        self._in_frame = self._in_frame + 1 if label and not duration else 0
        self._frame += duration if label else max(duration, 1)
        return bool(label)
