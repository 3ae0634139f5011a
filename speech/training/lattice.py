"""The alignment lattice of a transducer: its likelihood and the posterior probability of each arc.

Node (t, u) has consumed t frames and emitted u labels. A blank leads from (t, u) to (t + 1, u), a
label to (t, u + 1), and an alignment is a path from (0, 0) to (T, U). With the log-probabilities
b(t, u) and l(t, u) of the two arcs that leave a node,

    alpha(t, u) = logaddexp(alpha(t - 1, u) + b(t - 1, u), alpha(t, u - 1) + l(t, u - 1)),
    log P       = alpha(T, U),

and beta, the log-probability of reaching the end, is the alpha of the reversed lattice.  Nodes with
equal t + u depend only on those with one less, so that one scan over T + U anti-diagonals computes
both side by side, with u as rows and the sequences of the batch as lanes.

Two choices keep float32 accurate on long recordings.  Each anti-diagonal, or on an accelerator
every sixteenth, is shifted to a maximum of zero and the shifts are summed at the end, so that no
value grows with T.  And as every alignment crosses from one anti-diagonal to the next on exactly
one arc, posteriors are normalized over the arcs of each such *crossing*, not by log P.

Shorter sequences of a batch reach the common end (T, U) on *free* arcs, of probability 1: blanks
after their last frame, then labels below the last frame of the lattice. `DEAD` stands for log 0.

References:
    A. Graves, "Sequence Transduction with Recurrent Neural Networks", 2012, arXiv:1211.3711.
    T. Bagby, K. Rao, K. C. Sim, "Efficient Implementation of Recurrent Neural Network Transducer in
        TensorFlow", 2018, IEEE Spoken Language Technology Workshop.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ...core.jax_tools import varying
from .._sharding import on_automatic_axes

FLOOR = -1e5  # least log-probability of an arc: an impossible label costs 1e5, not infinity
DEAD = -1e30  # log-probability of an arc that does not exist; finite, because inf - inf is NaN

# Anti-diagonals per loop iteration on an accelerator, where kernel launches cost far more than the
# arithmetic. In so many steps, values drift too little from zero to lose accuracy.
_BLOCK = 16


class Arcs(NamedTuple):
    """One value for each of the two arcs that leave each node of a lattice."""

    blank: jax.Array  # [batch, T, U + 1]: from (t, u) to (t + 1, u)
    label: jax.Array  # [batch, T, U + 1]: from (t, u) to (t, u + 1); column U has no meaning


@on_automatic_axes
def lattice_loss(
    log_probs: Arcs, logit_paddings: jax.Array, label_paddings: jax.Array
) -> jax.Array:
    """Negative log-probability of all alignments together, -log P.

    Its gradient with respect to an arc is minus the arc's posterior, see `arc_posteriors`.  The
    recursion runs in float32 or better; log-probabilities below -1e5 count as -1e5.

    Args:
        log_probs: log-probabilities of the arcs, each ``[batch, T, U + 1]``.
        logit_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.

    Returns:
        ``[batch]``, never negative; 0 with zero gradient for a sequence without frames.
    """
    # Under `shard_map`, this types all arguments as varying over the same mesh axes.
    return _lattice_loss(*varying.alike(_widen(log_probs), logit_paddings, label_paddings))


@on_automatic_axes
def arc_posteriors(log_probs: Arcs, logit_paddings: jax.Array, label_paddings: jax.Array) -> Arcs:
    """Probability that an alignment uses an arc, given the labels.

    The two arcs of a node sum to its occupancy. In each frame the blanks sum to one over u; for
    each label the labels sum to one over t.

    Args:
        log_probs: log-probabilities of the arcs, each ``[batch, T, U + 1]``.
        logit_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.

    Returns:
        Posteriors, each ``[batch, T, U + 1]``, zero in the padding.
    """
    return _forward_backward(_widen(log_probs), logit_paddings, label_paddings)[1]


def _widen(log_probs: Arcs) -> Arcs:
    """The log-probabilities in float32, unless their type is wider."""
    wide = jnp.promote_types(jnp.result_type(*log_probs), jnp.float32)
    return Arcs(*(x.astype(wide) for x in log_probs))


@jax.custom_vjp
def _lattice_loss(
    log_probs: Arcs, logit_paddings: jax.Array, label_paddings: jax.Array
) -> jax.Array:
    """The loss ``[batch]`` by the forward recursion alone; `_forward_backward` serves its VJP."""
    _, log_likelihood = _scan_diagonals(
        _arcs_by_diagonal(log_probs, logit_paddings, label_paddings)
    )
    return jnp.maximum(-log_likelihood, 0)


def _loss_backward(posteriors, gradient):
    """The gradient of the loss with respect to an arc is minus the arc's posterior."""
    return jax.tree.map(lambda x: -gradient[:, None, None] * x, posteriors), None, None


