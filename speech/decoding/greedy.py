"""Batched greedy decoding of a transducer.

At frame t after labels y the most likely symbol of ``joiner(h_t, g_y)`` is taken: the blank moves
on to frame t + 1, a label is emitted and may be followed by others in the same frame.  Between two
labels the predictor's vector ``g_y`` is constant, so the joiner can score several frames at once.
One iteration serves the whole batch:

    look at frames t .. t + K - 1 of each utterance, with its own t
    no label there:   t += K
    first label at k: t += k, emit it, advance the predictor

which takes about as many iterations as the longest hypothesis has labels, and no utterance waits
for another.  Label looping (Bataev et al.) instead searches frame by frame, in an inner loop that
ends when every utterance has found its label.

With durations, K is 1, and each symbol moves on by its likeliest duration, a blank by at least 1.

References:
    Graves, Sequence transduction with recurrent neural networks, 2012, arXiv:1211.3711.
    Bataev, Xu, Galvez, Lavrukhin, Ginsburg, Label-looping: highly efficient decoding for
    transducers, 2024, arXiv:2406.06220.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from .. import _sharding
from .._sharding import merge_rows, repeat_rows, shard_like, split_rows, take
from ..runtime.transcriber import durations as timing
from ..runtime.transcriber.label_limits import LabelLimits
from ..text import resolve_blank_id
from . import _loops
from .beam import Joiner, PredictorStep, check, find_blank, select_rows, split_logits


class Hypotheses(NamedTuple):
    """One label sequence per utterance."""

    labels: jax.Array  # [batch, max_labels] int32, the blank where padded
    label_paddings: jax.Array  # [batch, max_labels] float32, 1 where padded
    frames: jax.Array  # [batch, max_labels] int32, encoder frame at which each label was emitted
    scores: jax.Array  # [batch] float32, log probability of the path taken, blanks included


class _Search(NamedTuple):
    """The state of the greedy search between two iterations."""

    frame: jax.Array  # [batch] int32, the next frame to look at
    symbols: jax.Array  # [batch] int32, labels emitted at that frame so far
    num_labels: jax.Array  # [batch] int32, labels emitted in total
    predicted: jax.Array  # [batch, P], the predictor's vector of the labels so far
    state: Any  # the predictor's, leaves [batch, ...]
    labels: jax.Array  # [batch, max_labels] int32
    frames: jax.Array  # [batch, max_labels] int32
    scores: jax.Array  # [batch] float32


def greedy_decode(
    encoded: jax.Array,
    encoded_paddings: jax.Array,
    *,
    predictor_step: PredictorStep,
    joiner: Joiner,
    initial_state: Any,
    blank_id: int = 0,
    max_symbols_per_frame: int | None = None,
    max_labels: int | None = None,
    lookahead: int = 4,
    durations: Sequence[int] | None = None,
) -> Hypotheses:
    """Decodes a transducer by its likeliest symbol at every step; call it inside `jax.jit`.

    Args:
        encoded: encoder vectors, ``[batch, frames, E]``.
        encoded_paddings: ``[batch, frames]``, 1 at padded frames, right padding only.
        predictor_step: ``(tokens [batch] int32, state) -> (predicted [batch, P], state)``; the
            blank is fed first and starts the sequence.
        joiner: ``(encoded [n, E], predicted [n, P]) -> logits [n, vocabulary]`` for any n.
        initial_state: the predictor's state before the start symbol, a pytree with leaves
            ``[batch, ...]``.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.
        max_symbols_per_frame: labels after which a blank is forced. The default, 256, only ends
            a repetition.
        max_labels: length of the hypotheses; an utterance that reaches it stops there. The default
            is `max_symbols_per_frame`, or else 4, times the number of frames.
        lookahead: frames K the joiner looks at in one iteration; it changes the speed only.
        durations: of a token-and-duration transducer, such as ``(0, 1, 2, 3, 4)``. The joiner's
            last logits are then those of moving on by so many frames.

    Returns:
        The `labels`, their `label_paddings` and the `frames` that emitted them, each
        ``[batch, max_labels]``, and the paths' log probabilities, `scores` ``[batch]``.

    Example:
        >>> from gossamer.speech import greedy_decode
        >>> def predictor_step(tokens, state):
        ...     return jax.nn.one_hot(tokens, 3), state
        >>> encoded = jnp.array([[[0.0, 9.0, 0.0], [9.0, 0.0, 0.0], [0.0, 0.0, 9.0]]])
        >>> hypotheses = greedy_decode(
        ...     encoded,
        ...     jnp.zeros((1, 3)),
        ...     predictor_step=predictor_step,
        ...     joiner=lambda encoded, predicted: encoded - 10 * predicted,
        ...     initial_state=(),
        ...     max_labels=4,
        ... )
        >>> hypotheses.labels.tolist(), hypotheses.frames.tolist()
        ([[1, 2, 0, 0]], [[0, 2, 0, 0]])
    """
    check(
        encoded,
        encoded_paddings,
        max_symbols_per_frame=max_symbols_per_frame,
        max_labels=max_labels,
        lookahead=lookahead,
    )
    inputs = encoded, encoded_paddings
    encoded, encoded_paddings, initial_state = shard_like((*inputs, initial_state), *inputs)
    blank_id = find_blank(blank_id, encoded, predictor_step, joiner, initial_state, durations)
    blanks = shard_like(jnp.full(encoded.shape[0], blank_id, jnp.int32), encoded)
    predicted, state = predictor_step(blanks, initial_state)
    batch, num_frames, _ = encoded.shape
    steps = jnp.array(timing.check(durations), jnp.int32)
    lookahead = lookahead if durations is None else 1
    limits = LabelLimits(max_symbols_per_frame, max_labels)
    room = limits.total(num_frames)
    lengths = jnp.sum(encoded_paddings == 0, axis=1)
    encoded = jnp.pad(encoded, ((0, 0), (0, lookahead), (0, 0)))  # keeps the last window in bounds
    offsets = jnp.arange(lookahead)[None]

    def is_active(search: _Search) -> jax.Array:
        is_inside = search.frame < lengths
        return is_inside if max_labels is None else is_inside & (search.num_labels < max_labels)

    def step(search: _Search) -> _Search:
        window = jax.vmap(
            lambda frames, first: jax.lax.dynamic_slice_in_dim(frames, first, lookahead)
        )(encoded, search.frame)
        log_probs, of_durations = split_logits(_join(joiner, window, search.predicted), durations)
        resolve_blank_id(blank_id, log_probs.shape[2])  # raises if it is out of range
        best = jnp.argmax(log_probs, axis=2).astype(jnp.int32)
        is_at_limit = limits.is_reached(search.num_labels, search.symbols, search.frame, lengths)
        exhausted = is_at_limit[:, None] & (offsets == 0)  # the next frame has room again
        inside = (search.frame[:, None] + offsets < lengths[:, None]) & is_active(search)[:, None]
        is_label = inside & ~exhausted & (best != blank_id)

        has_label = jnp.any(is_label, axis=1)
        first = jnp.where(has_label, jnp.argmax(is_label, axis=1), lookahead)
        skipped = inside & (offsets < first[:, None])
        scores = search.scores + jnp.sum(log_probs[:, :, blank_id], axis=1, where=skipped)
        frame = search.frame + jnp.sum(skipped, axis=1)

        column = jnp.minimum(first, lookahead - 1)
        label = take(best, column)
        scores = jnp.where(has_label, scores + take(log_probs, column, label), scores)
        slot = jnp.where(has_label, search.num_labels, room)  # out of bounds: dropped
        predicted, state = select_rows(
            has_label, predictor_step(label, search.state), (search.predicted, search.state)
        )
        symbols = jnp.where(first == 0, search.symbols, 0) + has_label

        # Without durations the only one is 0, which is certain.
        duration = _sharding.look_up(steps, jnp.argmax(of_durations[:, 0], axis=1))
        scores += jnp.where(inside[:, 0], jnp.max(of_durations[:, 0], axis=1), 0)
        further = jnp.where(has_label, duration, jnp.maximum(duration - 1, 0))
        return _Search(
            frame=frame + further,
            symbols=jnp.where(further > 0, 0, symbols),
            num_labels=search.num_labels + has_label,
            predicted=predicted,
            state=state,
            labels=_write_at(search.labels, slot, label),
            frames=_write_at(search.frames, slot, frame),
            scores=scores,
        )

    zeros = jnp.zeros(batch, jnp.int32)
    start = _Search(
        frame=zeros,
        symbols=zeros,
        num_labels=zeros,
        predicted=predicted,
        state=state,
        labels=jnp.full((batch, room), blank_id, jnp.int32),
        frames=jnp.zeros((batch, room), jnp.int32),
        scores=jnp.zeros(batch),
    )
    search = _loops.repeat_while(
        lambda search: jnp.any(is_active(search)), step, shard_like(start, encoded)
    )
    padded = jnp.arange(room)[None] >= search.num_labels[:, None]
    return Hypotheses(search.labels, padded.astype(jnp.float32), search.frames, search.scores)


def _join(joiner: Joiner, window: jax.Array, predicted: jax.Array) -> jax.Array:
    """Joins every frame of ``window [batch, K, E]`` with its row of ``predicted [batch, P]``."""
    batch, lookahead, _ = window.shape
    logits = joiner(merge_rows(window), repeat_rows(predicted, lookahead))
    return split_rows(logits, batch)


def _write_at(values: jax.Array, index: jax.Array, new: jax.Array) -> jax.Array:
    """Writes `new` into each row of ``values [batch, n]`` at its `index`, if that is below n."""

    def write(row: jax.Array, column: jax.Array, value: jax.Array) -> jax.Array:
        return row.at[column].set(value.astype(row.dtype), mode="drop")

    return _sharding.per_example(write, values, index, new)
