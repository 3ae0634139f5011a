"""The transducer loss over the alignments near those of the auxiliary CTC loss.

Nearly all of the T (U + 1) nodes of a lattice have negligible probability. Here the joiner is
evaluated at each frame only on a band of label prefixes around the best CTC alignment, so that its
cost is linear, not quadratic, in the length. Dropping alignments can only raise the loss.

References:
    F. Kuang et al., "Pruned RNN-T for fast, memory-efficient ASR training", 2022, arXiv:2206.13236
        (a band of constant width, and what keeps it connected).
    Y. Wang et al., "Accelerating RNN-T Training and Inference Using CTC guidance", 2022,
        arXiv:2210.16481.
"""

import functools
import math

import jax
import jax.numpy as jnp

from ...core.jax_tools import varying
from .._sharding import on_automatic_axes
from ..text import resolve_blank_id
from .lattice import DEAD, FLOOR, Arcs
from .transducer_loss import Joiner, arc_log_probs, check_labels, zero_padding


def banded_transducer_loss(
    joiner: Joiner,
    encoded: jax.Array,
    predicted: jax.Array,
    encoded_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    *,
    centers: jax.Array,
    width: int,
    blank_id: int = 0,
) -> jax.Array:
    """Computes the RNN-T loss of the alignments in a band, at a cost that is linear in the frames.

    The result is at least `joint_transducer_loss`, and equals it if the band holds all the labels.

    Args:
        joiner: a pure function of frames ``[batch, T, 1, E]`` and prefixes ``[batch, T, width, P]``
            to logits ``[batch, T, width, vocabulary]``.
        encoded: ``[batch, T, E]``, the encoder's frames.
        predicted: ``[batch, U + 1, P]``, the predictor's output after 0 to U labels.
        encoded_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        labels: ``[batch, U]`` integers.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
        centers: ``[batch, T]``, roughly the number of labels emitted up to each frame, as from
            `ctc_centers` once the CTC loss has learned to align.
        width: prefixes per frame. The band is widened for a text that does not fit in it, one of
            more than ``width - 1`` labels per frame.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        ``[batch]``; under `jax.jit`, NaN for a sequence with a label outside the vocabulary.

    Example:
        >>> encoded, predicted = jnp.zeros((1, 2, 3)), jnp.zeros((1, 2, 3))  # 2 frames, 1 label
        >>> targets = jnp.zeros((1, 2)), jnp.array([[1]]), jnp.zeros((1, 1))
        >>> loss = gossamer.speech.banded_transducer_loss(
        ...     jnp.add, encoded, predicted, *targets, centers=jnp.array([[0, 1]]), width=2)
        >>> round(float(loss[0]), 2)  # 2 alignments of 3 symbols each: -log(2 / 27)
        2.6
    """
    max_frames, max_labels = encoded.shape[1], predicted.shape[1] - 1
    width = min(max(width, 1 + math.ceil(max_labels / max(max_frames, 1))), 1 + max_labels)
    encoded, predicted = zero_padding(encoded, predicted, encoded_paddings, label_paddings)
    encoded, centers, paddings, ends_frame = _repeat_frames(
        encoded, centers, encoded_paddings, label_paddings, width
    )
    starts = band_starts(centers, paddings, label_paddings, width)
    # A prefix lies in the bands of many frames, whose gradients must not sum in half precision.
    wide = predicted.astype(jnp.promote_types(predicted.dtype, jnp.float32))
    logits = joiner(encoded[:, :, None], _windows(wide, starts, width).astype(predicted.dtype))
    losses = _band_loss(logits, starts, ends_frame, paddings, labels, label_paddings, blank_id)
    return check_labels(losses, encoded_paddings, labels, label_paddings, logits.shape[-1])


