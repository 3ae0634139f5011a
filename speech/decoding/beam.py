"""Batched alignment-length synchronous beam search of a transducer.

A hypothesis of label sequence y and alignment length i has consumed t = i - |y| frames; its score
sums over its alignments.  All hypotheses of a beam share i; one iteration extends each by

    the blank      (y, i) -> (y, i + 1)      log P(blank | t, y), the next frame
    a label v      (y, i) -> (y v, i + 1)    log P(v | t, y) + fusion(v | y), the same frame

merges paths with equal labels, keeps the best, and stops after at most T + U_max iterations.  A
hypothesis that has consumed every frame is complete; as that happens only at i = T + |y|, complete
hypotheses never need merging.

Hypotheses of a beam are distinct, so only two paths can reach the same sequence: the blank after
``y v`` and the label v after ``y``.  Merging precedes pruning, so that equal sequences never take
two slots.  The sequences themselves are kept as hashes and back-pointers; see `_history`.

With durations, a hypothesis also stays as it is by waiting; `transcriber.durations` explains that.

References:
    Saon, Tueske, Audhkhasi, Alignment-length synchronous decoding for RNN transducer, ICASSP 2020.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...core.jax_tools import accelerators, varying
from .. import _sharding
from .._sharding import merge_rows, repeat_rows, shard_like, split_rows, take
from ..runtime.transcriber import durations as timing
from ..runtime.transcriber import label_limits
from ..runtime.transcriber.label_limits import LabelLimits
from ..text import resolve_blank_id
from . import _history, _loops
from ._history import History

PredictorStep = Callable[[jax.Array, Any], tuple[jax.Array, Any]]
Joiner = Callable[[jax.Array, jax.Array], jax.Array]

_MAX_SLICES = 32


class NBest(NamedTuple):
    """Several label sequences per utterance, the best first."""

    labels: jax.Array  # [batch, nbest, max_labels] int32, the blank where padded
    label_paddings: jax.Array  # [batch, nbest, max_labels] float32, 1 where padded
    frames: jax.Array  # [batch, nbest, max_labels] int32, encoder frame of each label
    scores: jax.Array  # [batch, nbest] float32, -inf where there are fewer sequences


class Fusion(NamedTuple):
    """Per-label score increments, see `fusion`; the blank's is ignored."""

    initial_state: Callable[[int], Any]  # batch -> the state before the start, leaves [batch, ...]
    step: PredictorStep  # (tokens [batch], state) -> (increments [batch, vocabulary], state)


class _Beam(NamedTuple):
    """The hypotheses of each utterance, in a fixed number of slots."""

    scores: jax.Array  # [batch, beam] float32, -inf in empty slots
    num_labels: jax.Array  # [batch, beam] int32
    in_frame: jax.Array  # [batch, beam] int32, labels emitted at the current frame
    last_labels: jax.Array  # [batch, beam] int32, any for the empty sequence
    hashes: jax.Array  # [batch, beam, 2] uint32, of the labels
    parent_hashes: jax.Array  # [batch, beam, 2] uint32, of all labels but the last


class _Complete(NamedTuple):
    """The best hypotheses that have consumed every frame, ``[batch, nbest]``, the best first."""

    scores: jax.Array  # float32, -inf in empty slots
    num_labels: jax.Array  # int32
    places: jax.Array  # int32, in the beam before the last blank


class _Memory(NamedTuple):
    """What the networks keep for each hypothesis of the beam."""

    predicted: jax.Array  # [batch * beam, P], the predictor's vector of the labels
    increments: jax.Array  # [batch * beam, vocabulary] or [], what fusion adds to the next label
    predictor: Any  # state, leaves [batch * beam, ...]
    fusion: Any  # state, leaves [batch * beam, ...]


