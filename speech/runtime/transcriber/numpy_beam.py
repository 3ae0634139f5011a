"""Streaming alignment-length synchronous beam search on the host.

Gives the n-best lists of `speech.decoding.beam` with a different order of work.  Prefixes are nodes
of a tree that caches network outputs.  A language model with a positive weight can only lower a
label's score, so the score without it is an upper bound, and it is evaluated only for prefixes
whose labels survive under that bound.  With durations, networks run only for the hypotheses that
are due; `durations` explains that.

With `prune`, paths that far below the best hypothesis are dropped, which the search in JAX does not
do; infinity gives its results.

The recordings of a batch make their steps together, so that one call of each network, and of each
array operation, serves all of them. Each has its own `hypotheses.Beam`, which no other affects.

A hypothesis is *due* if the joiner runs for it in this step; it *waits* while it skips frames by
a predicted duration. `Beam.texts` are the hypotheses, and a *place* is an index into them. A
hypothesis has two kinds of *row*: one in the joiner's batch, and a *table row* in each `Table`,
which caches a network's output and state by prefix. A table row is *behind* until `catch_up` has
run the network on its last label. `ratio` is a density ratio with the transducer's internal
language model, and `bias` gives hotwords a bonus.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from . import durations as timing
from . import label_limits
from .durations import Emission, Waiting
from .frame_buffer import FrameBuffer
from .hypotheses import Beam, Rules
from .label_limits import LabelLimits
from .networks import Runnable, StepNetwork
from .numpy_greedy import Hypothesis
from .prefixes import Prefix, Rows, Table
from .scorers import Fused as Fused
from .scorers import InternalRatio, TextBias, weigh

# Rows of the tables. A hypothesis needs one for itself and one for its parent; others are a cache.
_ROWS_PER_HYPOTHESIS = 4


class _Joined(NamedTuple):
    """The joiner's output in one step, with a row for each hypothesis that it ran for."""

    table_rows: list[int]
    log_probs: np.ndarray  # [rows, labels], the blank first
    after_blank: list[float]  # scores with the blank
    scores: np.ndarray  # [rows, labels - 1], with each label but without the `Fused` models
    durations: list[int]  # the likeliest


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
        batch: number of recordings.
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
        batch: int = 1,
    ):
        """Creates a beam for each recording, and the tables of cached network outputs."""
        self._joiner, self._ratio, self._length_reward = joiner, ratio, length_reward
        self._limit_untrained, self._all_durations = limit_untrained, all_durations
        self._has_durations = durations is not None
        self._durations = timing.check(durations)
        self._waits = timing.find_waits(self._durations)

        # Language models and hotwords can raise a score again, so stopping early needs a margin.
        recovery = label_limits.MAX_RECOVERY_NATS if models or ratio or bias else 0.0
        # Recombination drops runners-up, which an n-best list needs.
        recombination_context = context if nbest == 1 else None
        rules = Rules(beam, nbest, prune, recovery, recombination_context, bias)
        limits = LabelLimits(max_symbols_per_frame)
        self._beams: list[Beam] = []
        for _ in range(batch):
            waiting = Waiting(max(self._durations)) if self._has_durations else None
            self._beams.append(Beam(rules, limits, waiting))
        self._encoded = FrameBuffer(batch)
        self._create_tables(predictor, models, num_rows=_ROWS_PER_HYPOTHESIS * beam * (batch + 1))

    def _create_tables(
        self, predictor: StepNetwork, models: tuple[Fused, ...], num_rows: int
    ) -> None:
        """Creates a cache for the predictor and each language model, holding the empty prefix.

        A prefix has the same row in all tables. An eager table is filled for every due hypothesis.
        A lazy one is filled only for those that survive with the upper bound 0 for its scores.
        """
        self._rows = Rows(num_rows)
        self._predictor = Table(predictor, num_rows)
        self._models: list[Table] = []
        self._eager_tables = [self._predictor]
        self._lazy_tables: list[Table] = []
        for model in models:
            table = Table(model.network, num_rows, functools.partial(weigh, weight=model.weight))
            self._models.append(table)
            if model.weight < 0:  # its weighted log probabilities have no upper bound
                self._eager_tables.append(table)
            else:
                self._lazy_tables.append(table)
        if self._ratio is not None:
            # Last, where `_join` expects it.
            self._eager_tables.append(Table(self._ratio.external, num_rows))

        empty_prefixes = [beam.texts[0].prefix for beam in self._beams]
        self._rows.assign(empty_prefixes, keep=[])
        for table in self._eager_tables + self._lazy_tables:
            table.start(*_rows(empty_prefixes))

    def feed(self, *encoded: np.ndarray, is_last: bool = False) -> None:
        """Buffers each recording's next encoder vectors, and searches as far as they allow.

        Args:
            *encoded: ``[frames, E]`` for each recording.
            is_last: whether the recordings end here.
        """
        self._encoded.extend(encoded, [beam.first_needed_frame() for beam in self._beams])
        for index, beam in enumerate(self._beams):
            # Dropping old frames has moved the others within the buffer.
            beam.offset = self._encoded.offsets[index]
            beam.num_frames = self._encoded.lengths[index]
            beam.is_whole = is_last

        beams = self._beams
        while beams := [beam for beam in beams if beam.can_advance()]:
            # If all paths of a beam skip this frame, `begin_step` advances it and returns False.
            if needing_joiner := [beam for beam in beams if beam.begin_step()]:
                self._advance(needing_joiner)

    def best(self, nbest: int = 1, recording: int = 0) -> list[Hypothesis]:
        """Returns the best sequences of a recording; before the end, those that its beam holds."""
        return [
            Hypothesis(text.prefix.labels(), [each.frame for each in text.emissions()], score)
            for score, text in self._beams[recording].ranked()[:nbest]
        ]

    def emissions(self, recording: int = 0) -> list[Emission]:
        """Returns how each label of a recording's best sequence was emitted."""
        return self._beams[recording].ranked()[0].text.emissions()

    def _advance(self, beams: list[Beam]) -> None:
        """Extends every hypothesis by one step: a label, a blank or a wait. Keeps the best."""
        joined = self._join(beams)
        for beam in beams:
            beam.restrict(joined.scores, joined.log_probs)  # label limits and hotword bonuses
            beam.stay(joined.after_blank)  # scores the hypotheses that emit no label
        # Select with upper bounds for missing language model scores; repeat until all are exact.
        undecided = beams
        while undecided:
            self._select_candidates(undecided, joined)
            undecided = self._run_language_models(undecided, joined.table_rows)
        for beam in beams:
            beam.end_step(joined.log_probs, joined.durations)
        self._assign_table_rows()

    def _join(self, beams: list[Beam]) -> _Joined:
        """Runs the joiner in one batch for all due hypotheses, and scores their extensions.

        The result has a row per hypothesis: its score after a blank, and after each label. The
        fused language models are not included yet.
        """
        scores_before, due_prefixes, encoder_rows = [], [], []
        for beam in beams:
            scores_before += beam.find_due(first_row=len(due_prefixes))
            for place in beam.due:
                due_prefixes.append(beam.texts[place].prefix)
                encoder_rows.append(beam.offset + beam.frames[place])
        if not due_prefixes:  # all paths are skipping frames, or were pruned
            nothing = np.zeros((0, 1))
            return _Joined([], nothing, [], nothing, [])
        table_rows = _rows(due_prefixes)
        for table in self._eager_tables:
            table.catch_up(table_rows)  # runs the network for prefixes that it has not seen

        num_due = len(table_rows)
        encoded = self._encoded.vectors.take(encoder_rows, axis=0)
        predicted = self._predictor.vectors.take(table_rows, axis=0)
        if self._ratio is not None:
            # The internal language model is the joiner without audio. It gets a second half of the
            # batch, so that the weights are read only once.
            encoded = np.concatenate([encoded, np.tile(self._ratio.no_sound, (num_due, 1))])
            predicted = np.tile(predicted, (2, 1))
        all_log_probs, *extra_outputs = self._joiner(encoded=encoded, predicted=predicted)
        log_probs = all_log_probs[:num_due]
        if self._limit_untrained:
            _limit_labels_if_untrained(beams, log_probs)

        prefix_scores = np.array(scores_before)
        after_blank = (prefix_scores + log_probs[:, 0]).tolist()
        after_label = (prefix_scores + self._length_reward)[:, None] + log_probs[:, 1:]
        if self._ratio is not None:
            external = self._eager_tables[-1].vectors[table_rows]  # the ratio's language model
            without_audio = all_log_probs[num_due:]
            after_label += self._ratio.gains(log_probs, external, without_audio)
        durations = [0] * num_due
        if self._has_durations:
            duration_log_probs = extra_outputs[0][:num_due]
            durations = self._distribute_waits(beams, duration_log_probs)
        return _Joined(table_rows, log_probs, after_blank, after_label, durations)

    def _distribute_waits(self, beams: list[Beam], log_probs: np.ndarray) -> list[int]:
        """Tells the beams how many frames each due hypothesis will skip, with what probability.

        `log_probs` ``[rows, durations]`` are the joiner's. A label of duration 2 leaves two frames
        to skip, but a blank only one, since it passes a frame itself; so each gets a distribution.

        Returns:
            The likeliest duration of each row, in frames.
        """
        if not self._all_durations:
            log_probs = timing.keep_likeliest(log_probs)
        after_blank = timing.sum_by_wait(log_probs, self._waits.after_blank)
        after_label = timing.sum_by_wait(log_probs, self._waits.after_label)
        for beam in beams:
            assert beam.waiting is not None
            beam.waiting.receive(after_blank, after_label)
        return [self._durations[index] for index in log_probs.argmax(axis=1).tolist()]

    def _select_candidates(self, beams: list[Beam], joined: _Joined) -> None:
        """Sets each beam's `candidates` to its best extensions, with the cached LM scores.

        A prefix that a language model has not scored yet gets the upper bound 0 from it.
        """
        scores = joined.scores.copy()
        if len(scores):
            for table in self._models:  # weighted log probabilities; column 0 is the blank
                scores += table.vectors.take(joined.table_rows, axis=0)[:, 1:]
        for beam in beams:
            beam.merge(scores)  # starts `candidates` with the hypotheses that emit no label

        # Only the few labels that reach their beam's threshold are compared one by one.
        best_of_rows = scores.max(axis=1).tolist()
        thresholds = [beam.find_threshold(best_of_rows) for beam in beams]
        _add_label_candidates(beams, thresholds, scores)
        for beam, threshold in zip(beams, thresholds, strict=True):
            beam.select(threshold)  # keeps the best, as many as the beam is wide

    def _run_language_models(self, beams: list[Beam], table_rows: list[int]) -> list[Beam]:
        """Computes the missing LM scores that candidates depend on; returns the affected beams.

        Their candidates were chosen by an upper bound in place of these scores, so they must select
        again. `table_rows` maps each joiner row to its table row.
        """
        undecided: dict[Beam, None] = {}  # an ordered set of the beams that must select again
        for table in self._lazy_tables:
            affected = [beam for beam in beams if _has_unscored_label(beam, table, table_rows)]
            # Score all due hypotheses of these beams: reading the weights dominates the cost, and
            # the other scores will be needed soon.
            table.catch_up([table_rows[row] for beam in affected for row in beam.rows])
            undecided |= dict.fromkeys(affected)
        return list(undecided)

    def _assign_table_rows(self) -> None:
        """Allocates cache rows for the new prefixes of all beams; their networks run lazily."""
        prefixes = [text.prefix for beam in self._beams for text in beam.texts]
        if None not in _rows(prefixes):  # all have a row already
            return
        # A new row starts from its parent's state, so parents must keep theirs.
        keep = [prefix.parent for prefix in prefixes if prefix.parent is not None]
        new_prefixes = self._rows.assign(prefixes, keep)
        rows, labels = _rows(new_prefixes), [prefix.label for prefix in new_prefixes]
        parent_rows = _rows([prefix.parent for prefix in new_prefixes if prefix.parent is not None])
        for table in self._eager_tables + self._lazy_tables:
            table.append(rows, parent_rows, labels)