@on_automatic_axes
def _repeat_frames(
    encoded: jax.Array,
    centers: jax.Array,
    paddings: jax.Array,
    label_paddings: jax.Array,
    width: int,
) -> tuple[jax.Array, ...]:
    """Gives frames several bands, in place of padding, where one each cannot hold all labels.

    Lengths are traced, so they cannot choose `width`. A band holds ``width - 1`` labels: with 2
    frames, 9 labels and a width of 4, the three bands are those of frames 0, 0 and 1.

    Returns:
        `encoded`, `centers` and `paddings` for each band, and whether it is its frame's last.
    """
    num_frames, num_labels = _count(paddings), _count(label_paddings)
    num_bands = jnp.maximum(num_frames, -(-num_labels // max(width - 1, 1)))
    num_repeats = jnp.where(num_frames > 0, num_bands - num_frames, 0)
    bands = jnp.arange(paddings.shape[1] + 1)[None]
    frames = bands + (-bands * num_repeats) // jnp.maximum(num_bands, 1)  # spread evenly
    take = jax.vmap(lambda x, indices: x[indices])
    repeated = (take(jnp.asarray(x), frames[:, :-1]) for x in (encoded, centers, paddings))
    return *repeated, frames[:, 1:] > frames[:, :-1]


@on_automatic_axes
def _band_loss(
    logits: jax.Array,
    starts: jax.Array,
    ends_frame: jax.Array,
    encoded_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    blank_id: int,
) -> jax.Array:
    """The loss of ``logits [batch, T, width, vocabulary]`` in bands that begin at `starts`."""
    batch, num_frames, width, _ = logits.shape
    # Each frame is a lattice of its own, with the labels between its nodes.
    band_labels = _windows(labels, starts, width - 1).reshape(batch * num_frames, width - 1)
    arcs = arc_log_probs(logits.reshape(batch * num_frames, 1, width, -1), band_labels, blank_id)
    arcs = Arcs(*(x.reshape(batch, num_frames, width) for x in arcs))
    # After its last frame an alignment has emitted all labels.
    is_last = jnp.pad(encoded_paddings[:, 1:], ((0, 0), (0, 1)), constant_values=1) > 0
    next_starts = jnp.where(is_last, _count(label_paddings), jnp.roll(starts, -1, axis=1))
    shifts = next_starts - starts
    # Between two bands of one frame there is no blank. An alignment passes at the start of the
    # second, and only there, or it would be counted once for each node that they share.
    passing = jnp.where(jnp.arange(width)[None, None] == shifts[:, :, None], 0, FLOOR)
    arcs = arcs._replace(blank=jnp.where(ends_frame[:, :, None], arcs.blank, passing))
    return -_log_likelihood(arcs, shifts, encoded_paddings)


def _log_likelihood(arcs: Arcs, shifts: jax.Array, paddings: jax.Array) -> jax.Array:
    """The forward recursion from band to band, whose arcs are ``[batch, T, width]``.

    An alignment enters a band at position i, emits labels up to position j, and by a blank enters
    the next band, which starts `shifts` ``[batch, T]`` later, at position j - shift.
    """
    positions = jnp.arange(arcs.blank.shape[2])[None, None]
    # Emitting the labels from position i to j has log probability label_sums[j] - label_sums[i].
    label_sums = jnp.cumsum(jnp.pad(arcs.label[:, :, :-1], ((0, 0), (0, 0), (1, 0))), axis=2)
    exits = positions + shifts[:, :, None]  # the j that leads to each position of the next band
    exit_scores = jnp.take_along_axis(
        label_sums + arcs.blank, exits, 2, mode="fill", fill_value=FLOOR
    )

    def advance(alpha, frame):
        label_sums, exit_scores, exits, padding = frame
        # [batch, next position, i]: an alignment can enter at any i up to its exit j.
        paths = jnp.where(positions <= exits[:, :, None], (alpha - label_sums)[:, None], DEAD)
        return jnp.where(
            padding[:, None] > 0, alpha, jax.nn.logsumexp(paths, 2) + exit_scores
        ), None

    start = jnp.full_like(label_sums[:, 0], FLOOR).at[:, 0].set(0)
    frames = jax.tree.map(
        lambda x: jnp.swapaxes(x, 0, 1), (label_sums, exit_scores, exits, paddings)
    )
    alpha, _ = varying.scan(advance, start, frames)
    return alpha[:, 0]  # the band after the last frame starts at the complete label sequence


@on_automatic_axes
def _windows(x: jax.Array, starts: jax.Array, size: int) -> jax.Array:
    """Slices a window of `size` at each start: ``[batch, U, ...] -> [batch, T, size, ...]``.

    Dynamic slices have a faster gradient than indexing.
    """
    cut = functools.partial(jax.lax.dynamic_slice_in_dim, slice_size=size)
    return jax.vmap(jax.vmap(cut, (None, 0)))(x, starts)


def _count(paddings: jax.Array) -> jax.Array:
    """The number of unpadded positions of each row, ``[batch, 1]``."""
    return jnp.sum(1 - paddings.astype(jnp.int32), axis=1, keepdims=True)


@on_automatic_axes
def band_starts(
    centers: jax.Array, paddings: jax.Array, label_paddings: jax.Array, width: int
) -> jax.Array:
    """Returns the first label position of each frame's band, ``[batch, T]``.

    Bands follow `centers` as far as a complete alignment still fits in them: they begin at 0
    labels, end at all labels, never move back, and overlap.
    """
    num_frames, num_labels = _count(paddings), _count(label_paddings)
    max_start = (width - 1) * jnp.arange(centers.shape[1])[None]  # reachable from the first frame
    min_start = num_labels - (width - 1) * num_frames + max_start  # to reach the end in time
    starts = jnp.maximum(centers - width // 2, min_start)
    starts = jnp.clip(starts, 0, jnp.maximum(num_labels + 1 - width, 0)).at[:, 0].set(0)
    starts = jax.lax.cummax(starts, axis=1)  # never go back
    # Advance by at most width - 1 per frame, so that neighboring bands overlap.
    return jax.lax.cummin(starts - max_start, axis=1) + max_start


@on_automatic_axes
def ctc_centers(
    logits: jax.Array,
    paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    *,
    blank_id: int = 0,
) -> jax.Array:
    """Returns the number of labels that CTC emits up to each frame, ``[batch, T]``.

    This is the Viterbi alignment with one label or blank per frame; forward probabilities alone
    lag after every unclear label. A text with more labels than frames is spread evenly.

    Args:
        logits: ``[batch, T, vocabulary]``; no gradient reaches them.
        paddings: ``[batch, T]``, 1 at the trailing padded frames.
        labels: ``[batch, U]`` integers.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Example:
        >>> logits = jax.nn.one_hot(jnp.array([[0, 2, 0, 1]]), 3)  # the blank is 0
        >>> targets = jnp.zeros((1, 4)), jnp.array([[2, 1]]), jnp.zeros((1, 2))
        >>> gossamer.speech.ctc_centers(logits, *targets).tolist()
        [[0, 1, 1, 2]]
    """
    blank_id = resolve_blank_id(blank_id, logits.shape[-1])
    log_odds = jax.lax.stop_gradient(jnp.maximum(logits.astype(jnp.float32), FLOOR))
    log_odds -= log_odds[:, :, blank_id, None]
    # [batch, T, U]: what a path's score gains by emitting label u at frame t instead of a blank.
    gains = jnp.take_along_axis(log_odds, labels[:, None], axis=2)
    gains = jnp.where(paddings[:, :, None] > 0, DEAD, gains)

    def advance(best, gain):
        # best[:, u] is the score of the best path that has emitted u labels so far.
        moved = jnp.pad(best[:, :-1] + gain, ((0, 0), (1, 0)), constant_values=DEAD)
        return jnp.maximum(best, moved), moved > best

    def backtrack(num_emitted, emits):
        return num_emitted - jnp.take_along_axis(emits, num_emitted, axis=1), num_emitted[:, 0]

    num_frames, num_labels = _count(paddings), _count(label_paddings)
    start = jnp.full_like(gains, DEAD, shape=(len(labels), labels.shape[1] + 1)).at[:, 0].set(0)
    _, emits = varying.scan(advance, start, gains.swapaxes(0, 1))
    _, centers = varying.scan(backtrack, num_labels, emits, reverse=True)
    evenly = jnp.arange(1, logits.shape[1] + 1)[None] * num_labels // jnp.maximum(num_frames, 1)
    return jnp.where(num_labels > num_frames, evenly, centers.T)