def _forward_backward(log_probs, logit_paddings, label_paddings):
    """The transducer loss ``[batch]``, and each arc's posterior ``[batch, T, U + 1]``.

    An arc's posterior is proportional to the probability of reaching it (alpha), times its own,
    times that of going on to the end (beta). Beta is the alpha of the reversed lattice. The work
    is done on arrays ``[anti-diagonal, u, batch]``, which `_unskew` turns back at the end.
    """
    num_frames = log_probs.blank.shape[1]
    arcs = _arcs_by_diagonal(log_probs, logit_paddings, label_paddings)
    # One scan runs in both directions. They get an axis of their own, since joining them along a
    # sharded batch would move lattices between devices.
    both_directions = jax.tree.map(lambda x: jnp.stack([x, jnp.flip(x, (0, 1))], axis=2), arcs)
    diagonals, log_likelihood = _scan_diagonals(both_directions)
    # alpha[d] is of anti-diagonal d, where the arcs[d] begin, and beta[d] of d + 1, where they end.
    alpha = diagonals[:, :, 0]
    beta = jnp.flip(diagonals[:, :, 1], (0, 1))
    through_blank = alpha + arcs.blank + beta  # from u to u
    through_label = alpha[:, :-1] + arcs.label + beta[:, 1:]  # from u to u + 1
    through_arc = jnp.concatenate([through_blank, through_label], axis=1)
    # Every alignment takes exactly one arc from an anti-diagonal to the next, so these arcs'
    # posteriors sum to 1. Normalizing them also cancels the shifts of alpha and beta.
    diagonal_posteriors = jax.nn.softmax(through_arc, axis=1)
    blank, label = jnp.split(diagonal_posteriors, [alpha.shape[1]], axis=1)
    label = jnp.pad(label, ((0, 0), (0, 1), (0, 0)))  # no label arc leaves row U
    is_unpadded = _unpadded_masks(log_probs, logit_paddings, label_paddings)
    posteriors = Arcs(
        blank=jnp.where(is_unpadded.blank, _unskew(blank, num_frames), 0),
        label=jnp.where(is_unpadded.label, _unskew(label, num_frames), 0),
    )
    # Index 0 is the forward direction; rounding may leave its loss slightly below zero.
    return jnp.maximum(-log_likelihood[0], 0), posteriors


_lattice_loss.defvjp(_forward_backward, _loss_backward)


def _scan_diagonals(arcs: Arcs) -> tuple[jax.Array, jax.Array]:
    """The forward recursion of transducer lattices, one anti-diagonal t + u at a time.

    `arcs` come from `_arcs_by_diagonal`; their trailing axes (`lanes`) index independent lattices.
    Returns the forward log-probabilities alpha ``[T + U, U + 1, *lanes]``, each diagonal shifted to
    a maximum near 0, and the log-probability of all alignments, ``[*lanes]``.
    """
    # All paths begin at the node (0, 0); `DEAD` stands for log 0.
    start = jnp.full_like(arcs.blank, DEAD, shape=arcs.blank.shape[1:]).at[0].set(0)
    # On an accelerator, `_scan_blocks` unrolls several steps, to save kernel launches.
    scan_one_by_one = functools.partial(_scan_with_shifts, _cross)
    return jax.lax.platform_dependent(start, arcs, cpu=scan_one_by_one, default=_scan_blocks)