def _limit_labels_if_untrained(beams: list[Beam], log_probs: np.ndarray) -> None:
    """Tightens the label limits of each beam whose very first joiner output is almost uniform.

    That shows an untrained model, which would emit labels without end.
    """
    for beam in beams:
        if beam.step == 0 and label_limits.is_untrained(log_probs[beam.rows[0]]):
            beam.limits = label_limits.UNTRAINED


def _add_label_candidates(beams: list[Beam], thresholds: list[float], scores: np.ndarray) -> None:
    """Appends to each beam's `candidates` the extensions by a label that reach its threshold.

    `scores` ``[joiner rows, labels - 1]`` has no column for the blank, so ``scores[row, 0]`` is the
    score of that row's hypothesis with the label 1. One array comparison serves all beams.
    """
    row_thresholds = [math.inf] * len(scores)  # nothing passes in the rows of other beams
    owner_of_row = {}
    for beam, threshold in zip(beams, thresholds, strict=True):
        for row, place in zip(beam.rows, beam.due, strict=True):
            row_thresholds[row] = threshold
            owner_of_row[row] = beam, place
    is_passing = scores >= np.array(row_thresholds)[:, None]
    (flat_indices,) = is_passing.ravel().nonzero()
    passing_scores = scores.take(flat_indices).tolist()
    num_columns = scores.shape[1]
    for flat_index, score in zip(flat_indices.tolist(), passing_scores, strict=True):
        beam, place = owner_of_row[flat_index // num_columns]
        label = flat_index % num_columns + 1
        beam.candidates.append((-score, place, label))  # negated, so that the best sorts first


def _has_unscored_label(beam: Beam, table: Table, table_rows: list[int]) -> bool:
    """Tells whether a beam has chosen a label that the language model of `table` has not scored.

    `find_extended` gives the joiner rows of the hypotheses that the chosen labels extend, and
    `table_rows` maps these to table rows.
    """
    return any(table_rows[row] in table.behind for row in beam.find_extended())


def _rows(prefixes: list[Prefix]) -> list[Any]:
    """Returns the row of each prefix in the tables of cached network outputs, or None."""
    return [prefix.row for prefix in prefixes]
