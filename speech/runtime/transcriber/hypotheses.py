"""The beam of one recording: merging, pruning and selecting hypotheses by the networks' scores.

A beam is a handful of hypotheses, for which a NumPy call costs more than a loop. So this module
works on lists, and leaves the arrays over the vocabulary to `numpy_beam`.

A hypothesis's *place* is its index in the beam. In a step it either emits a label or *stays*: it
keeps its labels, by a blank or a wait. It is *due* if the joiner runs for it; see `durations`.
Its *row* is then its index in the joiner's batch, and its *parent* is the hypothesis without its
last label. `Beam.texts` are the hypotheses, each a `Text`, whose `prefix` is its label sequence.

The search is alignment-length synchronous: a step either emits a label or passes a frame, so after
`step` steps, a hypothesis with u labels is at frame step - u.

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
        """Applies label limits and hotword bonuses to this beam's rows of `scores`, in place.

        Args:
            scores: ``[rows, labels - 1]``, of each due hypothesis extended by each label.
            log_probs: ``[rows, labels]``, the joiner's; only likely labels are checked for a bonus.
        """
        bias, must_take_blank = self._rules.bias, self.limits.is_reached
        # A shortcut. The worst case is the longest hypothesis, had it emitted all its labels in its
        # current frame. If even that is within the limits, all hypotheses are.
        earliest_frame = min(self.frames)
        most_labels = self.step - earliest_frame
        if bias is None and not must_take_blank(
            num_labels=most_labels,
            in_frame=most_labels,
            frame=earliest_frame,
            num_frames=self.num_frames,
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

        `after_blank` is the score of each joiner row after a blank. The results are stored for
        `merge`, the next part of the step, along with the hypotheses that it must merge.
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

        # If the beam holds both "ab" and its parent "a", two paths lead to "ab" in this step: "ab"
        # stays, or "a" emits "b". Note the parent's joiner row, so that `merge` can add them up.
        row_of: dict[Prefix | None, int] = {texts[place].prefix: row for place, row in due_rows}
        self._parent_rows = {
            place: row_of[text.prefix.parent]
            for place, text in enumerate(texts)
            if text.prefix.parent in row_of
        }

    def merge(self, scores: np.ndarray) -> None:
        """Initializes `candidates` with the hypotheses that emit no label, merging equal prefixes.

        `scores` ``[rows, labels - 1]`` rates each due hypothesis extended by each label. If the
        beam holds "a" and "ab", the probability of "a" + "b" is added to that of "ab", and its
        entry in `scores` is set to -inf, so that "ab" is a candidate only once. A candidate is the
        tuple (negated score, place, label), with the label 0 for none.
        """
        staying = self._scores_without_label.copy()
        self._arrivals = {}  # by place, the score of the path from the parent
        for child, row in self._parent_rows.items():
            column = self.texts[child].prefix.label - 1  # the blank has no column
            score_from_parent = self._arrivals[child] = scores.item(row, column)
            staying[child] = add_log_probs(staying[child], score_from_parent)
            scores[row, column] = -math.inf
        self.candidates = [(-score, place, 0) for place, score in enumerate(staying)]

    def find_threshold(self, best_of_rows: list[float]) -> float:
        """Returns a score below which no candidate can enter the next beam.

        A candidate must be within `prune` of the best score, and among the `width` best. Instead of
        sorting all extensions, this bounds the latter from a subset: the best extension of each
        joiner row (`best_of_rows`, for all beams), and the hypotheses that stay.
        """
        known_scores = best_of_rows[self.rows.start : self.rows.stop]
        known_scores += [-cost for cost, _, _ in self.candidates]  # so far only those that stay
        known_scores.sort(reverse=True)
        best = known_scores[0]
        if self._complete:  # finished hypotheses, the best first
            best = max(best, self._complete[0].score)
        width = self._rules.width
        worst_in_beam = known_scores[width - 1] if len(known_scores) >= width else _LOWEST
        # `_LOWEST` is finite, so that a score of -inf never passes.
        return max(best - self._rules.prune, worst_in_beam, _LOWEST)

    def select(self, threshold: float) -> None:
        """Keeps the `width` best `candidates` that reach `threshold`; each begins with its cost."""
        passing = [candidate for candidate in self.candidates if -candidate[0] >= threshold]
        passing.sort()
        self.candidates = passing[: self._rules.width]

    def find_extended(self) -> list[int]:
        """Returns the joiner rows of the hypotheses that some candidate extends by a label.

        Only these need exact language model scores, since a blank gets none.
        """
        extended = []
        for _, place, label in self.candidates:
            if label:
                extended.append(self.rows[self.due.index(place)])
            elif place in self._parent_rows:
                # A hypothesis that stays includes the path by a label from its parent; see `merge`.
                extended.append(self._parent_rows[place])
        return extended

    def end_step(self, log_probs: np.ndarray, durations: list[int]) -> None:
        """Makes the selected `candidates` the new beam, and empties it if the search is decided.

        Args:
            log_probs: ``[rows, labels]``, the joiner's output in this step.
            durations: the likeliest duration of each joiner row, in frames.
        """
        texts, scores = [], []
        for cost, place, label in self.candidates:
            text, score = self.texts[place], -cost
            if label:
                row = self.rows[self.due.index(place)]
                text = self._emit(row, text.prefix.extend(label), log_probs, durations)
            elif place in self._parent_rows and self._arrivals[place] > score - _LOG_2:
                # "ab" was reached by staying, and also from "a" by "b". It keeps one alignment:
                # here that from its parent, since this path has over half of the probability.
                text = self._emit(self._parent_rows[place], text.prefix, log_probs, durations)
            texts.append(text)
            scores.append(score)
        self.texts, self._scores = texts, scores
        if self.waiting is not None:
            self._split_scores_by_wait(self.waiting)
        if self._recombination is not None:
            self._recombine(self._recombination)
        self.step += 1

        # Stop early if all remaining hypotheses together cannot enter the n-best list, even with
        # what language models and hotwords may still add (`recovery`).
        if len(self._complete) == self._rules.nbest and self.texts:
            remaining = float(np.logaddexp.reduce(self._scores))
            if remaining + self._rules.recovery < self._complete[-1].score:
                self.texts = []

    def _emit(self, row: int, prefix: Prefix, log_probs: np.ndarray, durations: list[int]) -> Text:
        """Returns the hypothesis of the joiner's `row`, extended by the last label of `prefix`.

        The label's frame, duration and log probability are recorded, for the words' times and
        confidences. `log_probs` and `durations` hold those of all joiner rows.
        """
        place = self.due[row - self.rows.start]
        parent, frame = self.texts[place], self.frames[place]
        log_prob = log_probs.item(row, prefix.label)
        labels_in_frame = parent.count_at(frame) + 1
        trail = frame, durations[row], log_prob, labels_in_frame, parent.trail  # a linked list
        bias_state = parent.bias_state  # of hotword matching
        if (bias := self._rules.bias) is not None:
            bias_state, _ = bias.advance(bias_state, bias.texts[prefix.label])
        return Text(prefix, trail, bias_state)

    def _finish(self, text: Text, score: float) -> None:
        """Keeps a complete hypothesis, if it is among the best."""
        if self._rules.bias is not None:  # the end of the text may complete a hotword
            score += self._rules.bias.final_gain(text.bias_state)
        if score > -math.inf:
            ranked = sorted([*self._complete, Scored(score, text)], key=lambda each: -each.score)
            self._complete = ranked[: self._rules.nbest]

    def _split_scores_by_wait(self, waiting: Waiting) -> None:
        """Splits the score of each of the `candidates` by how long its paths must still wait.

        In a TDT, the alignments of one text may have predicted different durations. Afterwards,
        ``waiting.parts[i][w]`` is the log probability of those of candidate i that skip w more
        frames before they need the joiner again.
        """
        parts = []
        for cost, place, label in self.candidates:
            if label:
                row = self.rows[self.due.index(place)]  # which has the new label's durations
                parts.append(waiting.after_label(row, score=-cost))
            elif place in self._parent_rows:
                # It stays, and its parent reaches the same labels by emitting the last one.
                parent_row, score_from_parent = self._parent_rows[place], self._arrivals[place]
                parts.append(waiting.merged(place, parent_row, score_from_parent))
            else:
                parts.append(waiting.staying[place])
        waiting.parts = parts

    def _recombine(self, recombination: Recombination) -> None:
        """Drops each hypothesis for which a better one emitted the same last labels at its frame.

        Two such hypotheses, like "well, I think" and "well I think", would go on alike, so one only
        wastes room in the beam. `recombination.enter` returns the prefixes without the loser.
        """
        alive = [text.prefix for text in self.texts]
        for text, (cost, old_place, label) in zip(self.texts, self.candidates, strict=True):
            if label and text.prefix in alive:
                # Only hypotheses with a new label compete, at equal frames and hotword states.
                frame_and_state = self.frames[old_place], text.bias_state
                alive = recombination.enter(text.prefix, frame_and_state, -cost, alive)
        if len(alive) < len(self.texts):
            kept = [place for place, text in enumerate(self.texts) if text.prefix in alive]
            self.texts = [self.texts[place] for place in kept]
            self._scores = [self._scores[place] for place in kept]
            if self.waiting is not None:
                self.waiting.parts = [self.waiting.parts[place] for place in kept]
