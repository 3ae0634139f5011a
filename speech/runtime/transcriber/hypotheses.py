"""The beam of one recording: merging, pruning and selecting hypotheses by the networks' scores.

A beam is a handful of hypotheses, for which a NumPy call costs more than a loop. So this module
works on lists, and leaves the arrays over the vocabulary to `numpy_beam`.

A hypothesis's *place* is its index in the beam. In a step it either emits a label or *stays*: it
keeps its labels, by a blank or a wait. It is *due* if the joiner runs for it; see `durations`.
Its *row* is then its index in the joiner's batch, and its *parent* is the hypothesis without its
last label. `Beam.texts` are the hypotheses, each a `Text`, whose `prefix` is its label sequence.

A *wait* is a step in which a token-and-duration transducer (TDT) skips a frame. A *cost* is a
negated score. `bias` gives hotwords a bonus, or *gain*. `is_whole` means that all frames of the
recording have arrived.
"""

import math
import sys
from collections.abc import Hashable
from typing import NamedTuple

import numpy as np

from .durations import Emission, Waiting, add_log_probs
from .label_limits import LabelLimits
from .prefixes import Prefix, Recombination
from .scorers import TextBias

_LOWEST = -sys.float_info.max  # bounds a threshold, so that a score of -inf never passes it
_LOG_2 = math.log(2)

# Plain tuples, since a search makes several in each step.
Candidate = tuple[float, int, int]
"""A negated score, so that the best sorts first; a place in the beam; a label, or 0 for staying."""
_Trail = tuple[int, int, float, int, "_Trail | None"]
"""A linked list of emissions: the fields of the last, the labels at its frame, and those before."""


class Text:
    """The labels of a hypothesis, with their alignment and the state of hotword matching."""

    __slots__ = ("bias_state", "prefix", "trail")

    def __init__(self, prefix: Prefix, trail: _Trail | None = None, bias_state: Hashable = ""):
        self.prefix = prefix
        self.trail = trail  # on the likeliest alignment, as far as merges tell
        self.bias_state = bias_state

    def count_at(self, frame: int) -> int:
        """Returns the number of labels emitted at `frame`, the hypothesis's current frame."""
        if self.trail is None:
            return 0
        last_frame, _, _, in_frame, _ = self.trail
        return in_frame if last_frame == frame else 0

    def emissions(self) -> list[Emission]:
        """Returns how each label was emitted."""
        emissions, trail = [], self.trail
        while trail is not None:
            frame, duration, log_prob, _, trail = trail
            emissions.append(Emission(frame, duration, log_prob))
        return emissions[::-1]


class Scored(NamedTuple):
    """A hypothesis."""

    score: float
    text: Text


class Rules(NamedTuple):
    """The options that the beams of one search share; see `numpy_beam.BeamSearch`."""

    width: int
    nbest: int
    prune: float
    recovery: float  # nats that a hypothesis may still gain
    context: int | None
    bias: TextBias | None


