"""The transducer loss for a large vocabulary: the joiner runs only on the nodes that matter.

The loss is exact. Its pass over the joiner leaves out the padded nodes, which are most of a batch
of short texts. The gradient at a node is proportional to the node's posterior, and that of a
trained model is negligible off a narrow path. So the second pass, which costs several times as much
for a node, runs only on the nodes of that path. Both are loops over tiles of listed nodes, as long
as the list is, and hold the logits of one tile.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ...core.jax_tools import trees, varying
from .lattice import FLOOR, Arcs, count_lengths
from .transducer_loss import sum_alignments

NodeJoiner = Callable[[Any, jax.Array, jax.Array], jax.Array]

LEAST_POSTERIOR = 1e-4  # nodes below it get no gradient; a certain alignment's nodes have 1 each
_TILE = 128  # nodes per tile; with 8,000 logits per node, a tile takes 4 MB


class _Settings(NamedTuple):
    joiner: NodeJoiner
    blank_id: int
    durations: tuple[int, ...] | None


class _Targets(NamedTuple):
    next_labels: jax.Array  # [batch, U + 1]
    encoded_paddings: jax.Array
    label_paddings: jax.Array


def sparse_transducer_loss(
    joiner: NodeJoiner,
    params: Any,
    encoded: jax.Array,
    predicted: jax.Array,
    encoded_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    blank_id: int,
    *,
    durations: Sequence[int] | None = None,
) -> jax.Array:
    """Computes the `transducer_loss`, whose gradient leaves out the nodes below `LEAST_POSTERIOR`.

    Args:
        joiner: a pure function of `params`, frames ``[nodes, E]`` and prefixes ``[nodes, P]`` to
            logits ``[nodes, vocabulary]``. It must not close over traced arrays.
        params: of the joiner.
        encoded: ``[batch, T, E]``.
        predicted: ``[batch, U + 1, P]``.
        encoded_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        labels: ``[batch, U]`` integers.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
        blank_id: index of the blank.
        durations: see `transducer_loss`.

    Returns:
        ``[batch]``.
    """
    settings = _Settings(joiner, blank_id, None if durations is None else tuple(durations))
    next_labels = jnp.pad(labels, ((0, 0), (0, 1)), constant_values=blank_id)
    targets = _Targets(next_labels, encoded_paddings, label_paddings)
    return _loss(settings, *varying.alike(params, encoded, predicted, targets))


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _loss(
    settings: _Settings, params: Any, encoded: jax.Array, predicted: jax.Array, targets: _Targets
) -> jax.Array:
    log_probs = _lattice_log_probs(settings, params, encoded, predicted, targets)
    return _sum_alignments(settings, targets, log_probs)


def _forward(
    settings: _Settings, params: Any, encoded: jax.Array, predicted: jax.Array, targets: _Targets
) -> tuple[jax.Array, Any]:
    """The forward rule of `_loss`: returns the losses, and saves each arc's posterior."""
    log_probs = _lattice_log_probs(settings, params, encoded, predicted, targets)
    losses, pull_back = jax.vjp(functools.partial(_sum_alignments, settings, targets), log_probs)
    # The derivative of the log-likelihood by an arc's log-probability is the arc's posterior.
    (posteriors,) = pull_back(-jnp.ones_like(losses))
    return losses, (params, encoded, predicted, targets, posteriors)


def _backward(settings: _Settings, residuals: Any, loss_grads: jax.Array) -> tuple[Any, ...]:
    """The backward rule of `_loss`: backpropagates through the joiner at likely nodes only."""
    params, encoded, predicted, targets, posteriors = residuals
    is_on_path = posteriors[..., :2].sum(-1) > LEAST_POSTERIOR  # either arc leaves the node
    log_prob_grads = -posteriors * loss_grads[:, None, None, None]

    def add_tile(sums: Any, row: jax.Array, frame: jax.Array, node: jax.Array) -> Any:
        log_probs_fn = functools.partial(_tile_log_probs, settings, targets.next_labels[row, node])
        _, pull_back = jax.vjp(log_probs_fn, params, encoded[row, frame], predicted[row, node])
        # The nodes that fill up the last tile lie beyond the batch: they read 0, and are dropped.
        cotangents = log_prob_grads.at[row, frame, node].get(mode="fill", fill_value=0)
        param_grads, frame_grads, prefix_grads = pull_back(cotangents)
        param_sums, encoded_sums, predicted_sums = sums
        return (
            optax.tree.add(param_sums, param_grads),
            encoded_sums.at[row, frame].add(frame_grads, mode="drop"),
            predicted_sums.at[row, node].add(prefix_grads, mode="drop"),
        )

    # In half precision, a long sum would lose its later terms.
    inputs = params, encoded, predicted
    zeros = trees.wide_zeros(inputs)
    sums = _fold_tiles(add_tile, zeros, is_on_path)
    return *optax.tree.cast_like(sums, inputs), None


