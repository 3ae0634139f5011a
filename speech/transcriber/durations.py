"""Transducers that also predict how many frames each step takes (TDT).

The joiner gives a second distribution, over durations. A label or blank with the duration d moves
on by d frames; a blank moves on by at least one. A plain transducer is the case of one duration, 0.

Beam searches keep all hypotheses at one alignment length, frames plus labels, by letting a path
*wait*: after a step that took several frames, it passes these one by one, at no cost. A hypothesis
is still one label sequence. Its probability is divided by how long its paths have yet to wait, and
only the part that waits no longer is *due* for the joiner.

References:
    H. Xu et al., "Efficient Sequence Transduction by Jointly Predicting Tokens and Durations",
        2023, arXiv:2304.06795.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np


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
    """Returns a joiner's durations, (0,) if it has none; `ValueError` unless they are frames."""
    if durations is None:
        return (0,)
    if not len(durations) or any(frames < 0 or frames != int(frames) for frames in durations):
        raise ValueError(
            f"`durations` must be numbers of frames, such as (0, 1, 2, 3, 4), got {durations}."
        )
    return tuple(map(int, durations))


def find_waits(durations: Sequence[int]) -> Waits:
    """Finds how many steps a path waits after a label or a blank of each duration."""
    frames, waits = np.array(durations)[:, None], np.arange(max(durations) + 1)
    # A label's own step passes no frame. A blank's passes one, which leaves one less to wait.
    after_label = np.where(frames == waits, 0.0, -np.inf)  # [durations, waits]
    after_blank = np.where(np.maximum(frames - 1, 0) == waits, 0.0, -np.inf)
    return Waits(after_label, after_blank)


def keep_likeliest(log_probs: np.ndarray) -> np.ndarray:
    """Gives the likeliest duration of each row all the probability."""
    is_likeliest = np.arange(log_probs.shape[1]) == log_probs.argmax(axis=1)[:, None]
    return np.where(is_likeliest, 0.0, -np.inf)
