"""Batches of windows of audio, each a function of the seed and its number.

Audio is padded to the shortest of a few windows, not to 30 s.  Recordings are drawn epoch by epoch;
each, alone or joined with the next ones of its language, waits until its window has a full batch.

    ...              [learners, rows, ...]: what the network's `Hearing` makes of the audio
    prefix           [learners, rows, P] int32: the tokens before the text, such as its language
    labels           [learners, rows, U] int32, with `label_paddings`
    alternatives     [learners, rows, number, U] int32, with `alternative_paddings`, if any
    step             [learners, rows] int32
"""

import collections
import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from ....core.training.numbered_batches import NumberedBatches
from ...audio.waveform_batches import pad_rows
from ...config.fine_tuning import FineTuningData
from ...corpora import alternatives
from ...corpora.corpus import Utterances
from ...text import Vocabulary
from ...training.written_corpus import MOST_LABELS

Row = list[int]  # the recordings of one window
# Of waveforms, the seconds of their window and the step of training (None in a validation).
Hearing = Callable[[Sequence[np.ndarray], float, int | None], dict[str, np.ndarray]]
_FRAMES = 50  # of Whisper's encoder, in a second


@dataclasses.dataclass(frozen=True)
class Examples:
    """The recordings of one split, with texts whose characters stand for the model's tokens."""

    utterances: Utterances
    prefixes: Sequence[tuple[int, ...]]
    vocabulary: Vocabulary
    hear: Hearing
    alternatives: Sequence[Sequence[str]] = ()  # of each recording

    def read(
        self, rows: Sequence[Row], seconds: float, length: int, step: int | None = None
    ) -> dict[str, np.ndarray]:
        """Reads a batch without learner axis, padded to `seconds` of audio and `length` labels.

        Each of `rows` lists recordings whose audio and texts are concatenated. The batch has what
        `hear` gives, the `prefix`, and the `labels` and any n-best `alternatives` with paddings.
        """
        texts = self.utterances.texts
        sounds = [np.concatenate([self.utterances[i].waveform for i in row]) for row in rows]
        labels = [self.vocabulary.encode("".join(texts[i] for i in row)) for row in rows]
        batch = self.hear(sounds, seconds, step)
        batch["prefix"] = np.array([self.prefixes[row[0]] for row in rows], np.int32)
        batch["labels"], batch["label_paddings"] = pad_rows(labels, (len(rows), length), np.int32)
        if num_alternatives := max(map(len, self.alternatives), default=0):
            pieces = ([(texts[i], self.alternatives[i]) for i in row] for row in rows)
            joined = [alternatives.join(row_pieces, "") for row_pieces in pieces]
            batch["alternatives"], batch["alternative_paddings"] = alternatives.encode(
                joined, self.vocabulary, number=num_alternatives, length=length
            )
        return batch


class WindowBatches(NumberedBatches):
    """Endless batches of recordings, padded to the shortest window that holds them.

    Raises:
        ValueError: if no recording fits the longest window.
    """

    def __init__(self, examples: Examples, data: FineTuningData, *, num_learners: int, seed: int):
        """Chooses the recordings that fit a window, and each window's room for labels."""
        self._examples, self._data, self._learners = examples, data, num_learners
        # Window lengths in seconds, rounded to whole frames of the encoder.
        self._windows = sorted({round(_FRAMES * seconds) / _FRAMES for seconds in data.windows})
        self._seconds = examples.utterances.seconds
        self._labels = np.array([len(text) for text in examples.utterances.texts])
        window_indices = np.searchsorted(self._windows, self._seconds)
        self.usable = np.flatnonzero(window_indices < len(self._windows)).tolist()
        if not self.usable:
            raise ValueError(
                f"no training recording fits `data.windows`, of up to {self._windows[-1]:g} s."
            )
        # A window holds the longest text among its own recordings. If recordings are joined, it
        # also holds 1.3 times the labels of its duration at the corpus's mean rate.
        labels_per_second = self._labels.sum() / self._seconds.sum() * (data.join_probability > 0)
        self._lengths = [
            min(
                MOST_LABELS,
                max(
                    [
                        math.ceil(1.3 * labels_per_second * seconds),
                        *self._labels[window_indices == n],
                    ]
                ),
            )
            for n, seconds in enumerate(self._windows)
        ]
        self._random = np.random.default_rng(seed)
        self._waiting: dict[int, list[Row]] = collections.defaultdict(list)
        self._planned: list[tuple[int, list[Row]]] = []  # the window and rows of each batch

    def load(self, number: int) -> dict[str, np.ndarray]:
        """See `NumberedBatches.load`."""
        place, rows = self._plan(number)
        batch = self._examples.read(rows, self._windows[place], self._lengths[place], number)
        batch["step"] = np.full(len(rows), number, np.int32)
        return {name: x.reshape(self._learners, -1, *x.shape[1:]) for name, x in batch.items()}

    def count_steps(self, epochs: float) -> int:
        """Counts the batches in `epochs` passes over the usable recordings."""
        steps, left = 0, epochs * len(self.usable)
        while left > 0:
            steps, left = steps + 1, left - sum(map(len, self._plan(steps)[1]))
        return steps

    def _plan(self, number: int) -> tuple[int, list[Row]]:
        """Returns the window's index and the rows of batch `number`; plans epochs as needed."""
        while len(self._planned) <= number:
            # A row has one prefix of tokens, so only recordings of one language can be joined.
            by_language: Mapping[tuple[int, ...], list[int]] = collections.defaultdict(list)
            for index in self._random.permutation(self.usable).tolist():
                by_language[self._examples.prefixes[index]].append(index)
            rows = [row for order in by_language.values() for row in self._join(order)]
            # Rows wait, across epochs too, until their window has a full batch: about
            # `batch_seconds` of padded audio, and equally many rows for each learner.
            for row in map(rows.__getitem__, self._random.permutation(len(rows))):
                window_index = self._place(row)
                self._waiting[window_index].append(row)
                rows_per_learner = round(
                    self._data.batch_seconds / self._windows[window_index] / self._learners
                )
                if len(self._waiting[window_index]) == max(1, rows_per_learner) * self._learners:
                    self._planned.append((window_index, self._waiting.pop(window_index)))
        return self._planned[number]

    def _join(self, order: list[int]) -> list[Row]:
        """Groups recordings into rows: most alone, some joined to fill a random longer window."""
        rows, longer = [], range(len(self._windows) // 2, len(self._windows))
        while order:
            rows.append([order.pop()])
            if self._random.random() < self._data.join_probability:
                last = self._random.choice(longer)
                while order and self._place([*rows[-1], order[-1]]) <= last:
                    rows[-1].append(order.pop())
        return rows

    def _place(self, row: Row) -> int:
        """Finds the index of the shortest window that holds a row; past the last if none does."""
        seconds, labels = self._seconds[row].sum(), self._labels[row].sum()
        rooms = enumerate(zip(self._windows, self._lengths, strict=True))
        fitting = (n for n, room in rooms if seconds <= room[0] and labels <= room[1])
        return next(fitting, len(self._windows))