_loss.defvjp(_forward, _backward)


def _lattice_log_probs(
    settings: _Settings, params: Any, encoded: jax.Array, predicted: jax.Array, targets: _Targets
) -> jax.Array:
    """Computes the blank, label and duration log probabilities at each lattice node.

    Returns ``[batch, T, U + 1, 2 + durations]``, with 0 at padded nodes.
    """
    num_frames, num_labels = count_lengths(targets.encoded_paddings, targets.label_paddings)
    has_frame = jnp.arange(encoded.shape[1])[None, :, None] < num_frames
    is_valid = has_frame & (jnp.arange(predicted.shape[1])[None, None] <= num_labels)

    def write_tile(lattice: Any, row: jax.Array, frame: jax.Array, node: jax.Array) -> jax.Array:
        next_labels = targets.next_labels[row, node]
        log_probs = _tile_log_probs(
            settings, next_labels, params, encoded[row, frame], predicted[row, node]
        )
        return lattice.at[row, frame, node].set(log_probs, mode="drop")

    shape = *is_valid.shape, 2 + len(settings.durations or ())
    return _fold_tiles(write_tile, jnp.zeros_like(encoded, jnp.float32, shape), is_valid)


def _tile_log_probs(
    settings: _Settings, next_labels: jax.Array, params: Any, frames: jax.Array, prefixes: jax.Array
) -> jax.Array:
    """Returns log-probabilities ``[nodes, 2 + durations]``: blank, next label, each duration."""
    logits = settings.joiner(params, frames, prefixes).astype(jnp.float32)
    num_tokens = logits.shape[1] - len(settings.durations or ())
    token_logits, duration_logits = jnp.split(logits, [num_tokens], axis=1)
    tokens = jnp.stack([jnp.full_like(next_labels, settings.blank_id), next_labels], axis=1)
    chosen = jnp.take_along_axis(token_logits, tokens, axis=1, mode="clip")
    arcs = jnp.maximum(chosen - jax.nn.logsumexp(token_logits, axis=1, keepdims=True), FLOOR)
    if settings.durations is None:
        return arcs
    return jnp.concatenate([arcs, jax.nn.log_softmax(duration_logits)], axis=1)


def _sum_alignments(settings: _Settings, targets: _Targets, log_probs: jax.Array) -> jax.Array:
    """Returns the losses ``[batch]`` from the result of `_lattice_log_probs`."""
    parts = Arcs(log_probs[..., 0], log_probs[..., 1]), log_probs[..., 2:]
    paddings = targets.encoded_paddings, targets.label_paddings
    return sum_alignments(parts, settings.durations, *paddings)


def _fold_tiles(visit: Callable[..., Any], start: Any, is_listed: jax.Array) -> Any:
    """Folds ``visit(carry, rows, frames, prefixes)`` over the nodes in the mask `is_listed`.

    Each call gets the indices of `_TILE` nodes. The last tile is padded with an out-of-range row.
    """
    # The list has a static size, with room for all nodes; the loop ends at its last used tile.
    size = is_listed.size + -is_listed.size % _TILE
    indices = jnp.nonzero(is_listed, size=size, fill_value=(len(is_listed), 0, 0))
    tiles = jnp.stack(indices).reshape(3, -1, _TILE)
    num_tiles = -(-is_listed.sum() // _TILE)
    return jax.lax.fori_loop(0, num_tiles, lambda n, carry: visit(carry, *tiles[:, n]), start)