class _Search(NamedTuple):
    """The state of the search between two iterations."""

    step: jax.Array  # [] int32, the alignment length
    beam: _Beam
    history: History
    waiting: jax.Array  # [batch, beam, waits], log share of each score by the steps left to wait
    memory: _Memory
    complete: _Complete
    is_invalid: jax.Array  # [batch] bool, whether any score was NaN or +inf


class _Waiting(NamedTuple):
    """How the next score of each hypothesis divides by waits, ``[batch, beam, waits]``."""

    staying: jax.Array  # the scores of keeping its labels
    after_label: jax.Array  # the log shares, if it takes a label


class _Merge(NamedTuple):
    """The result of joining the two paths that can reach each hypothesis of the beam."""

    scores: jax.Array  # [batch, beam], of staying with the same labels
    parents: jax.Array  # [batch, beam] int32, the hypothesis one label short; `beam` if none
    arrivals: jax.Array  # [batch, beam], the score of the label path
    is_later: jax.Array  # [batch, beam] bool, whether the label path outscores the blank path


def beam_search(
    encoded: jax.Array,
    encoded_paddings: jax.Array,
    *,
    predictor_step: PredictorStep,
    joiner: Joiner,
    initial_state: Any,
    beam: int = 16,
    nbest: int | None = None,
    fusion: Fusion | None = None,
    blank_id: int = 0,
    max_symbols_per_frame: int | None = None,
    max_labels: int | None = None,
    durations: Sequence[int] | None = None,
    limit_to_frames: bool = False,
) -> NBest:
    """Finds a transducer's likeliest label sequences by beam search; call it inside `jax.jit`.

    Args:
        encoded: encoder vectors, ``[batch, frames, E]``.
        encoded_paddings: ``[batch, frames]``, 1 at padded frames, right padding only.
        predictor_step: ``(tokens [n] int32, state) -> (predicted [n, P], state)`` for any n; the
            blank is fed first and starts the sequence.
        joiner: ``(encoded [n, E], predicted [n, P]) -> logits [n, vocabulary]`` for any n.
        initial_state: the predictor's state before the start symbol, a pytree with leaves
            ``[batch, ...]``.
        beam: hypotheses kept at each alignment length.
        nbest: sequences returned; None returns ``beam`` of them.
        fusion: language model scores to add; none by default.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.
        max_symbols_per_frame: labels after which a blank is forced, counted on the likelier path
            where alignments merged. The default, 256, only ends a repetition.
        max_labels: length limit, U_max of the paper; a sequence without padding has reached it.
            The default is `max_symbols_per_frame`, or else 4, times the number of frames. It is
            also the width of the results, so pass it if they go into `nbest_smooth` and a loss,
            whose cost grows with that width.
        durations: of a token-and-duration transducer, such as ``(0, 1, 2, 3, 4)``. The joiner's
            last logits are then those of moving on by so many frames.
        limit_to_frames: without `max_labels`, whether a sequence has at most as many labels as its
            utterance has frames.

    Returns:
        The sequences, sorted.  A score is the log probability of all alignments that the beam held,
        plus what fusion added.  Where alignments merged, the likelier one gives the frames.
        An utterance without frames has the empty sequence, with score 0. If a network returned NaN
        for an utterance, all of its scores are NaN.

    Example:
        >>> from gossamer.speech import beam_search
        >>> def predictor_step(tokens, state):
        ...     return jax.nn.one_hot(tokens, 3), state
        >>> encoded = jnp.array([[[0.0, 9.0, 0.0], [9.0, 0.0, 0.0], [0.0, 0.0, 9.0]]])
        >>> nbest = beam_search(
        ...     encoded,
        ...     jnp.zeros((1, 3)),
        ...     predictor_step=predictor_step,
        ...     joiner=lambda encoded, predicted: encoded - 10 * predicted,
        ...     initial_state=(),
        ...     beam=4,
        ...     nbest=1,
        ...     max_labels=3,
        ... )
        >>> nbest.labels.tolist(), nbest.frames[0, 0].tolist()
        ([[[1, 2, 0]]], [0, 2, 0])
    """
    check(
        encoded,
        encoded_paddings,
        beam=beam,
        nbest=nbest,
        max_symbols_per_frame=max_symbols_per_frame,
        max_labels=max_labels,
    )
    return search_within(
        LabelLimits(max_symbols_per_frame, max_labels, limit_to_frames),
        encoded,
        encoded_paddings,
        predictor_step=predictor_step,
        joiner=joiner,
        initial_state=initial_state,
        beam=beam,
        nbest=beam if nbest is None else nbest,
        fusion=fusion,
        blank_id=blank_id,
        durations=durations,
    )


