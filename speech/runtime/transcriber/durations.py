"""Transducers that also predict how many frames each step takes (TDT).

The joiner gives a second distribution, over durations. A label or blank with the duration d moves
on by d frames; a blank moves on by at least one. A plain transducer is the case of one duration, 0.

Beam searches keep all hypotheses at one alignment length, frames plus labels, by letting a path
*wait*: after a step that took several frames, it passes these one by one, at no cost. A hypothesis
is still one label sequence. Its probability is divided by how long its paths have yet to wait, and
only the part that waits no longer is *due* for the joiner.

A hypothesis *stays* if it emits no label in a step. Its `place` is its index in the beam, and its
`row` is its index in the joiner's batch. Its *parent* is the hypothesis without its last label.

References:
    H. Xu et al., "Efficient Sequence Transduction by Jointly Predicting Tokens and Durations",
        2023, arXiv:2304.06795.
"""

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

ByWait = list[float]  # an entry for each number of steps left to wait, from 0 on


class Emission(NamedTuple):
    """How one label of a hypothesis was emitted."""

    frame: int
    duration: int  # frames, the likeliest; 0 in a plain transducer
    log_prob: float  # of the label at this frame, without language models


class Waits(NamedTuple):
    """Which wait follows each duration: ``[durations, waits]``, 0 there and -inf elsewhere."""

    after_label: np.ndarray
    after_blank: np.ndarray


def check(durations: Sequence[int] | None) -> tuple[int, ...]:
    """Validates a joiner's durations as frame counts, and returns them; (0,) if it has none."""
    if durations is None:
        return (0,)
    if not len(durations) or any(frames < 0 or frames != int(frames) for frames in durations):
        raise ValueError(
            f"`durations` must be numbers of frames, such as (0, 1, 2, 3, 4), got {durations}."
        )
    return tuple(map(int, durations))


def find_waits(durations: Sequence[int]) -> Waits:
    """Tabulates how many steps a path waits after a label or a blank of each duration.

    For the durations 0, 1 and 2, it waits 0, 1 and 2 steps after a label, and 0, 0 and 1 after a
    blank. Each table is one-hot in log space: 0 at a duration's wait, and -inf elsewhere.
    """
    frames, waits = np.array(durations)[:, None], np.arange(max(durations) + 1)
    # A label's own step passes no frame. A blank's passes one, which leaves one less to wait.
    after_label = np.where(frames == waits, 0.0, -np.inf)  # [durations, waits]
    after_blank = np.where(np.maximum(frames - 1, 0) == waits, 0.0, -np.inf)
    return Waits(after_label, after_blank)


def keep_likeliest(log_probs: np.ndarray) -> np.ndarray:
    """Gives the likeliest duration of each row all the probability."""
    is_likeliest = np.arange(log_probs.shape[1]) == log_probs.argmax(axis=1)[:, None]
    return np.where(is_likeliest, 0.0, -np.inf)


def sum_by_wait(log_probs: np.ndarray, waits: np.ndarray) -> list[ByWait]:
    """Turns each row's distribution over durations into one over waits, ``[rows, waits]``.

    This is a matmul in log space, of `log_probs` ``[rows, durations]`` with a one-hot table `waits`
    ``[durations, waits]``. After a blank, say, the durations 0 and 1 both add to the wait 0.
    """
    return np.logaddexp.reduce(log_probs[:, :, None] + waits, axis=1).tolist()


def add_log_probs(left: float, right: float) -> float:
    """Computes log(exp left + exp right)."""
    if right > left:
        left, right = right, left
    return left if right == -math.inf else left + math.log1p(math.exp(right - left))


class Waiting:
    """The scores of one beam's hypotheses, split by how many steps their paths must still wait.

    ``parts[i][w]`` is the log probability of the paths of hypothesis i that skip w more frames
    before the joiner runs again. `longest` is the largest duration.
    """

    def __init__(self, longest: int):
        """Starts with the empty hypothesis, all of whose probability is due at once."""
        self.parts: list[ByWait] = [[0.0] + [-math.inf] * longest]  # of each hypothesis
        # Of the current step.
        self.staying: list[ByWait] = []  # the parts of each hypothesis if it takes no label
        self._after_blank: list[ByWait] = []  # log probabilities, for each row of the joiner
        self._after_label: list[ByWait] = []

    def due_parts(self) -> list[float]:
        """Returns each hypothesis's score over only the paths that need the joiner now."""
        return [parts[0] for parts in self.parts]

    def is_any_due(self) -> bool:
        """Whether any path needs the joiner in this step."""
        return max(self.parts)[0] > -math.inf  # lists compare by their first entries first

    def pass_frame(self) -> None:
        """Advances all paths by one frame, in a step in which none needs the joiner."""
        self.parts = self._after_waiting()

    def receive(self, after_blank: list[ByWait], after_label: list[ByWait]) -> None:
        """Stores the log probability of each wait after a blank and a label, per joiner row."""
        self._after_blank, self._after_label = after_blank, after_label

    def stay(self, due_rows: list[tuple[int, int]], with_blank: list[float]) -> list[float]:
        """Returns the score of each hypothesis if it emits no label in this step.

        That sums two kinds of paths: those that are waiting anyway, and those that are due and take
        a blank, which starts a new wait. `self.staying` keeps the same scores split by wait.

        Args:
            due_rows: the beam index and the joiner's row of each hypothesis that is due.
            with_blank: the score of each row if it takes the blank.
        """
        staying = self.staying = self._after_waiting()
        for index, row in due_rows:
            staying[index] = _add_path(staying[index], with_blank[row], self._after_blank[row])
        return [functools.reduce(add_log_probs, parts) for parts in staying]

    def drop_staying(self, place: int) -> None:
        """Drops the paths on which hypothesis `place` emits no label in this step."""
        self.staying[place] = [-math.inf] * len(self.staying[place])

    def after_label(self, row: int, score: float) -> ByWait:
        """Splits by wait the `score` of a hypothesis that has just emitted a label.

        Entry w adds the log probability, from the joiner's `row`, that the label lasts w frames.
        """
        return [score + wait_log_prob for wait_log_prob in self._after_label[row]]

    def merged(self, place: int, parent_row: int, arrival: float) -> ByWait:
        """Returns the scores by wait of a hypothesis that is reached in two ways in this step.

        "ab", at `place` in the beam, is reached by staying, and also if its parent "a" emits "b".
        That second path has the score `arrival`, and the durations of the joiner's `parent_row`.
        """
        return _add_path(self.staying[place], arrival, self._after_label[parent_row])

    def _after_waiting(self) -> list[ByWait]:
        """Returns `parts` one step later: every wait is one shorter, and due paths are removed."""
        return [[*parts[1:], -math.inf] for parts in self.parts]


def _add_path(parts: ByWait, score: float, waits: ByWait) -> ByWait:
    """Adds a path's `score` to `parts`, spread over waits by the log probabilities `waits`."""
    return [
        add_log_probs(part, score + wait_log_prob)
        for part, wait_log_prob in zip(parts, waits, strict=True)
    ]