def _cross(alpha: jax.Array, arcs: Arcs) -> tuple[jax.Array, jax.Array]:
    """One step of the forward recursion: returns the next anti-diagonal and the current one."""
    # A blank keeps the row u, and a label moves to u + 1; no label leads into row 0.
    dead = jnp.full_like(alpha[:1], DEAD)
    from_label = jnp.concatenate([dead, alpha[:-1] + arcs.label])
    return add_logs(alpha + arcs.blank, from_label), alpha


def add_logs(left: jax.Array, right: jax.Array) -> jax.Array:
    """`jnp.logaddexp` of finite values, in half its time on a CPU, where `log1p` is slow."""
    # Unlike those of `maximum` and `abs`, these derivatives are also right at a tie.
    larger, smaller = jnp.where(left > right, left, right), jnp.where(left > right, right, left)
    return larger + jnp.log(1 + jnp.exp(smaller - larger))


def _scan_with_shifts(
    advance: Callable[[jax.Array, Arcs], Any], start: jax.Array, arcs: Arcs
) -> tuple[jax.Array, jax.Array]:
    """Scans `advance` with alpha renormalized at each step; returns its outputs, and log P.

    `advance(alpha, arcs)` returns the next anti-diagonal and an output. `start` is the first alpha.
    """

    def step(alpha, arcs):
        # The shift keeps float32 accurate on long recordings; it is added back at the end.
        shift = jnp.max(alpha, axis=0, keepdims=True)
        alpha, outputs = advance(alpha - shift, arcs)
        return alpha, (outputs, shift[0])

    end, (alphas, shifts) = jax.lax.scan(step, start, arcs)
    return alphas, end[-1] + jnp.sum(shifts, axis=0)  # the last row is the end node (T, U)


