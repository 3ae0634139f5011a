"""Streaming alignment-length synchronous beam search on the host.

Gives the n-best lists of `speech.decoding.beam` with a different order of work.  Prefixes are nodes
of a tree that caches network outputs.  A language model with a positive weight can only lower a
label's score, so the score without it is an upper bound, and it is evaluated only for prefixes
whose labels survive under that bound.  With durations, networks run only for the hypotheses that
are due; `durations` explains that.

With `prune`, paths that far below the best hypothesis are dropped, which the search in JAX does not
do; infinity gives its results.
"""

import itertools
import math
from collections.abc import Hashable, Sequence
from typing import NamedTuple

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


class _Text(NamedTuple):
    """The labels of a hypothesis."""

    prefix: Prefix
    emissions: tuple[Emission, ...] = ()  # on the likeliest alignment, as far as merges tell
    bias_state: Hashable = ""


class _Complete(NamedTuple):
    score: float
    text: _Text


class _Joined(NamedTuple):
    """The joiner's verdict on the hypotheses that are due; each array has a row for each."""

    places: np.ndarray  # in the beam
    log_probs: np.ndarray  # [due, labels], the blank first
    of_durations: np.ndarray  # [due, durations]
    scores: np.ndarray  # [due, labels - 1], with each label but without the `Fused` models


