"""Streaming greedy search on the host; see `speech.decoding.greedy_decode`."""

from typing import NamedTuple

import numpy as np

from .networks import Runnable, StepNetwork
from .prefixes import Table

LOOKAHEAD = 16  # frames scored by the joiner at once


class Hypothesis(NamedTuple):
    """A label sequence."""

    labels: list[int]
    frames: list[int]  # encoder frame of each label
    score: float


class GreedySearch:
    """Takes the most likely symbol at every step, forcing a blank after `max_symbols_per_frame`."""

    def __init__(self, predictor: StepNetwork, joiner: Runnable, *, max_symbols_per_frame: int = 4):
        self._joiner = joiner
        self._max_symbols = max_symbols_per_frame
        self._table = Table(predictor, 1)
        self._table.start(0)
        self._labels: list[int] = []
        self._frames: list[int] = []
        self.log_probs: list[float] = []  # of each label
        self._score, self._frame = 0.0, 0

    def feed(self, encoded: np.ndarray, *, is_last: bool = False) -> None:
        """Extends the hypothesis over encoder vectors ``[frames, E]``; `is_last` is ignored.

        A blank (symbol 0) leaves the predictor unchanged, so a window of frames is scored at once
        against the same prediction. Scores after the window's first label are discarded.
        """
        del is_last
        # The predictor's table has a single row, which is its own parent.
        row = np.zeros(1, int)
        # `symbols` counts the labels emitted at the current frame.
        frame, symbols = 0, 0
        while frame < len(encoded):
            window = encoded[frame : frame + LOOKAHEAD]
            predicted = np.repeat(self._table.vectors, len(window), axis=0)
            (log_probs,) = self._joiner(encoded=window, predicted=predicted)
            best = log_probs.argmax(axis=1)
            # Forcing a blank keeps the search from staying at one frame forever.
            if symbols == self._max_symbols:
                best[0] = 0
            is_label = best != 0
            num_blanks = int(is_label.argmax()) if is_label.any() else len(window)
            self._score += float(log_probs[:num_blanks, 0].sum())
            frame += num_blanks
            symbols = 0 if num_blanks else symbols
            # A label does not consume its frame: the next window starts at the same one.
            if num_blanks < len(window):
                label = int(best[num_blanks])
                self.log_probs.append(float(log_probs[num_blanks, label]))
                self._score += self.log_probs[-1]
                self._labels.append(label)
                self._frames.append(self._frame + frame)
                self._table.append(row, row, np.array([label]))
                self._table.catch_up(row)
                symbols += 1
        self._frame += len(encoded)

    def best(self, nbest: int = 1) -> list[Hypothesis]:
        """The hypothesis so far."""
        del nbest
        return [Hypothesis(list(self._labels), list(self._frames), self._score)]