class Beam:
    """The hypotheses of one recording, best first. Each step calls the methods in their order.

    All hypotheses have made `step` steps, so one with u labels is at frame step - u.

    Args:
        rules: the options.
        limits: bound the number of labels.
        waiting: keeps the waits, if the transducer has durations.
    """

    def __init__(self, rules: Rules, limits: LabelLimits, waiting: Waiting | None):
        """Starts with the empty hypothesis, before any frame has arrived."""
        self._rules, self.limits, self.waiting = rules, limits, waiting
        self._recombination = Recombination(rules.context) if rules.context else None
        self.texts, self._scores = [Text(Prefix())], [0.0]
        self._complete: list[Scored] = []
        self.step = 0
        self.num_frames = 0  # so far
        self.is_whole = False  # whether the recording ends there
        self.offset = 0  # added to a frame, gives its row among the encoder vectors of the search

        # Of the current step.
        self.frames: list[int] = []  # of each hypothesis
        self.due: list[int] = []  # places of the hypotheses for which the joiner runs
        self.rows = range(0)  # their rows in the joiner's output
        self._scores_without_label: list[float] = []  # of each hypothesis
        self._parent_rows: dict[int, int] = {}  # by place, the joiner row of its parent
        self._arrivals: dict[int, float] = {}  # by place, the score of the path from that parent
        self.candidates: list[Candidate] = []

    def ranked(self) -> list[Scored]:
        """Returns the complete hypotheses, or without any those of the beam; the best first."""
        return self._complete or list(map(Scored, self._scores, self.texts))

    def first_needed_frame(self) -> int:
        """Returns the earliest frame that a hypothesis may still read."""
        return self.step - max((text.prefix.length for text in self.texts), default=0)

    def can_advance(self) -> bool:
        """Whether the search can take another step with the frames that have arrived so far.

        A stream must give the result of the whole recording. So the search waits for more frames
        whenever the step's outcome could depend on the recording's final length.
        """
        if not (self.texts and self.num_frames):
            return False
        if self.is_whole:  # all frames have arrived
            return True
        for hypothesis in self.texts:
            frame = self.step - hypothesis.prefix.length
            if frame + 1 >= self.num_frames:
                return False  # that frame may be the last, or is not there yet
            # The hypothesis has all the labels that the frames so far allow. That budget grows with
            # the recording, so forcing a blank here could be wrong once more frames arrive.
            if self.limits.is_spent(hypothesis.prefix.length, frame, self.num_frames):
                return False
        return True

    def begin_step(self) -> bool:
        """Computes each hypothesis's frame, and returns whether the step needs the joiner.

        If all paths are still skipping frames (TDT), the step ends here.
        """
        self.frames = [self.step - text.prefix.length for text in self.texts]
        if self.waiting is None or self.waiting.is_any_due():
            return True
        # A hypothesis at the last frame needs the full step, in which `stay` completes it.
        if self.is_whole and max(self.frames) + 1 == self.num_frames:
            return True
        self.waiting.pass_frame()
        self.step += 1
        return False

    def find_due(self, first_row: int) -> list[float]:
        """Selects the hypotheses that need the joiner and survive pruning; returns their scores.

        Sets `due` to their places, and `rows` to their joiner rows, which start at `first_row`.
        """
        # With durations, only the paths that have finished skipping frames count.
        scores = self._scores if self.waiting is None else self.waiting.due_parts()
        prune_threshold = max(self._scores[0] - self._rules.prune, _LOWEST)
        self.due = [place for place, score in enumerate(scores) if score >= prune_threshold]
        self.rows = range(first_row, first_row + len(self.due))
        return [scores[place] for place in self.due]

    def restrict(self, scores: np.ndarray, log_probs: np.ndarray) -> None:
        """Applies label limits and hotword bonuses to this beam's rows of `scores`, in place."""
        # If the longest hypothesis could have emitted all labels at its frame, none is at a limit.
        earliest_frame = min(self.frames)
        most_labels = self.step - earliest_frame
        bias, must_take_blank = self._rules.bias, self.limits.is_reached
        if bias is None and not must_take_blank(
            most_labels, most_labels, earliest_frame, self.num_frames
        ):
            return
        for row, place in zip(self.rows, self.due, strict=True):
            hypothesis, frame = self.texts[place], self.frames[place]
            if must_take_blank(
                hypothesis.prefix.length, hypothesis.count_at(frame), frame, self.num_frames
            ):
                scores[row] = -math.inf  # no further label; the blank is scored apart
            elif bias is not None:
                scores[row] += bias.gains(hypothesis.bias_state, log_probs[row])

    def stay(self, after_blank: list[float]) -> None:
        """Scores the hypotheses without a new label, and finishes those at the last frame.

        `after_blank` is the score of each joiner row after a blank.
        """
        texts, due_rows = self.texts, list(zip(self.due, self.rows, strict=True))
        if self.waiting is None:
            staying = [-math.inf] * len(texts)
            for place, row in due_rows:
                staying[place] = after_blank[row]
        else:
            staying = self.waiting.stay(due_rows, after_blank)

        # Staying at the last frame completes a hypothesis, and it leaves the beam.
        if self.is_whole and self.num_frames - 1 in self.frames:
            for place, frame in enumerate(self.frames):
                if frame == self.num_frames - 1:
                    self._finish(texts[place], staying[place])
                    staying[place] = -math.inf
                    if self.waiting is not None:
                        self.waiting.drop_staying(place)
        self._scores_without_label = staying

        # A prefix and its parent can reach the same labels in this step, one by staying and one by
        # a label. `merge` adds up the two.
        row_of: dict[Prefix | None, int] = {texts[place].prefix: row for place, row in due_rows}
        self._parent_rows = {
            place: row_of[text.prefix.parent]
            for place, text in enumerate(texts)
            if text.prefix.parent in row_of
        }

    def merge(self, scores: np.ndarray) -> None:
        """Initializes `candidates` with the hypotheses that emit no label, merging equal prefixes.

        If a label extends one hypothesis into another of the beam, its probability is added to the
        latter, and its entry in `scores` ``[rows, labels - 1]`` is set to -inf.
        """
        staying, self._arrivals = self._scores_without_label.copy(), {}
        for child, row in self._parent_rows.items():
            column = self.texts[child].prefix.label - 1  # the blank has no column
            score_from_parent = self._arrivals[child] = scores.item(row, column)
            staying[child] = add_log_probs(staying[child], score_from_parent)
            scores[row, column] = -math.inf
        self.candidates = [(-score, place, 0) for place, score in enumerate(staying)]

    def find_threshold(self, best_of_rows: list[float]) -> float:
        """Returns the pruning threshold, given the best label score of each joiner row.

        A candidate must be within `prune` of the best score, and among the `width` best known.
        """
        known_scores = best_of_rows[self.rows.start : self.rows.stop]
        # So far `candidates` holds the hypotheses that stay, with negated scores.
        known_scores += [-cost for cost, _, _ in self.candidates]
        known_scores.sort(reverse=True)
        best = max(known_scores[0], self._complete[0].score) if self._complete else known_scores[0]
        width = self._rules.width
        worst_in_beam = known_scores[width - 1] if len(known_scores) >= width else _LOWEST
        return max(best - self._rules.prune, worst_in_beam, _LOWEST)

    def select(self, threshold: float) -> None:
        """Keeps the `width` best `candidates` that reach `threshold`."""
        passing = [candidate for candidate in self.candidates if -candidate[0] >= threshold]
        passing.sort()
        self.candidates = passing[: self._rules.width]

    def find_extended(self) -> list[int]:
        """Returns the joiner rows whose label scores contribute to the current `candidates`."""
        extended = []
        for _, place, label in self.candidates:
            if label:
                extended.append(self.rows[self.due.index(place)])
            elif place in self._parent_rows:
                # A hypothesis that stays includes the path by a label from its parent; see `merge`.
                extended.append(self._parent_rows[place])
        return extended

    def end_step(self, log_probs: np.ndarray, durations: list[int]) -> None:
        """Makes the `candidates` the new beam, given each joiner row's log probs and duration."""
        previous_texts, parent_rows, first_row = self.texts, self._parent_rows, self.rows.start

        def emit(row: int, label: int, prefix: Prefix) -> Text:
            place = self.due[row - first_row]
            text, frame = previous_texts[place], self.frames[place]
            log_prob = log_probs.item(row, label)
            # See `_Trail`: this emission, the number of labels at its frame, and the earlier ones.
            trail = frame, durations[row], log_prob, text.count_at(frame) + 1, text.trail
            state = text.bias_state
            if (bias := self._rules.bias) is not None:
                state, _ = bias.advance(state, bias.texts[label])
            return Text(prefix, trail, state)

        texts, scores = [], []
        for cost, place, label in self.candidates:
            text = previous_texts[place]
            if label:
                text = emit(first_row + self.due.index(place), label, text.prefix.extend(label))
            # A merged hypothesis takes its parent's alignment if that has over half the mass.
            elif place in parent_rows and self._arrivals[place] > -cost - _LOG_2:
                text = emit(parent_rows[place], text.prefix.label, text.prefix)
            texts.append(text)
            scores.append(-cost)
        self.texts, self._scores = texts, scores
        if self.waiting is not None:
            self._split_scores_by_wait(self.waiting)
        if self._recombination is not None:
            self._recombine(self._recombination)
        self.step += 1

        # Stop early if all remaining hypotheses together cannot enter the n-best list.
        if len(self._complete) == self._rules.nbest and self.texts:
            remaining = float(np.logaddexp.reduce(self._scores))
            if remaining + self._rules.recovery < self._complete[-1].score:  # less than any result
                self.texts = []

    def _finish(self, text: Text, score: float) -> None:
        """Keeps a complete hypothesis, if it is among the best."""
        if self._rules.bias is not None:  # the end of the text may complete a hotword
            score += self._rules.bias.final_gain(text.bias_state)
        if score > -math.inf:
            ranked = sorted([*self._complete, Scored(score, text)], key=lambda each: -each.score)
            self._complete = ranked[: self._rules.nbest]

    def _split_scores_by_wait(self, waiting: Waiting) -> None:
        """Splits the score of each of the `candidates` by how long its paths must still wait."""
        parts = []
        for cost, place, label in self.candidates:
            if label:
                # A new label; the cost is its negated score.
                parts.append(waiting.after_label(self.rows[self.due.index(place)], -cost))
            elif place in self._parent_rows:
                # It stays, and its parent reaches the same labels by emitting the last one.
                parts.append(waiting.merged(place, self._parent_rows[place], self._arrivals[place]))
            else:
                parts.append(waiting.staying[place])
        waiting.parts = parts

    def _recombine(self, recombination: Recombination) -> None:
        """Drops each hypothesis for which a better one has the same last labels and frame."""
        alive = [text.prefix for text in self.texts]
        for text, (cost, old_place, label) in zip(self.texts, self.candidates, strict=True):
            if label and text.prefix in alive:
                # Only hypotheses with a new label compete, at equal frames and hotword states.
                place = self.frames[old_place], text.bias_state
                alive = recombination.enter(text.prefix, place, -cost, alive)
        if len(alive) < len(self.texts):
            kept = [place for place, text in enumerate(self.texts) if text.prefix in alive]
            self.texts = [self.texts[place] for place in kept]
            self._scores = [self._scores[place] for place in kept]
            if self.waiting is not None:
                self.waiting.parts = [self.waiting.parts[place] for place in kept]
