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
        self._has_durations, self._durations = durations is not None, timing.check(durations)
        self._waits = timing.find_waits(self._durations)

        # Language models and hotwords can raise a score again, so stopping early needs a margin.
        recovery = label_limits.MAX_RECOVERY_NATS if models or ratio or bias else 0.0
        rules = Rules(beam, nbest, prune, recovery, context if nbest == 1 else None, bias)
        limits, longest = LabelLimits(max_symbols_per_frame), max(self._durations)
        self._beams = [
            Beam(rules, limits, Waiting(longest) if self._has_durations else None)
            for _ in range(batch)
        ]
        self._encoded = FrameBuffer(batch)

        # Each network has a `Table` of cached outputs, in which a prefix has the same row.
        num_rows = _ROWS_PER_HYPOTHESIS * beam * (batch + 1)
        self._rows = Rows(num_rows)
        self._predictor = Table(predictor, num_rows)
        self._models = [
            Table(model.network, num_rows, functools.partial(weigh, weight=model.weight))
            for model in models
        ]
        # Eager networks run for every due hypothesis. Language models can be lazy, since their
        # scores are at most 0; a model of negative weight has no such upper bound.
        self._eager_tables, self._lazy_tables = [self._predictor], []
        for table, model in zip(self._models, models, strict=True):
            (self._eager_tables if model.weight < 0 else self._lazy_tables).append(table)
        if ratio is not None:
            # Last, where `_join` expects it.
            self._eager_tables.append(Table(ratio.external, num_rows))
        # Each beam starts from its empty prefix.
        roots = self._rows.assign([each.texts[0].prefix for each in self._beams], [])
        for table in self._eager_tables + self._lazy_tables:
            table.start(*_rows(roots))

    def feed(self, *encoded: np.ndarray, is_last: bool = False) -> None:
        """Consumes encoder vectors ``[frames, E]`` of each recording; `is_last` marks the end."""
        self._encoded.extend(encoded, [beam.first_needed_frame() for beam in self._beams])
        for index, beam in enumerate(self._beams):
            # Dropping old frames has moved the others within the buffer.
            beam.offset, beam.num_frames = (
                self._encoded.offsets[index],
                self._encoded.lengths[index],
            )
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
        """Runs the joiner, in one batch, for the hypotheses of all beams that are due."""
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

        encoded = self._encoded.vectors.take(encoder_rows, axis=0)
        predicted = self._predictor.vectors.take(table_rows, axis=0)
        if self._ratio is not None:  # in the same call, which reads the weights once
            encoded = np.concatenate([encoded, np.tile(self._ratio.no_sound, (len(table_rows), 1))])
            predicted = np.tile(predicted, (2, 1))
        # With a ratio, the second half of the rows is the joiner's output without audio.
        all_log_probs, *extra_outputs = self._joiner(encoded=encoded, predicted=predicted)
        log_probs = all_log_probs[: len(table_rows)]
        for beam in beams if self._limit_untrained else ():
            # An untrained model, whose first output is almost uniform, would emit labels without
            # end.
            if beam.step == 0 and label_limits.is_untrained(log_probs[beam.rows[0]]):
                beam.limits = label_limits.UNTRAINED

        prefix_scores = np.array(scores_before)
        after_blank = (prefix_scores + log_probs[:, 0]).tolist()
        scores = (prefix_scores + self._length_reward)[:, None] + log_probs[:, 1:]
        if self._ratio is not None:
            external = self._eager_tables[-1].vectors[table_rows]  # the ratio's language model
            scores += self._ratio.gains(log_probs, external, all_log_probs[len(table_rows) :])
        durations = [0] * len(table_rows)
        if self._has_durations:
            durations = self._distribute_waits(beams, extra_outputs[0][: len(table_rows)])
        return _Joined(table_rows, log_probs, after_blank, scores, durations)

    def _distribute_waits(self, beams: list[Beam], log_probs: np.ndarray) -> list[int]:
        """Passes each row's distribution of waits to the beams; returns its likeliest duration."""
        if not self._all_durations:
            log_probs = timing.keep_likeliest(log_probs)
        # `log_probs` is [rows, durations]. A wait is the number of frames that a path then skips.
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
        for table in self._models if len(scores) else ():
            scores += table.vectors.take(joined.table_rows, axis=0)[:, 1:]
        for beam in beams:
            beam.merge(scores)  # starts `candidates` with the hypotheses that emit no label

        # Only the few labels that reach their beam's threshold are compared one by one.
        best_of_rows = scores.max(axis=1).tolist()
        thresholds = [beam.find_threshold(best_of_rows) for beam in beams]
        row_thresholds, owners = [math.inf] * len(scores), {}
        for beam, threshold in zip(beams, thresholds, strict=True):
            for row, place in zip(beam.rows, beam.due, strict=True):
                row_thresholds[row], owners[row] = threshold, (beam.candidates, place)
        (passing,) = (scores >= np.array(row_thresholds)[:, None]).ravel().nonzero()
        # A flat index into `scores` is (row, label - 1), since the blank has no column.
        num_columns = scores.shape[1]
        for index, score in zip(passing.tolist(), scores.take(passing).tolist(), strict=True):
            candidates, place = owners[index // num_columns]
            candidates.append((-score, place, index % num_columns + 1))
        for beam, threshold in zip(beams, thresholds, strict=True):
            beam.select(threshold)

    def _run_language_models(self, beams: list[Beam], table_rows: list[int]) -> list[Beam]:
        """Computes the missing LM scores that candidates depend on; returns the affected beams.

        `table_rows` maps each joiner row to its table row.
        """
        undecided: dict[Beam, None] = {}  # an ordered set of the beams that must select again
        for table in self._lazy_tables:
            affected = [beam for beam in beams if _has_unscored_label(beam, table, table_rows)]
            # Memory-bound: one row costs as much as all of a beam, and the others will be needed.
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


def _has_unscored_label(beam: Beam, table: Table, table_rows: list[int]) -> bool:
    """Tells whether a beam has chosen a label that a language model has not scored yet."""
    return any(table_rows[row] in table.behind for row in beam.find_extended())


def _rows(prefixes: list[Prefix]) -> list[Any]:
    """Returns the row of each prefix in the tables of cached network outputs, or None."""
    return [prefix.row for prefix in prefixes]
