"""Streaming alignment-length synchronous beam search on the host.

Gives the n-best lists of `speech.decoding.beam` with a different order of work.  Prefixes are nodes
of a tree that caches network outputs.  A language model with a positive weight can only lower a
label's score, so the score without it is an upper bound, and it is evaluated only for prefixes
whose labels survive under that bound.  With durations, networks run only for the hypotheses that
are due; `durations` explains that.

With `prune`, paths that far below the best hypothesis are dropped, which the search in JAX does not
do; infinity gives its results.

A beam is a handful of hypotheses, for which a call of NumPy costs more than a loop. So only what
has an entry for each label is an array.
"""

import functools
import math
import sys
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

from . import durations as timing
from . import label_limits
from .durations import Emission
from .greedy import Hypothesis
from .label_limits import LabelLimits
from .networks import Runnable, StepNetwork
from .prefixes import Prefix, Recombination, Rows, Table
from .scorers import Fused as Fused
from .scorers import InternalRatio, TextBias, weigh

ROWS = 8  # of the tables, for each hypothesis
_LOWEST = -sys.float_info.max  # bounds a threshold, so that a score of -inf never passes it

_ByWait = list[float]  # an entry for each number of steps left to wait, from 0 on


class _Trail(NamedTuple):
    """Emissions as a linked list, the last first, so that a further one copies none."""

    last: Emission
    in_frame: int  # labels at its frame, itself included
    before: "_Trail | None"


class _Text(NamedTuple):
    """The labels of a hypothesis."""

    prefix: Prefix
    trail: _Trail | None = None  # on the likeliest alignment, as far as merges tell
    bias_state: Hashable = ""

    def count_at(self, frame: int) -> int:
        """Returns how many labels were emitted at `frame`, which is the latest or a later one."""
        return self.trail.in_frame if self.trail and self.trail.last.frame == frame else 0

    def emissions(self) -> list[Emission]:
        """Returns how each label was emitted."""
        emissions, trail = [], self.trail
        while trail is not None:
            emissions.append(trail.last)
            trail = trail.before
        return emissions[::-1]


class _Complete(NamedTuple):
    score: float
    text: _Text


class _Joined(NamedTuple):
    """The joiner's verdict on the hypotheses that are due; each field has an entry for each."""

    places: list[int]  # in the beam
    rows: list[int]  # in the tables
    log_probs: np.ndarray  # [due, labels], the blank first
    scores: np.ndarray  # [due, labels - 1], with each label but without the `Fused` models
    durations: list[int]  # the likeliest
    after_blank: list[_ByWait]  # log probabilities
    after_label: list[_ByWait]


class _Choice(NamedTuple):
    """The next beam, best first. A hypothesis either stays as it is, or takes a label."""

    sources: list[int]  # places in the old beam
    labels: list[int]  # 0 for one that stays
    scores: list[float]
    arrivals: dict[int, float]  # by its old place, what a hypothesis has gained from its parent