def search_within(
    limits: LabelLimits,
    encoded: jax.Array,
    encoded_paddings: jax.Array,
    *,
    predictor_step: PredictorStep,
    joiner: Joiner,
    initial_state: Any,
    beam: int,
    nbest: int,
    fusion: Fusion | None,
    blank_id: int = 0,
    durations: Sequence[int] | None = None,
    limit_untrained: bool = False,
    recovery: float | None = None,
) -> NBest:
    """Runs `beam_search` on checked arguments.

    With `limit_untrained`, a model that has learned nothing also has `label_limits.UNTRAINED`.
    `recovery` is how many nats a hypothesis may still gain; by default only fusion adds any.
    """
    if recovery is None:
        recovery = 0.0 if fusion is None else label_limits.MAX_RECOVERY_NATS
    inputs = encoded, encoded_paddings
    encoded, encoded_paddings, initial_state = shard_like((*inputs, initial_state), *inputs)
    blank_id = find_blank(blank_id, encoded, predictor_step, joiner, initial_state, durations)
    batch, num_frames, _ = encoded.shape
    lengths = jnp.sum(encoded_paddings == 0, axis=1)[:, None]  # [batch, 1]
    room = limits.total(num_frames)
    waits = timing.find_waits(timing.check(durations))

    def start_scores(places: int, is_started: jax.Array) -> jax.Array:
        """Scores of empty slots; where `is_started`, the first holds the empty sequence."""
        is_first = (jnp.arange(places) == 0)[None] & is_started
        return jnp.where(is_first, jnp.float32(0), -jnp.inf)

    def advance(tokens: jax.Array, predictor_state: Any, fusion_state: Any) -> _Memory:
        """Feeds one token to the predictor and to the language models of each hypothesis."""
        predicted, predictor_state = predictor_step(tokens, predictor_state)
        increments = jnp.zeros(())
        if fusion is not None:
            increments, fusion_state = fusion.step(tokens, fusion_state)
            increments = increments.astype(jnp.float32)
        if increments.ndim:  # a scalar, such as a length reward alone, is the same for all labels
            increments = _sharding.unshard_last_axis(increments)
        return shard_like(_Memory(predicted, increments, predictor_state, fusion_state), tokens)

    def extend(is_longer: jax.Array, tokens: jax.Array, memory: _Memory) -> _Memory:
        """Advances only the rows that emitted a label (typically a third), half a batch at once."""
        # Collecting rows would move them between devices, and an accelerator's host would have to
        # wait for their number. There, all rows advance.
        if _sharding.is_partitioned(encoded) or accelerators.find_platform() != "cpu":
            return select_rows(is_longer, advance(tokens, memory.predictor, memory.fusion), memory)
        size = -(-len(tokens) // 2)
        place = jnp.cumsum(is_longer) - 1  # among the longer ones
        order = jnp.argsort(~is_longer, stable=True)
        order = jnp.pad(order, (0, 2 * size - len(tokens)))

        def advance_half(carry: tuple[jax.Array, _Memory]) -> tuple[jax.Array, _Memory]:
            first, memory = carry
            index = jax.lax.dynamic_slice_in_dim(order, first, size)
            part = jax.tree.map(lambda leaf: leaf[index] if leaf.ndim else leaf, memory)
            part = advance(tokens[index], part.predictor, part.fusion)
            offset = place - first
            is_here = is_longer & (offset >= 0) & (offset < size)
            back = jnp.clip(offset, 0, size - 1)
            part = jax.tree.map(lambda leaf: leaf[back] if leaf.ndim else leaf, part)
            return first + size, select_rows(is_here, part, memory)

        number = jnp.sum(is_longer)
        _, memory = varying.while_loop(
            lambda carry: carry[0] < number, advance_half, (jnp.zeros_like(number), memory)
        )
        return memory

    def is_at_limit(sequences: _Beam, frame: jax.Array) -> jax.Array:
        """Whether each hypothesis must take a blank, ``[batch, beam]``."""
        position = sequences.num_labels, sequences.in_frame, frame, lengths
        is_reached = limits.is_reached(*position)
        if is_untrained is not None:
            is_reached |= is_untrained[:, None] & label_limits.UNTRAINED.is_reached(*position)
        return is_reached

    def score(search: _Search) -> tuple[jax.Array, _Waiting]:
        """Scores all extensions, ``[batch, beam, vocabulary]``; the blank's score is of staying."""
        sequences, memory = search.beam, search.memory
        frame = search.step - sequences.num_labels
        current = merge_rows(_take_frames(encoded, jnp.minimum(frame, num_frames - 1)))
        log_probs, of_durations = split_logits(joiner(current, memory.predicted), durations)
        _check_vocabulary(log_probs.shape[1], blank_id, memory.increments)
        gains = _set_blank(log_probs + memory.increments, blank_id, log_probs[:, blank_id])
        gains = split_rows(gains, batch)
        of_durations = split_rows(of_durations, batch)
        parts = sequences.scores[:, :, None] + search.waiting
        scores = parts[:, :, :1] + gains  # only the part that is due meets the joiner
        waited = jnp.pad(parts[:, :, 1:], ((0, 0), (0, 0), (0, 1)), constant_values=-jnp.inf)
        after_blank = scores[:, :, blank_id, None] + _by_wait(of_durations, waits.after_blank)
        staying = jnp.logaddexp(waited, after_blank)
        scores = _set_blank(scores, blank_id, jax.nn.logsumexp(staying, axis=2))
        is_blank = (jnp.arange(gains.shape[2]) == blank_id)[None, None]
        is_allowed = ~is_at_limit(sequences, frame)[:, :, None] | is_blank
        is_allowed &= (sequences.scores > -jnp.inf)[:, :, None]
        scores = jnp.where(is_allowed, scores, -jnp.inf)
        return scores, _Waiting(staying, _by_wait(of_durations, waits.after_label))

    def step(search: _Search) -> _Search:
        """Extends every hypothesis by one symbol, merges equal ones, and keeps the best."""
        old = search.beam
        frame = search.step - old.num_labels
        scores, waiting = score(search)
        is_invalid = search.is_invalid | ~jnp.all(scores < jnp.inf, axis=(1, 2))
        is_last = frame == lengths - 1
        final_scores = jnp.where(is_last, scores[:, :, blank_id], -jnp.inf)
        complete = _add_complete(search.complete, final_scores, old.num_labels)
        scores = _set_blank(scores, blank_id, jnp.where(is_last, -jnp.inf, scores[:, :, blank_id]))
        merge = _merge(old, scores, blank_id)
        scores = _sharding.per_example(_remove_candidates, scores, merge.parents, old.last_labels)
        scores = _set_blank(scores, blank_id, merge.scores)

        kept, index = _sharding.top_k(scores.reshape(batch, -1), beam)
        source, token = index // scores.shape[2], index % scores.shape[2]
        is_longer = token != blank_id

        # Where two paths merged, the likelier one gives the frames.
        is_later = ~is_longer & take(merge.is_later, source)
        path_source = jnp.where(is_later, take(merge.parents, source), source)
        path_token = jnp.where(is_later, take(old.last_labels, source), token)
        history = _history.record(search.history, search.step, path_source, path_token)
        in_frame = jnp.where(is_longer | is_later, take(old.in_frame, path_source) + 1, 0)
        new = _next_beam(old, source, token, is_longer)._replace(scores=kept, in_frame=in_frame)

        arriving = merge.arrivals[:, :, None] + take(waiting.after_label, merge.parents % beam)
        merged = jnp.logaddexp(waiting.staying, arriving) - merge.scores[:, :, None]
        shares = jnp.where(
            is_longer[:, :, None], take(waiting.after_label, source), take(merged, source)
        )
        shares = jnp.where(kept[:, :, None] > -jnp.inf, shares, -jnp.inf)  # not NaN in empty slots

        # The networks skip empty slots, such as all those of an utterance that has ended.
        new_labels = merge_rows(jnp.where(kept > -jnp.inf, token, blank_id))
        memory = extend(new_labels != blank_id, new_labels, _reorder(search.memory, source))
        # Stop once the beam's total mass cannot reach the worst complete score.
        rest = jax.nn.logsumexp(new.scores, axis=1, keepdims=True)
        is_done = rest + recovery < complete.scores[:, -1:]
        new = new._replace(scores=jnp.where(is_done, -jnp.inf, new.scores))
        return _Search(search.step + 1, new, history, shares, memory, complete, is_invalid)

    blanks = shard_like(jnp.full(batch, blank_id, jnp.int32), encoded)
    fusion_state = None if fusion is None else shard_like(fusion.initial_state(batch), encoded)
    memory = advance(blanks, initial_state, fusion_state)
    is_untrained = None
    if limit_untrained:
        first_log_probs, _ = split_logits(joiner(encoded[:, 0], memory.predicted), durations)
        is_untrained = label_limits.is_untrained(first_log_probs)
    counts, hashes = jnp.zeros((batch, beam), jnp.int32), jnp.zeros((batch, beam, 2), jnp.uint32)
    pointers = jnp.zeros((batch, num_frames + room, beam), jnp.int32)
    no_labels = jnp.zeros((batch, nbest), jnp.int32)
    no_wait = jnp.where(jnp.arange(waits.after_label.shape[1]) == 0, jnp.float32(0), -jnp.inf)
    start = _Search(
        step=jnp.int32(0),
        beam=_Beam(start_scores(beam, lengths > 0), counts, counts, counts, hashes, hashes),
        history=History(pointers, pointers),
        waiting=jnp.tile(no_wait, (batch, beam, 1)),
        memory=jax.tree.map(lambda leaf: repeat_rows(leaf, beam) if leaf.ndim else leaf, memory),
        complete=_Complete(start_scores(nbest, lengths == 0), no_labels, no_labels),
        is_invalid=jnp.zeros(batch, bool),
    )
    # Steps after the end only write the history, at worst its last row, which no result reads.
    search = _loops.repeat_while(
        lambda search: jnp.any(search.beam.scores > -jnp.inf), step, shard_like(start, encoded)
    )
    scores, num_labels, places = search.complete
    is_found = scores > -jnp.inf
    num_labels = jnp.where(is_found, num_labels, 0)
    steps = jnp.where(is_found, lengths - 1 + num_labels, 0)  # before the blank of the last frame
    labels, frames = _history.trace_back(
        search.history,
        steps,
        places,
        num_steps=search.step,
        width=room,
        blank_id=blank_id,
    )
    is_padded = jnp.arange(room)[None, None] >= num_labels[:, :, None]
    scores = jnp.where(search.is_invalid[:, None], jnp.nan, scores)
    return NBest(labels, is_padded.astype(jnp.float32), frames, scores)


def check(encoded: jax.Array, encoded_paddings: jax.Array, **bounds: int | None) -> None:
    """Validates ``[batch, frames, E]`` inputs, and that each bound is positive or None."""
    if encoded.ndim != 3 or encoded_paddings.shape != encoded.shape[:2]:
        raise ValueError(
            "`encoded` must be [batch, frames, E] and `encoded_paddings` [batch, frames], got "
            f"{encoded.shape} and {encoded_paddings.shape}."
        )
    for name, bound in {"encoded.shape[1]": encoded.shape[1], **bounds}.items():
        if bound is not None and bound < 1:
            raise ValueError(f"`{name}` must be positive, got {bound}.")


def find_blank(
    blank_id: int,
    encoded: jax.Array,
    predictor_step: PredictorStep,
    joiner: Joiner,
    state: Any,
    durations: Sequence[int] | None,
) -> int:
    """Resolves a negative `blank_id`, by tracing the networks for the size of the vocabulary."""
    if blank_id >= 0:
        return blank_id

    def log_probs() -> jax.Array:
        tokens = shard_like(jnp.zeros(len(encoded), jnp.int32), encoded)
        predicted, _ = predictor_step(tokens, state)
        return split_logits(joiner(encoded[:, 0], predicted), durations)[0]

    return resolve_blank_id(blank_id, jax.eval_shape(log_probs).shape[-1])


def _check_vocabulary(vocabulary_size: int, blank_id: int, increments: jax.Array) -> None:
    """Validates that the blank and the language models fit the joiner's vocabulary."""
    resolve_blank_id(blank_id, vocabulary_size)
    if increments.ndim and increments.shape[1] != vocabulary_size:
        raise ValueError(
            f"`fusion` must score the joiner's vocabulary of {vocabulary_size} symbols, the blank "
            f"included, got {increments.shape[1]}. If your language model has no blank, return "
            f"`jnp.insert(logits, {blank_id}, -jnp.inf, axis=1)` from its `step`. That method "
            f"receives the transducer's token ids, with {blank_id} as the start symbol."
        )


def _take_frames(encoded: jax.Array, frames: jax.Array) -> jax.Array:
    """Returns the encoder vectors ``[batch, beam, E]`` at ``frames [batch, beam]``."""
    if _sharding.is_partitioned(encoded) or frames.size > _MAX_SLICES:
        return take(encoded, frames)

    def slice_each(encoded: jax.Array, frames: jax.Array) -> jax.Array:
        # XLA counts a gather as reading all of `encoded`, and would wake its threads in every step.
        vectors = [
            jax.lax.dynamic_slice(encoded, (row, frames[row, place], 0), (1, 1, encoded.shape[2]))
            for row, place in np.ndindex(frames.shape)
        ]
        return jnp.concatenate(vectors).reshape(*frames.shape, -1)

    return jax.lax.platform_dependent(encoded, frames, cpu=slice_each, default=take)


def _set_blank(scores: jax.Array, blank_id: int, value: jax.Array | float) -> jax.Array:
    """Sets the blank's entry of ``scores [..., vocabulary]`` to ``value [...]``."""
    symbols = jax.lax.broadcasted_iota(jnp.int32, scores.shape, scores.ndim - 1)
    return jnp.where(symbols == blank_id, jnp.expand_dims(value, -1), scores)


def _remove_candidates(scores: jax.Array, places: jax.Array, labels: jax.Array) -> jax.Array:
    """Sets ``scores [beam, vocabulary]`` to -inf at the given pairs; skips places out of bounds."""
    return scores.at[places, labels].set(-jnp.inf, mode="drop")


def _reorder(memory: _Memory, source: jax.Array) -> _Memory:
    """Gives each hypothesis the network states of its ``source [batch, beam]`` in the old beam."""

    def reorder(leaf: jax.Array) -> jax.Array:
        return merge_rows(take(split_rows(leaf, len(source)), source)) if leaf.ndim else leaf

    return jax.tree.map(reorder, memory)


def split_logits(logits: jax.Array, durations: Sequence[int] | None) -> tuple[jax.Array, jax.Array]:
    """A joiner's output as log probabilities of symbols, and of durations; one 0 without any."""
    logits = _sharding.unshard_last_axis(logits.astype(jnp.float32))
    if durations is None:
        return jax.nn.log_softmax(logits), jnp.zeros_like(logits[..., :1])
    of_symbols, of_durations = jnp.split(logits, [logits.shape[-1] - len(durations)], axis=-1)
    return jax.nn.log_softmax(of_symbols), jax.nn.log_softmax(of_durations)


def _by_wait(of_durations: jax.Array, waits: np.ndarray) -> jax.Array:
    """Log probabilities ``[batch, beam, durations]`` as those of waits, on the last axis."""
    return jax.nn.logsumexp(of_durations[..., None] + waits[None, None].astype(np.float32), axis=2)


def _add_complete(complete: _Complete, scores: jax.Array, num_labels: jax.Array) -> _Complete:
    """Keeps the best of `complete` and of the beam, whose final `scores` are -inf until the end."""
    nbest = complete.scores.shape[1]
    best_scores, index = _sharding.top_k(jnp.concatenate([complete.scores, scores], axis=1), nbest)
    lengths = jnp.concatenate([complete.num_labels, num_labels], axis=1)
    old_places = take(complete.places, jnp.minimum(index, nbest - 1))
    places = jnp.where(index < nbest, old_places, index - nbest)
    return _Complete(best_scores, take(lengths, index), places)


def _next_beam(old: _Beam, source: jax.Array, token: jax.Array, is_longer: jax.Array) -> _Beam:
    """Copies the hypotheses at `source`, and appends `token` to their labels where `is_longer`."""
    copied = jax.tree.map(lambda leaf: take(leaf, source), old)
    longer_hashes = _history.extend_hashes(copied.hashes, token)
    return copied._replace(
        num_labels=copied.num_labels + is_longer,
        last_labels=jnp.where(is_longer, token, copied.last_labels),
        hashes=jnp.where(is_longer[:, :, None], longer_hashes, copied.hashes),
        parent_hashes=jnp.where(is_longer[:, :, None], copied.hashes, copied.parent_hashes),
    )


def _merge(sequences: _Beam, scores: jax.Array, blank_id: int) -> _Merge:
    """Sums the two paths to a hypothesis ``y v``: its own blank, and the label v after ``y``."""
    num_labels, is_alive = sequences.num_labels, sequences.scores > -jnp.inf
    is_parent = jnp.all(sequences.parent_hashes[:, :, None] == sequences.hashes[:, None], axis=3)
    is_parent &= num_labels[:, :, None] == num_labels[:, None, :] + 1
    is_parent &= is_alive[:, :, None] & is_alive[:, None, :]  # [batch, child, parent]
    has_parent = jnp.any(is_parent, axis=2)
    parents = jnp.argmax(is_parent, axis=2).astype(jnp.int32)
    label = jnp.where(has_parent, take(scores, parents, sequences.last_labels), -jnp.inf)
    blank = scores[:, :, blank_id]
    parents = jnp.where(has_parent, parents, parents.shape[1])
    return _Merge(jnp.logaddexp(blank, label), parents, label, label > blank)


def select_rows(condition: jax.Array, chosen: Any, otherwise: Any) -> Any:
    """Takes the rows of the pytree `chosen` where `condition` ``[batch]`` holds, else `otherwise`.

    Scalar leaves have no rows, and always come from `chosen`.
    """

    def select(new: jax.Array, old: jax.Array) -> jax.Array:
        if not new.ndim:
            return new
        return jnp.where(condition.reshape(-1, *[1] * (new.ndim - 1)), new, old)

    return jax.tree.map(select, chosen, otherwise)