def _scan_blocks(start: jax.Array, arcs: Arcs) -> tuple[jax.Array, jax.Array]:
    """The forward recursion for accelerators, `_BLOCK` anti-diagonals in each loop iteration.

    The steps of a block are unrolled, so that they fuse into few kernels. `arcs` are
    ``[T + U, u, ...]``: 40 anti-diagonals are padded to three blocks of 16. `start` is the first
    alpha. Returns the alpha of each anti-diagonal, shifted once per block, and log P.
    """
    num_crossings = len(arcs.blank)
    num_blocks = -(-num_crossings // _BLOCK)  # rounded up

    def to_blocks(x: jax.Array, filling: float) -> jax.Array:
        after_end = (0, num_blocks * _BLOCK - num_crossings)
        x = jnp.pad(x, [after_end] + [(0, 0)] * (x.ndim - 1), constant_values=filling)
        return x.reshape(num_blocks, _BLOCK, *x.shape[1:])

    # Free blanks fill the last block: they leave alpha as it is.
    blocks = Arcs(to_blocks(arcs.blank, 0), to_blocks(arcs.label, DEAD))
    cross_block = functools.partial(jax.lax.scan, _cross, unroll=True)
    alphas, log_likelihood = _scan_with_shifts(cross_block, start, blocks)
    alphas = alphas.reshape(num_blocks * _BLOCK, *start.shape)
    return alphas[:num_crossings], log_likelihood


def _arcs_by_diagonal(log_probs: Arcs, logit_paddings, label_paddings) -> Arcs:
    """Rearranges arc log-probabilities ``[batch, T, U + 1]`` by the anti-diagonal t + u.

    Returns blanks ``[T + U, U + 1, batch]`` and labels ``[T + U, U, batch]``. Arcs in the padding
    become impossible, but for one path that takes each sequence to the common end (T, U) at no
    cost. With T = 3 and U = 2, a sequence of 2 frames and 1 label ends at node (2, 1). A free blank
    leads on to (3, 1), and a free label to (3, 2).
    """
    _, num_frames, num_nodes = log_probs.blank.shape
    lengths, label_lengths = count_lengths(logit_paddings, label_paddings)
    frame = jnp.arange(num_frames + 1)[None, :, None]
    node = jnp.arange(num_nodes)[None, None, :]
    # Free labels lie at t = T, so the label arcs get one more frame than the blanks.
    is_free = Arcs(
        blank=(frame[:, :-1] >= lengths) & (node == label_lengths),
        label=(frame == num_frames) & (node >= label_lengths),
    )
    is_unpadded = _unpadded_masks(log_probs, logit_paddings, label_paddings)

    def mask_and_add_free_arcs(
        arcs: jax.Array, is_unpadded: jax.Array, is_free: jax.Array
    ) -> jax.Array:
        arcs = jnp.where(is_unpadded, jnp.maximum(arcs, FLOOR), DEAD)
        extra_frames = is_free.shape[1] - num_frames  # 1 for labels, 0 for blanks
        arcs = jnp.pad(arcs, ((0, 0), (0, extra_frames), (0, 0)), constant_values=DEAD)
        return jnp.where(is_free, 0, arcs)

    blank, label = jax.tree.map(mask_and_add_free_arcs, log_probs, is_unpadded, is_free)
    num_crossings = num_frames + num_nodes - 1
    return Arcs(_skew(blank, num_crossings), _skew(label[:, :, :-1], num_crossings))


def _unpadded_masks(log_probs: Arcs, logit_paddings, label_paddings) -> Arcs:
    """Masks of the arcs that are not padding, ``[batch, T, U + 1]`` each."""
    _, num_frames, num_nodes = log_probs.blank.shape
    lengths, label_lengths = count_lengths(logit_paddings, label_paddings)
    real_frame = jnp.arange(num_frames)[None, :, None] < lengths
    node = jnp.arange(num_nodes)[None, None, :]
    return Arcs(real_frame & (node <= label_lengths), real_frame & (node < label_lengths))


def count_lengths(
    logit_paddings: jax.Array, label_paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Frames and labels of each sequence, ``[batch, 1, 1]``; no labels where no frames are."""
    frames, labels = (
        jnp.sum(1 - x.astype(jnp.int32), axis=1)[:, None, None]
        for x in (logit_paddings, label_paddings)
    )
    return frames, jnp.where(frames > 0, labels, 0)


def _skew(x: jax.Array, num_crossings: int) -> jax.Array:
    """Indexes a lattice by anti-diagonal: ``[batch, t, u] -> [t + u, u, batch]``.

    This needs no gather. Each row u is padded to `num_crossings` + 1 entries; reading the flat
    array back in rows of `num_crossings` then shifts row u right by u. With 3 crossings, and a dot
    for `DEAD`, the rows "ab" and "cd" are padded to "ab..cd..", and read back as "ab." and ".cd".
    """
    batch, num_frames, num_nodes = x.shape
    x = jnp.transpose(x, (2, 1, 0))
    extra = num_crossings + 1 - num_frames
    x = jnp.pad(x, ((0, 0), (0, extra), (0, 0)), constant_values=DEAD)
    x = x.reshape(num_nodes * (num_crossings + 1), batch)[: num_nodes * num_crossings]
    return x.reshape(num_nodes, num_crossings, batch).swapaxes(0, 1)


def _unskew(x: jax.Array, num_frames: int) -> jax.Array:
    """Undoes the indexing of a lattice by anti-diagonal: ``[t + u, u, batch] -> [batch, t, u]``.

    This needs no gather. Reading the flat array in rows that are one entry longer shifts row u left
    by u: the rows "ab." and ".cd" are read as "ab.." and "cd..", and cut to `num_frames` = 2.
    """
    num_crossings, num_nodes, batch = x.shape
    x = x.swapaxes(0, 1).reshape(num_nodes * num_crossings, batch)
    x = jnp.pad(x, ((0, num_nodes), (0, 0)))
    x = x.reshape(num_nodes, num_crossings + 1, batch)[:, :num_frames]
    return jnp.transpose(x, (2, 1, 0))
