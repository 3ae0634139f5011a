"""The transducer loss over the alignments near those of the auxiliary CTC loss.

Of the T (U + 1) nodes of a lattice nearly all have no probability to speak of.  Here the joiner
sees at each frame only a band of prefixes, around the one that CTC has most likely written by then,
so that its work grows with the length of a recording and not with its square.  Leaving alignments
out can only raise the loss.

References:
    F. Kuang et al., "Pruned RNN-T for fast, memory-efficient ASR training", 2022, arXiv:2206.13236
        (a band of constant width, and what keeps it connected).
    Y. Wang et al., "Accelerating RNN-T Training and Inference Using CTC guidance", 2022,
        arXiv:2210.16481.
"""

import jax
import jax.numpy as jnp

from .lattice import FLOOR, Arcs, arc_posteriors, lattice_loss
from .transducer_loss import Joiner, arc_log_probs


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
) -> jax.Array:
    """`joint_transducer_loss` of the alignments in a band; exact if it is wider than the labels.

    Args:
        joiner: a pure function of frames ``[batch, T, 1, E]`` and prefixes ``[batch, T, width, P]``
            to logits ``[batch, T, width, vocabulary]``; the blank is 0.
        encoded: ``[batch, T, E]``.
        predicted: ``[batch, U + 1, P]``.
        encoded_paddings: ``[batch, T]``.
        labels: ``[batch, U]`` integers.
        label_paddings: ``[batch, U]``.
        centers: ``[batch, T]``, about how many labels are written at each frame.
        width: prefixes of a frame, at least 2.

    Returns:
        ``[batch]``.
    """
    batch, num_frames, _ = encoded.shape
    num_nodes = predicted.shape[1]
    width = min(width, num_nodes)
    starts = band_starts(centers, encoded_paddings, label_paddings, width)
    rows, frames, places = jnp.indices((batch, num_frames, width), sparse=True)
    nodes = starts[:, :, None] + places
    logits = joiner(encoded[:, :, None], jnp.asarray(predicted)[rows, nodes])
    # Each frame is a lattice of its own, with the labels between its nodes.
    between = jnp.asarray(labels)[rows, nodes[:, :, :-1]].reshape(batch * num_frames, width - 1)
    arcs = arc_log_probs(logits.reshape(batch * num_frames, 1, width, -1), between)
    arcs = arcs._replace(label=arcs.label.at[:, :, -1].set(FLOOR))  # it leaves the band

    def spread(band: jax.Array) -> jax.Array:
        whole = jnp.full((batch, num_frames, num_nodes), FLOOR, band.dtype)
        return whole.at[rows, frames, nodes].set(band.reshape(nodes.shape), unique_indices=True)

    return lattice_loss(jax.tree.map(spread, arcs), encoded_paddings, label_paddings)


def band_starts(
    centers: jax.Array, paddings: jax.Array, label_paddings: jax.Array, width: int
) -> jax.Array:
    """The first prefix of each frame's band, ``[batch, T]``, such that an alignment lies in them.

    Bands begin with the empty prefix, end with the whole, never go back, and overlap.
    """
    num_frames, num_labels = (
        jnp.sum(1 - x.astype(jnp.int32), axis=1, keepdims=True) for x in (paddings, label_paddings)
    )
    farthest = (width - 1) * jnp.arange(centers.shape[1])[None]
    needed = num_labels - (width - 1) * num_frames + farthest  # to reach the end in time
    starts = jnp.maximum(centers - width // 2, needed)
    starts = jnp.clip(starts, 0, jnp.maximum(num_labels + 1 - width, 0)).at[:, 0].set(0)
    return jax.lax.cummin(jax.lax.cummax(starts, axis=1) - farthest, axis=1) + farthest


def ctc_centers(
    logits: jax.Array, paddings: jax.Array, labels: jax.Array, label_paddings: jax.Array
) -> jax.Array:
    """How many labels are written at each frame, ``[batch, T]``, by the logits of CTC.

    These stand in for a joiner that ignores the prefix.  The posterior knows the whole recording:
    forward probabilities alone fall behind after every label that is hard to hear.

    Args:
        logits: ``[batch, T, vocabulary]``; no gradient reaches them.
        paddings: ``[batch, T]``.
        labels: ``[batch, U]``.
        label_paddings: ``[batch, U]``.
    """
    log_probs = jax.nn.log_softmax(jax.lax.stop_gradient(logits))
    label = jnp.take_along_axis(log_probs, jnp.pad(labels, ((0, 0), (0, 1)))[:, None], axis=2)
    # Every alignment has one blank in each frame, so what blanks cost does not matter.
    posteriors = arc_posteriors(Arcs(jnp.zeros_like(label), label), paddings, label_paddings)
    return jnp.argmax(posteriors.blank, axis=2)
