"""The likelihood of a transducer that predicts durations too (TDT).

At node (t, u) of the `lattice` the joiner draws a token and, independently, a duration d. A blank
leads to (t + d, u) and needs d > 0; the next label leads to (t + d, u + 1). An alignment ends by a
blank that lands on (T, U), as in NeMo, with which Parakeet was trained.

An arc leads d or d + 1 anti-diagonals ahead. So a scan over the anti-diagonals carries what has
arrived so far on the next few. It is differentiated by JAX: its arrays lack the vocabulary.

References:
    H. Xu et al., "Efficient Sequence Transduction by Jointly Predicting Tokens and Durations",
        2023, arXiv:2304.06795.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp

from .._sharding import on_automatic_axes
from .lattice import DEAD, FLOOR, Arcs, count_lengths


@on_automatic_axes
def duration_loss(
    of_tokens: Arcs,
    of_durations: jax.Array,
    durations: Sequence[int],
    logit_paddings: jax.Array,
    label_paddings: jax.Array,
) -> jax.Array:
    """Returns the negative log-probability ``[batch]`` of all alignments.

    Where there is no alignment, it is 1e5 and has no gradient.

    Args:
        of_tokens: log-probabilities of the blank and the next label, each ``[batch, T, U + 1]``.
        of_durations: log-probabilities ``[batch, T, U + 1, durations]``.
        durations: the frames that each of them stands for.
        logit_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
    """
    _, num_frames, num_nodes = of_tokens.blank.shape
    lengths, label_lengths = count_lengths(logit_paddings, label_paddings)
    frame, node = jnp.arange(num_frames)[None, :, None], jnp.arange(num_nodes)[None, None, :]

    # The arcs that leave a node, by the number of anti-diagonals that they lead ahead, less one.
    dead = jnp.full_like(of_tokens.blank, DEAD)
    blanks, labels = [dead] * (max(durations) + 1), [dead] * (max(durations) + 1)
    for index, duration in enumerate(durations):
        of_duration = jnp.maximum(of_durations[..., index], FLOOR)
        # A label must land on a frame, since the last step is a blank; that may land on T.
        has_label = (frame + duration < lengths) & (node < label_lengths)
        labels[duration] = jnp.where(has_label, of_tokens.label + of_duration, DEAD)
        if duration > 0:
            has_blank = (frame + duration <= lengths) & (node <= label_lengths)
            blanks[duration - 1] = jnp.where(has_blank, of_tokens.blank + of_duration, DEAD)

    alphas = _scan_diagonals(Arcs(_by_diagonal(blanks), _by_diagonal(labels)))
    # The end (T, U) lies on the anti-diagonal T + U.
    ends, last_nodes = (lengths + label_lengths).ravel(), label_lengths.ravel()
    read_end = jax.vmap(lambda alpha, end, node: alpha[end, node], in_axes=(2, 0, 0))
    log_likelihood = read_end(alphas, ends, last_nodes)
    return jnp.where(log_likelihood > DEAD / 2, jnp.maximum(-log_likelihood, 0), -FLOOR)


def _by_diagonal(arcs: list[jax.Array]) -> jax.Array:
    """Stacks arcs ``[batch, t, u]`` of each reach to one array ``[t + u, reach, u, batch]``."""
    by_node = jnp.stack(arcs).transpose(2, 3, 0, 1)  # [t, u, reach, batch]
    num_frames, num_nodes = by_node.shape[:2]
    diagonal, node = jnp.indices((num_frames + num_nodes, num_nodes))
    # Places of an anti-diagonal that lie outside the lattice have no arcs.
    gathered = by_node.at[diagonal - node, node].get(
        mode="fill", fill_value=DEAD, wrap_negative_indices=False
    )
    return gathered.swapaxes(1, 2)


def _scan_diagonals(arcs: Arcs) -> jax.Array:
    """Computes the forward log-probabilities alpha, ``[t + u, u, batch]``."""

    def leave(arrived: jax.Array, arcs: Arcs) -> tuple[jax.Array, jax.Array]:
        # `arrived` is [reach, u, batch]. Its first row is complete, and the others move up.
        alpha, further = arrived[:1], jnp.full_like(arrived, DEAD).at[:-1].set(arrived[1:])
        # A label also moves from u to u + 1.
        by_label = jnp.full_like(arrived, DEAD).at[:, 1:].set((alpha + arcs.label)[:, :-1])
        return jnp.logaddexp(further, jnp.logaddexp(alpha + arcs.blank, by_label)), alpha[0]

    start = jnp.full_like(arcs.blank[0], DEAD).at[0, 0].set(0)
    return jax.lax.scan(leave, start, arcs)[1]