class BeamSearch:
    """Finds the label sequences of the largest total probability.

    Args:
        predictor: the predictor.
        joiner: the joiner.
        beam: hypotheses kept at each alignment length.
        nbest: sequences to find.
        models: language models.
        length_reward: added for each label.
        prune: how far below the best hypothesis others are dropped, in nats.
        max_symbols_per_frame: labels after which a blank is forced; see `label_limits` for None.
        durations: if given, the joiner's second output has the log probabilities of moving on by
            each of these numbers of frames; see `durations`.
        all_durations: if False, each step takes only its likeliest duration. That saves most of
            the work: paths that differ only in timing mostly give the same text.
        context: if given, and only one sequence is to be found: of hypotheses that reach a frame
            with this many equal last labels, only the best goes on; see `prefixes.Recombination`.
        ratio: a language model that replaces the transducer's own.
        bias: hotwords.
        limit_untrained: whether a model that has learned nothing gets `label_limits.UNTRAINED`.
    """

    def __init__(
        self,
        predictor: StepNetwork,
        joiner: Runnable,
        *,
        beam: int = 16,
        nbest: int = 1,
        models: tuple[Fused, ...] = (),
        length_reward: float = 0.0,
        prune: float = math.inf,
        max_symbols_per_frame: int | None = None,
        durations: Sequence[int] | None = None,
        all_durations: bool = True,
        context: int | None = None,
        ratio: InternalRatio | None = None,
        bias: TextBias | None = None,
        limit_untrained: bool = False,
    ):
        self._limits, self._limit_untrained = LabelLimits(max_symbols_per_frame), limit_untrained
        self._joiner, self._beam, self._nbest = joiner, beam, nbest
        self._length_reward, self._prune = length_reward, prune
        self._ratio, self._bias = ratio, bias
        self._has_durations, self._durations = durations is not None, timing.check(durations)
        self._waits, self._all_durations = timing.find_waits(self._durations), all_durations
        self._recombination = Recombination(context) if context and nbest == 1 else None
        self._rows = Rows(ROWS * beam)
        self._predictor = Table(predictor, ROWS * beam)
        self._models = [
            Table(model.network, ROWS * beam, functools.partial(weigh, weight=model.weight))
            for model in models
        ]
        root = Prefix()
        self._rows.assign([root], [])
        # What every hypothesis that is due needs; a model of negative weight has no upper bound.
        self._needed, self._bounded = [self._predictor], []
        for table, model in zip(self._models, models, strict=True):
            (self._needed if model.weight < 0 else self._bounded).append(table)
        if ratio is not None:
            self._needed.append(Table(ratio.external, ROWS * beam))
        for table in self._needed + self._bounded:
            table.start(_rows([root])[0])
        # The beam: its texts, their scores, and the parts of these by wait; part 0 is due.
        self._texts, self._scores = [_Text(root)], [0.0]
        self._waiting: list[_ByWait] = [[0.0] + [-math.inf] * max(self._durations)]
        self._complete: list[_Complete] = []
        self._encoded = np.zeros((0, 0), np.float32)  # frames that hypotheses may still need
        self._first = 0  # index of the first of them
        self._step = 0

    def feed(self, encoded: np.ndarray, *, is_last: bool = False) -> None:
        """Consumes encoder vectors ``[frames, E]``; `is_last` marks the end of the recording."""
        lengths = [text.prefix.length for text in self._texts]
        behind = self._step - max(lengths, default=self._step) - self._first  # frames nobody needs
        kept = self._encoded[max(0, behind) :]
        self._first += len(self._encoded) - len(kept)
        self._encoded = np.concatenate([kept, encoded]) if len(kept) else encoded
        end = self._first + len(self._encoded)
        length = end if is_last else None
        if length == 0:
            self._complete, self._texts = self._ranked(), []
        while self._texts and (is_last or not self._needs_more_frames(end)):
            self._advance(length)

    def best(self, nbest: int = 1) -> list[Hypothesis]:
        """Returns the best sequences; before the end, those that the beam holds."""
        return [
            Hypothesis(text.prefix.labels(), [each.frame for each in text.emissions()], score)
            for score, text in self._ranked()[:nbest]
        ]

    def emissions(self) -> list[Emission]:
        """Returns how each label of the best sequence was emitted."""
        return self._ranked()[0].text.emissions()

    def _ranked(self) -> list[_Complete]:
        """Returns the complete hypotheses, or without any those of the beam; the best first."""
        held = map(_Complete, self._scores, self._texts)
        return sorted(self._complete or held, key=_loss)

    def _needs_more_frames(self, num_frames: int) -> bool:
        """Tells whether the next step depends on what follows the `num_frames` so far."""
        for text in self._texts:
            frame = self._step - text.prefix.length
            if frame + 1 >= num_frames:
                return True  # that frame may be the last, or is not there yet
            if self._limits.is_spent(text.prefix.length, frame, num_frames):
                return True  # the limit of labels depends on the length
        return False

    def _advance(self, length: int | None) -> None:
        """Extends every hypothesis by one step: a label, a blank or a wait. Keeps the best.

        All hypotheses have made `self._step` steps, so one with u labels is at frame step - u.
        `length` is the number of frames of the recording, None until its end is known.
        """
        prefixes = [text.prefix for text in self._texts]
        frames = [self._step - prefix.length for prefix in prefixes]
        # A hypothesis stays as it is if it waits, or takes a blank.
        staying = [[*parts[1:], -math.inf] for parts in self._waiting]
        if max(self._waiting)[0] == -math.inf and max(frames) + 1 != length:  # all just wait
            self._waiting = staying
            self._step += 1
            return
        joined = self._join(frames)
        blanks = joined.log_probs[:, 0].tolist()
        for place, blank, waits in zip(joined.places, blanks, joined.after_blank, strict=True):
            staying[place] = _add_path(staying[place], self._waiting[place][0] + blank, waits)
        stays = [functools.reduce(_add, parts) for parts in staying]
        for place, frame in enumerate(frames):
            if (
                frame + 1 == length
            ):  # staying at the last frame completes it, and it leaves the beam
                self._finish(self._texts[place], stays[place])
                stays[place], staying[place] = -math.inf, [-math.inf] * len(staying[place])

        # A prefix and its parent can reach the same labels in this step, one by staying and one by
        # a label. `_choose` adds up the two, for which it must know such pairs.
        due = {prefixes[place]: row for row, place in enumerate(joined.places)}
        parents = {
            place: due[prefix.parent]
            for place, prefix in enumerate(prefixes)
            if prefix.parent is not None and prefix.parent in due
        }
        choice = self._choose(stays, joined, parents)
        self._replace_beam(choice, staying, joined, parents, frames)
        if self._recombination is not None:
            self._recombine(self._recombination, choice.labels)
        self._remember()
        self._step += 1

        if len(self._complete) == self._nbest and self._texts:
            can_gain = self._models or self._ratio or self._bias
            recovery = label_limits.MAX_RECOVERY_NATS if can_gain else 0
            rest = functools.reduce(_add, self._scores)
            if rest + recovery < self._complete[-1].score:  # less than any of the results
                self._texts = []

    def _join(self, frames: list[int]) -> _Joined:
        """Runs the joiner for the hypotheses that are due, given the frames of all."""
        lowest = max(self._scores[0] - self._prune, _LOWEST)
        places = [place for place, parts in enumerate(self._waiting) if parts[0] >= lowest]
        if not places:
            nothing = np.zeros((0, 1))
            return _Joined([], [], nothing, nothing, [], [], [])
        rows = _rows([self._texts[place].prefix for place in places])
        for table in self._needed:
            table.catch_up(rows)

        encoded = self._encoded.take([frames[place] - self._first for place in places], axis=0)
        predicted = self._predictor.vectors.take(rows, axis=0)
        if self._ratio is not None:  # in the same call, which reads the weights once
            encoded = np.concatenate([encoded, np.tile(self._ratio.no_sound, (len(rows), 1))])
            predicted = np.tile(predicted, (2, 1))
        # With a ratio, the second half of the rows is the joiner's output without sound.
        all_log_probs, *more = self._joiner(encoded=encoded, predicted=predicted)
        log_probs = all_log_probs[: len(rows)]
        if self._limit_untrained and self._step == 0 and label_limits.is_untrained(log_probs[0]):
            self._limits = label_limits.UNTRAINED

        before = np.array([self._waiting[place][0] + self._length_reward for place in places])
        scores = before[:, None] + log_probs[:, 1:]
        if self._ratio is not None:
            external = self._needed[-1].vectors[rows]
            scores += self._ratio.gains(log_probs, external, all_log_probs[len(rows) :])
        num_frames = self._first + len(self._encoded)
        for row, place in enumerate(places):
            text, frame = self._texts[place], frames[place]
            if self._limits.is_reached(text.prefix.length, text.count_at(frame), frame, num_frames):
                scores[row] = -math.inf
            elif self._bias is not None:
                scores[row] += self._bias.gains(text.bias_state, log_probs[row])

        if not self._has_durations:
            no_wait = [[0.0]] * len(rows)
            return _Joined(places, rows, log_probs, scores, [0] * len(rows), no_wait, no_wait)
        of_durations = more[0][: len(rows)]
        if not self._all_durations:
            of_durations = timing.keep_likeliest(of_durations)
        return _Joined(
            places,
            rows,
            log_probs,
            scores,
            durations=[self._durations[index] for index in of_durations.argmax(axis=1).tolist()],
            after_blank=_by_wait(of_durations, self._waits.after_blank),
            after_label=_by_wait(of_durations, self._waits.after_label),
        )

    def _finish(self, text: _Text, score: float) -> None:
        """Keeps a complete hypothesis, if it is among the best."""
        if self._bias is not None:
            score += self._bias.final_gain(text.bias_state)
        if score > -math.inf:
            ranked = sorted([*self._complete, _Complete(score, text)], key=_loss)
            self._complete = ranked[: self._nbest]

    def _choose(self, staying: list[float], joined: _Joined, parents: dict[int, int]) -> _Choice:
        """Returns the best extensions, evaluating language models only where they matter.

        Args:
            staying: the score of each hypothesis if it takes no label.
            joined: the scores of labels.
            parents: by the place of a hypothesis, the row in `joined` of its parent, if it has one.
        """
        rows = joined.rows
        while True:
            stays, takes = staying.copy(), joined.scores.copy()
            for table in self._models if rows else ():
                takes += table.vectors.take(rows, axis=0)[:, 1:]
            # A label that leads to a hypothesis of the beam is added to that, and is no candidate
            # of its own.
            arrivals = {}
            for child, parent in parents.items():
                column = self._texts[child].prefix.label - 1
                arrivals[child] = takes.item(parent, column)
                stays[child] = _add(stays[child], arrivals[child])
                takes[parent, column] = -math.inf

            scores = np.concatenate([stays, takes.ravel()])  # [beam + due * (labels - 1)]
            kept = self._find_best(scores)
            sources, labels, extended = [], [], set()
            for index in kept.tolist():
                if index < len(stays):
                    source, label, parent = index, 0, parents.get(index)
                else:
                    parent, column = divmod(index - len(stays), takes.shape[1])
                    source, label = joined.places[parent], column + 1
                sources.append(source)
                labels.append(label)
                if parent is not None:
                    extended.add(rows[parent])
            # If a chosen score was only an upper bound, it is exact now: choose again.
            if not self._ask(extended, rows):
                return _Choice(sources, labels, scores[kept].tolist(), arrivals)

    def _find_best(self, scores: np.ndarray) -> np.ndarray:
        """Returns the indices of the scores that the beam keeps, the best first."""
        best = scores.item(scores.argmax())
        if self._complete:
            best = max(best, self._complete[0].score)
        (kept,) = (scores >= max(best - self._prune, _LOWEST)).nonzero()
        if len(kept) > self._beam:
            kept = kept[scores[kept].argpartition(-self._beam)[-self._beam :]]
        return kept[(-scores[kept]).argsort(kind="stable")]

    def _ask(self, chosen: set[int], rows: list[int]) -> bool:
        """Runs language models if the scores of `chosen` rows are only bounds; True if any ran."""
        behind = [table for table in self._bounded if not chosen.isdisjoint(table.behind)]
        for table in behind:
            # Memory-bound: one row costs as much as all, and the others will be needed.
            table.catch_up(rows)
        return bool(behind)

    def _replace_beam(
        self,
        choice: _Choice,
        staying: list[_ByWait],
        joined: _Joined,
        parents: dict[int, int],
        frames: list[int],
    ) -> None:
        """Makes the texts and the waits of the chosen hypotheses; the rest is as in `_advance`."""

        def emit(row: int, label: int) -> _Text:
            place = joined.places[row]
            text, frame = self._texts[place], frames[place]
            emission = Emission(frame, joined.durations[row], joined.log_probs.item(row, label))
            trail = _Trail(emission, text.count_at(frame) + 1, text.trail)
            state = text.bias_state
            if self._bias is not None:
                state, _ = self._bias.advance(state, self._bias.texts[label])
            return _Text(text.prefix.extend(label), trail, state)

        texts, waiting = [], []
        for source, label, score in zip(choice.sources, choice.labels, choice.scores, strict=True):
            text, parts = self._texts[source], staying[source]
            if label:
                row = joined.places.index(source)
                text, parts = emit(row, label), [score + wait for wait in joined.after_label[row]]
            elif source in parents:
                arrival, parent = choice.arrivals[source], parents[source]
                parts = _add_path(parts, arrival, joined.after_label[parent])
                # The alignment that has just emitted the last label may weigh more than the others.
                if arrival > score - math.log(2):
                    text = emit(parent, text.prefix.label)
            texts.append(text)
            waiting.append(parts)
        self._texts, self._scores, self._waiting = texts, choice.scores, waiting

    def _recombine(self, recombination: Recombination, labels: list[int]) -> None:
        """Drops the hypotheses that others have overtaken; `labels` are those just taken."""
        alive = [text.prefix for text in self._texts]
        for text, label, score in zip(self._texts, labels, self._scores, strict=True):
            if label and text.trail and text.prefix in alive:
                place = text.trail.last.frame, text.bias_state
                alive = recombination.enter(text.prefix, place, score, alive)
        if len(alive) < len(self._texts):
            kept = [place for place, text in enumerate(self._texts) if text.prefix in alive]
            self._texts = [self._texts[place] for place in kept]
            self._scores = [self._scores[place] for place in kept]
            self._waiting = [self._waiting[place] for place in kept]

    def _remember(self) -> None:
        """Gives every prefix of the beam its row in the tables."""
        prefixes = [text.prefix for text in self._texts]
        if None not in _rows(prefixes):
            return
        # A new row starts from its parent's state, so parents must keep theirs.
        keep = [prefix.parent for prefix in prefixes if prefix.parent is not None]
        new = self._rows.assign(prefixes, keep)
        rows, labels = _rows(new), [prefix.label for prefix in new]
        parents = _rows([prefix.parent for prefix in new if prefix.parent is not None])
        for table in self._needed + self._bounded:
            table.append(rows, parents, labels)


def _by_wait(of_durations: np.ndarray, waits: np.ndarray) -> list[_ByWait]:
    """Sums each row's log probabilities of durations ``[rows, durations]`` by wait."""
    return np.logaddexp.reduce(of_durations[:, :, None] + waits, axis=1).tolist()


def _add_path(parts: _ByWait, score: float, waits: _ByWait) -> _ByWait:
    """Adds a path of some `score` to the `parts` of another; `waits` are its log shares."""
    return [_add(part, score + wait) for part, wait in zip(parts, waits, strict=True)]


def _loss(path: _Complete) -> float:
    """Returns the negated score, a key that sorts the best hypothesis first."""
    return -path.score


def _add(left: float, right: float) -> float:
    """Computes log(exp left + exp right)."""
    if right > left:
        left, right = right, left
    return left if right == -math.inf else left + math.log1p(math.exp(right - left))


def _rows(prefixes: list[Prefix]) -> list[Any]:
    """Returns the row of each prefix in the tables of cached network outputs, or None."""
    return [prefix.row for prefix in prefixes]