class _Choice(NamedTuple):
    """The next beam, best first. A hypothesis either stays as it is, or takes a label."""

    sources: list[int]  # places in the old beam
    labels: list[int]  # 0 for one that stays
    scores: np.ndarray  # [beam]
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
        self._models = [(Table(model.network, ROWS * beam), model.weight) for model in models]
        root = Prefix()
        self._rows.assign([root], [])
        # What every hypothesis that is due needs; a model of negative weight has no upper bound.
        self._needed = [self._predictor, *(table for table, weight in self._models if weight < 0)]
        if ratio is not None:
            self._needed.append(Table(ratio.external, ROWS * beam))
        self._tables = [*self._needed, *(table for table, weight in self._models if weight >= 0)]
        for table in self._tables:
            table.start(_rows([root])[0])
        # The beam: its texts, their scores, and the parts of these by the steps left to wait.
        self._texts, self._scores = [_Text(root)], np.zeros(1)
        # [beam, waits]; column 0 is the part that is due.
        self._waiting = np.where(np.arange(max(self._durations) + 1), -math.inf, 0.0)[None]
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
        while self._texts:
            needed = self._step - min(text.prefix.length for text in self._texts)
            if length is None and needed + 1 >= end:
                break  # that frame may be the last, or is not there yet
            if length is None and any(self._is_spent(text.prefix, end) for text in self._texts):
                break  # the limit of labels depends on the length
            self._advance(length)

    def best(self, nbest: int = 1) -> list[Hypothesis]:
        """Returns the best sequences; before the end, those that the beam holds."""
        return [
            Hypothesis(text.prefix.labels(), [emission.frame for emission in text.emissions], score)
            for score, text in self._ranked()[:nbest]
        ]

    def emissions(self) -> list[Emission]:
        """Returns how each label of the best sequence was emitted."""
        return list(self._ranked()[0].text.emissions)

    def _ranked(self) -> list[_Complete]:
        """Returns the complete hypotheses, or without any those of the beam; the best first."""
        held = map(_Complete, self._scores.tolist(), self._texts)
        return sorted(self._complete or held, key=_loss)

    def _is_spent(self, prefix: Prefix, num_frames: int) -> bool:
        """Tells whether `num_frames` are too few to allow a hypothesis another label."""
        return self._limits.is_spent(prefix.length, self._step - prefix.length, num_frames)

    def _advance(self, length: int | None) -> None:
        """Extends every hypothesis by one step: a label, a blank or a wait. Keeps the best.

        All hypotheses have made `self._step` steps, so one with u labels is at frame step - u.
        `length` is the number of frames of the recording, None until its end is known.
        """
        prefixes = [text.prefix for text in self._texts]
        frames = self._step - np.array([prefix.length for prefix in prefixes])
        if self._waiting[:, 0].max() == -math.inf and frames.max() + 1 != length:  # all just wait
            self._waiting = np.roll(self._waiting, -1, axis=1)
            self._step += 1
            return
        joined = self._join(_rows(prefixes), frames)

        # A hypothesis stays as it is if it waits, or takes a blank.
        staying = np.full_like(self._waiting, -math.inf)
        staying[:, :-1] = self._waiting[:, 1:]
        blanks = self._waiting[joined.places, :1] + joined.log_probs[:, :1]
        after_blank = blanks + _by_wait(joined.of_durations, self._waits.after_blank)
        staying[joined.places] = np.logaddexp(staying[joined.places], after_blank)
        if length is not None:  # staying at the last frame completes it, and it leaves the beam
            for place in np.flatnonzero(frames == length - 1):
                self._finish(self._texts[place], float(np.logaddexp.reduce(staying[place])))
                staying[place] = -math.inf

        # A prefix and its parent can reach the same labels in this step, one by staying and one by
        # a label. `_choose` adds up the two, for which it must know such pairs.
        due = {prefixes[place]: row for row, place in enumerate(joined.places.tolist())}
        parents = {
            place: due[prefix.parent]
            for place, prefix in enumerate(prefixes)
            if prefix.parent is not None and prefix.parent in due
        }
        choice = self._choose(np.logaddexp.reduce(staying, axis=1), joined, parents)
        self._replace_beam(choice, staying, joined, parents, frames)
        if self._recombination is not None:
            self._recombine(self._recombination, choice.labels)
        self._remember()
        self._step += 1

        if len(self._complete) == self._nbest and self._texts:
            can_gain = self._models or self._ratio or self._bias
            recovery = label_limits.MAX_RECOVERY_NATS if can_gain else 0
            rest = np.logaddexp.reduce(self._scores)
            if rest + recovery < self._complete[-1].score:  # less than any of the results
                self._texts = []

    def _join(self, rows: np.ndarray, frames: np.ndarray) -> _Joined:
        """Runs the joiner for the hypotheses that are due, given the rows and frames of all."""
        due_scores = self._waiting[:, 0]
        is_likely = due_scores >= self._scores[0] - self._prune
        places = np.flatnonzero(is_likely & (due_scores > -math.inf))
        if not len(places):
            nothing = np.zeros((0, 1))
            return _Joined(places, nothing, np.zeros((0, len(self._durations))), nothing)
        rows = rows[places]
        for table in self._needed:
            if table.is_behind[rows].any():
                table.catch_up(rows[table.is_behind[rows]])

        encoded, predicted = (
            self._encoded[frames[places] - self._first],
            self._predictor.vectors[rows],
        )
        if self._ratio is not None:  # in the same call, which reads the weights once
            encoded = np.concatenate([encoded, np.tile(self._ratio.no_sound, (len(rows), 1))])
            predicted = np.tile(predicted, (2, 1))
        # With a ratio, the second half of the rows is the joiner's output without sound.
        all_log_probs, *more = self._joiner(encoded=encoded, predicted=predicted)
        log_probs = all_log_probs[: len(rows)]
        of_durations = more[0][: len(rows)] if self._has_durations else np.zeros((len(rows), 1))
        if not self._all_durations:
            of_durations = timing.keep_likeliest(of_durations)
        if self._limit_untrained and self._step == 0 and label_limits.is_untrained(log_probs[0]):
            self._limits = label_limits.UNTRAINED

        scores = (due_scores[places, None] + self._length_reward) + log_probs[:, 1:]
        if self._ratio is not None:
            external = self._needed[-1].vectors[rows]
            scores += self._ratio.gains(log_probs, external, all_log_probs[len(rows) :])
        for row, place in enumerate(places.tolist()):
            text = self._texts[place]
            if self._is_at_limit(text, int(frames[place])):
                scores[row] = -math.inf
            elif self._bias is not None:
                scores[row] += self._bias.gains(text.bias_state, log_probs[row])
        return _Joined(places, log_probs, of_durations, scores)

    def _is_at_limit(self, text: _Text, frame: int) -> bool:
        """Tells whether a hypothesis must take a blank at its `frame`."""
        recent = itertools.takewhile(lambda last: last.frame == frame, reversed(text.emissions))
        num_frames = self._first + len(self._encoded)
        return self._limits.is_reached(text.prefix.length, len(list(recent)), frame, num_frames)

    def _finish(self, text: _Text, score: float) -> None:
        """Keeps a complete hypothesis, if it is among the best."""
        if self._bias is not None:
            score += self._bias.final_gain(text.bias_state)
        if score > -math.inf:
            ranked = sorted([*self._complete, _Complete(score, text)], key=_loss)
            self._complete = ranked[: self._nbest]

    def _choose(self, staying: np.ndarray, joined: _Joined, parents: dict[int, int]) -> _Choice:
        """Returns the best extensions, evaluating language models only where they matter.

        Args:
            staying: ``[beam]``, the score of each hypothesis if it takes no label.
            joined: the scores of labels.
            parents: by the place of a hypothesis, the row in `joined` of its parent, if it has one.
        """
        rows = _rows([self._texts[place].prefix for place in joined.places.tolist()])
        while True:
            stays, takes = staying.copy(), joined.scores.copy()
            for table, weight in self._models if len(rows) else ():
                takes += weigh(table.vectors[rows, 1:], weight)
            # A label that leads to a hypothesis of the beam is added to that, and is no candidate
            # of its own.
            arrivals = {}
            for child, parent in parents.items():
                column = self._texts[child].prefix.label - 1
                arrivals[child] = float(takes[parent, column])
                stays[child] = _add(float(stays[child]), arrivals[child])
                takes[parent, column] = -math.inf

            scores = np.concatenate([stays, takes.reshape(-1)])  # [beam + due * (labels - 1)]
            kept = self._find_best(scores)
            is_label = kept >= len(stays)
            due_rows, columns = np.divmod(kept[is_label] - len(stays), takes.shape[1])
            merged = [parents[place] for place in kept[~is_label].tolist() if place in parents]
            # If a chosen score was only an upper bound, it is exact now: choose again.
            if not self._ask(rows[[*due_rows.tolist(), *merged]], rows):
                break
        sources, labels = kept.copy(), np.zeros_like(kept)
        sources[is_label], labels[is_label] = joined.places[due_rows], columns + 1
        return _Choice(sources.tolist(), labels.tolist(), scores[kept], arrivals)

    def _find_best(self, scores: np.ndarray) -> np.ndarray:
        """Returns the indices of the scores that the beam keeps, the best first."""
        best = max([float(scores.max()), *(path.score for path in self._complete[:1])])
        # Finite even without pruning, so that a score of -inf is never kept.
        lowest = max(best - self._prune, np.finfo(scores.dtype).min)
        kept = np.flatnonzero(scores >= lowest)
        if len(kept) > self._beam:
            kept = kept[np.argpartition(scores[kept], -self._beam)[-self._beam :]]
        return kept[np.argsort(-scores[kept], kind="stable")]

    def _ask(self, chosen: np.ndarray, rows: np.ndarray) -> bool:
        """Runs language models if the scores of `chosen` rows are only bounds; True if any ran."""
        behind = [table for table, _ in self._models if table.is_behind[chosen].any()]
        for table in behind:
            # Memory-bound: one row costs as much as all, and the others will be needed.
            table.catch_up(rows[table.is_behind[rows]])
        return bool(behind)

    def _replace_beam(
        self,
        choice: _Choice,
        staying: np.ndarray,
        joined: _Joined,
        parents: dict[int, int],
        frames: np.ndarray,
    ) -> None:
        """Makes the texts and the waits of the chosen hypotheses; the rest is as in `_advance`."""
        after_label = _by_wait(joined.of_durations, self._waits.after_label)
        due_rows = {place: row for row, place in enumerate(joined.places.tolist())}

        def emit(row: int, label: int) -> _Text:
            place = joined.places[row]
            prefix, emissions, state = self._texts[place]
            duration = self._durations[int(joined.of_durations[row].argmax())]
            emission = Emission(int(frames[place]), duration, float(joined.log_probs[row, label]))
            if self._bias is not None:
                state, _ = self._bias.advance(state, self._bias.texts[label])
            return _Text(prefix.extend(label), (*emissions, emission), state)

        texts, waiting = [], staying[choice.sources]
        for place, (source, label) in enumerate(zip(choice.sources, choice.labels, strict=True)):
            text, score = self._texts[source], choice.scores[place]
            if label:
                text = emit(due_rows[source], label)
                waiting[place] = score + after_label[due_rows[source]]
            elif source in parents:
                arrival, parent = choice.arrivals[source], parents[source]
                waiting[place] = np.logaddexp(waiting[place], arrival + after_label[parent])
                # The alignment that has just emitted the last label may weigh more than the others.
                if arrival > score - math.log(2):
                    text = emit(parent, text.prefix.label)
            texts.append(text)
        self._texts, self._scores, self._waiting = texts, choice.scores, waiting

    def _recombine(self, recombination: Recombination, labels: list[int]) -> None:
        """Drops the hypotheses that others have overtaken; `labels` are those just taken."""
        alive = [text.prefix for text in self._texts]
        for text, label, score in zip(self._texts, labels, self._scores.tolist(), strict=True):
            if label and text.prefix in alive:
                place = text.emissions[-1].frame, text.bias_state
                alive = recombination.enter(text.prefix, place, score, alive)
        if len(alive) < len(self._texts):
            kept = [place for place, text in enumerate(self._texts) if text.prefix in alive]
            self._texts = [self._texts[place] for place in kept]
            self._scores, self._waiting = self._scores[kept], self._waiting[kept]

    def _remember(self) -> None:
        """Gives every prefix of the beam its row in the tables."""
        prefixes = [text.prefix for text in self._texts]
        if all(prefix.row is not None for prefix in prefixes):
            return
        # A new row starts from its parent's state, so parents must keep theirs.
        keep = [prefix.parent for prefix in prefixes if prefix.parent is not None]
        new = self._rows.assign(prefixes, keep)
        parents = _rows([prefix.parent for prefix in new if prefix.parent is not None])
        labels = np.array([prefix.label for prefix in new])
        for table in self._tables:
            table.append(_rows(new), parents, labels)


def _by_wait(of_durations: np.ndarray, waits: np.ndarray) -> np.ndarray:
    """Sums log probabilities of durations ``[rows, durations]`` by wait, to ``[rows, waits]``."""
    return np.logaddexp.reduce(of_durations[:, :, None] + waits, axis=1)


def _loss(path: _Complete) -> float:
    """Returns the negated score, a key that sorts the best hypothesis first."""
    return -path.score


def _add(left: float, right: float) -> float:
    """Computes log(exp left + exp right)."""
    if right > left:
        left, right = right, left
    return left if right == -math.inf else left + math.log1p(math.exp(right - left))


def _rows(prefixes: list[Prefix]) -> np.ndarray:
    """Returns the row of each prefix in the tables of cached network outputs, ``[prefixes]``."""
    return np.array([prefix.row for prefix in prefixes], int)
