"""The transducer (RNN-T) loss, with a memory-efficient tiled joiner.

The loss is -log P(labels | frames), summed over all alignments of T blanks with U labels (see
`lattice`).  Of the logits z(t, u, k) the lattice needs only two values per node,

    b(t, u) = z(t, u, blank) - logsumexp_k z(t, u, k),    l(t, u) alike for label u + 1,

and with the posteriors B and L of these two arcs the gradient is

    dloss/dz(t, u, k) = (B + L) softmax(z)_k - [k = blank] B - [k = label u + 1] L:

one pass over the logits, with the normalizer from the forward pass, and no array of
log-probabilities.  `joint_transducer_loss` goes further and never holds the logits of more than a
few frames: it computes them tile by tile, once for b and l and once more for their gradients.

With `durations` the last logits are those of how many frames an arc takes, see `duration_lattice`.
Neither loss is reduced; mind that averages over utterances and over labels differ.

A *node* (t, u) pairs frame t with the *prefix* of u labels; `Arcs` holds a value for its blank arc
and one for its label arc. A *tile* is a few consecutive frames, and `read` maps its logits to
log-probabilities of arcs. `trees.widen` casts to at least float32, and `on_automatic_axes` lets the
compiler shard a function's arrays.

References:
    A. Graves, "Sequence Transduction with Recurrent Neural Networks", 2012, arXiv:1211.3711.
    J. Li, R. Zhao, H. Hu, Y. Gong, "Improving RNN Transducer Modeling for End-to-End Speech
        Recognition", 2019, arXiv:1909.12415: the merged gradient.
    J. Yu et al., "FastEmit: Low-latency Streaming ASR with Sequence-level Emission Regularization",
        2021, arXiv:2010.11148: L is scaled by 1 + lambda.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.core import Tracer

from ...core.jax_tools import trees, varying
from .._sharding import on_automatic_axes, per_example
from ..text import resolve_blank_id
from .duration_lattice import duration_loss
from .joiner_modules import Joiner as Joiner
from .joiner_modules import prepare_joiner
from .joiner_tiles import NORMALIZER, read_tiles
from .lattice import FLOOR, Arcs, lattice_loss


def transducer_loss(
    logits: jax.Array,
    logit_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    blank_id: int = 0,
    *,
    durations: Sequence[int] | None = None,
    fastemit_lambda: float | jax.Array = 0.0,
) -> jax.Array:
    """Computes the RNN-T loss: the labels' negative log-probability, summed over alignments.

    Arguments follow ``optax.ctc_loss``.  There may be more labels than frames, and no labels at
    all.  A sequence without frames has loss 0 and gradient zero.  A label with logit -inf costs
    1e5.  The loss is computed in float32 or better and the gradient has the dtype of the logits.

    Args:
        logits: ``[batch, T, U + 1, vocabulary]``, unnormalized; entry u follows u labels.
        logit_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        labels: ``[batch, U]`` integers; values in the padding do not matter.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.
        durations: of a token-and-duration transducer (TDT), such as ``(0, 1, 2, 3, 4)``: the frames
            for which further logits after those of the vocabulary stand.
        fastemit_lambda: FastEmit weight, at least 0. It scales the gradient of label emissions by
            ``1 + fastemit_lambda``, so that a streaming model emits earlier. The value of the loss
            does not change.

    Returns:
        Losses ``[batch]``, never negative. Under `jax.jit`, a sequence with a label outside the
        vocabulary gets NaN.

    Raises:
        ValueError: if shapes disagree, or a label or `blank_id` is outside the vocabulary.

    Example:
        >>> from gossamer.speech.training.transducer_loss import transducer_loss
        >>> logits = jnp.zeros((1, 2, 2, 3))  # 2 alignments of 3 symbols, each symbol 1/3
        >>> transducer_loss(logits, jnp.zeros((1, 2)), jnp.array([[1]]), jnp.zeros((1, 1)))
        Array([2.6026897], dtype=float32)
    """
    _check_shapes(logits.shape[:3], logit_paddings, labels, label_paddings)
    log_probs = _node_log_probs(logits, labels, blank_id, durations)
    log_probs = _fastemit(log_probs, fastemit_lambda)
    losses = sum_alignments(log_probs, durations, logit_paddings, label_paddings)
    vocabulary_size = logits.shape[-1] - (0 if durations is None else len(durations))
    return check_labels(losses, logit_paddings, labels, label_paddings, vocabulary_size)


def joint_transducer_loss(
    joiner: Joiner,
    encoded: jax.Array,
    predicted: jax.Array,
    encoded_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    blank_id: int = 0,
    *,
    frames_per_tile: int | None = None,
    durations: Sequence[int] | None = None,
    fastemit_lambda: float | jax.Array = 0.0,
) -> jax.Array:
    """Computes the RNN-T loss from a joiner, without ever storing all of its logits.

    The result equals `transducer_loss`, with gradients for `encoded`, `predicted` and the joiner's
    weights. The joiner runs twice on each tile of frames, so memory grows with
    ``batch * frames_per_tile * (U + 1) * vocabulary``. Gradients are summed over tiles in float32
    or better.

    Args:
        joiner: maps frames ``[batch, t, 1, E]`` and prefixes ``[batch, 1, U + 1, P]`` to logits
            ``[batch, t, U + 1, vocabulary]``, each frame independently. It may be a function, or a
            linen or NNX module or method. Dropout draws a new mask for each tile.
        encoded: ``[batch, T, E]``, the encoder's frames.
        predicted: ``[batch, U + 1, P]``, the predictor's output after 0 to U labels.
        encoded_paddings: ``[batch, T]``, 1 at the trailing padded frames.
        labels: ``[batch, U]`` integers; values in the padding do not matter.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.
        frames_per_tile: frames per call of the joiner. By default a tile has at most 2048 lattice
            nodes and 2**19 logits on a CPU, and 64 times as many on an accelerator.
        durations: see `transducer_loss`.
        fastemit_lambda: FastEmit weight, at least 0. It scales the gradient of label emissions by
            ``1 + fastemit_lambda``, so that a streaming model emits earlier. The value of the loss
            does not change.

    Returns:
        Losses ``[batch]``, never negative. Under `jax.jit`, a sequence with a label outside the
        vocabulary gets NaN.

    Raises:
        ValueError: if shapes disagree, or a label, `blank_id` or `frames_per_tile` is out of range.

    Example:
        >>> from gossamer.speech import joint_transducer_loss
        >>> encoded, predicted = jnp.ones((1, 2, 4)), jnp.ones((1, 2, 4))  # 2 frames, 1 label
        >>> weights = jnp.zeros((4, 3))  # 3 symbols, all equally likely
        >>> loss = joint_transducer_loss(
        ...     lambda h, g: jnp.tanh(h * g) @ weights, encoded, predicted,
        ...     jnp.zeros((1, 2)), labels=jnp.array([[1]]), label_paddings=jnp.zeros((1, 1)))
        >>> round(float(loss[0]), 2)  # 2 alignments of 3 symbols each: -log(2 / 27)
        2.6
    """
    lattice_shape = (*encoded.shape[:2], predicted.shape[1])
    _check_shapes(lattice_shape, encoded_paddings, labels, label_paddings)
    encoded, predicted = zero_padding(encoded, predicted, encoded_paddings, label_paddings)
    read = functools.partial(_node_log_probs, labels=labels, blank_id=blank_id, durations=durations)
    # One call on the first frame, outside the loop over tiles, lets Flax modules create their
    # parameters, and shows the number of logits.
    joiner, num_logits = prepare_joiner(joiner, encoded[:, :1, None], predicted[:, None])
    log_probs = read_tiles(
        read, joiner, encoded, predicted, num_logits=num_logits, frames_per_tile=frames_per_tile
    )
    log_probs = _fastemit(log_probs, fastemit_lambda)
    losses = sum_alignments(log_probs, durations, encoded_paddings, label_paddings)
    vocabulary_size = num_logits - (0 if durations is None else len(durations))
    return check_labels(losses, encoded_paddings, labels, label_paddings, vocabulary_size)


def check_labels(
    losses: jax.Array,
    frame_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    vocabulary_size: int,
) -> jax.Array:
    """Returns `losses`; a label outside the vocabulary raises, or gives NaN if it is traced."""
    labels = jnp.asarray(labels, jnp.int32)  # a narrower type may not hold the vocabulary's size
    # A sequence without frames has loss 0, whatever its labels.
    is_used = (label_paddings == 0) & jnp.any(frame_paddings == 0, axis=1, keepdims=True)
    is_outside = is_used & ((labels < 0) | (labels >= vocabulary_size))
    is_invalid = jnp.any(is_outside, axis=1)
    if isinstance(is_invalid, Tracer):  # under `jax.jit`, values cannot raise an error
        # A factor, unlike a replaced value, makes the gradient NaN too.
        return losses * jnp.where(is_invalid, jnp.nan, 1.0)
    if jnp.any(is_invalid):
        used = labels * is_used
        outlier = used.min() if used.min() < 0 else used.max()
        raise ValueError(
            f"`labels` must lie in the vocabulary, from 0 to {vocabulary_size - 1}, got {outlier}. "
            "Give the joiner a logit for every label and the blank, and mark padding with 1 in "
            "`label_paddings`."
        )
    return losses


def _fastemit(
    log_probs: tuple[Arcs, jax.Array | None], weight: float | jax.Array
) -> tuple[Arcs, jax.Array | None]:
    """Scales the gradient of the label arcs by ``1 + weight``, and keeps their values."""
    if not isinstance(weight, jax.Array):  # an array may be traced, and cannot be tested
        if not weight >= 0:
            raise ValueError(f"`fastemit_lambda` must be at least 0, got {weight}.")
        if weight == 0:
            return log_probs
    arcs, duration_log_probs = log_probs
    # The difference is zero, but has the gradient of `arcs.label`.
    label = arcs.label + weight * (arcs.label - jax.lax.stop_gradient(arcs.label))
    return arcs._replace(label=label), duration_log_probs


@on_automatic_axes
def _node_log_probs(
    logits: jax.Array, labels: jax.Array, blank_id: int, durations: Sequence[int] | None
) -> tuple[Arcs, jax.Array | None]:
    """Returns the log-probabilities of the blank and label arcs, and of any TDT durations."""
    if durations is None:
        return arc_log_probs(logits, labels, blank_id), None
    has_duplicates = len(set(durations)) < len(durations)
    if has_duplicates or any(frames < 0 for frames in durations) or not any(durations):
        raise ValueError(f"`durations` must differ, be at least 0 and not all 0, got {durations}.")
    # The last logits are the durations', which have a softmax of their own.
    token_logits, duration_logits = jnp.split(logits, [logits.shape[-1] - len(durations)], axis=-1)
    arcs = arc_log_probs(token_logits, labels, blank_id)
    return arcs, jax.nn.log_softmax(trees.widen(duration_logits))


def sum_alignments(
    log_probs: tuple[Arcs, jax.Array | None], durations: Sequence[int] | None, *paddings: jax.Array
) -> jax.Array:
    """Returns the losses ``[batch]``: minus the log-probability of all alignments together.

    Args:
        log_probs: of the blank and label arcs, and of the durations or None.
        durations: the frames that an arc may take in a token-and-duration transducer, or None.
        *paddings: of the frames, ``[batch, T]``, and of the labels, ``[batch, U]``.
    """
    arcs, duration_log_probs = log_probs
    if durations is None or duration_log_probs is None:
        return lattice_loss(arcs, *paddings)
    return duration_loss(arcs, duration_log_probs, durations, *paddings)


def zero_padding(
    encoded: jax.Array, predicted: jax.Array, encoded_paddings: jax.Array, label_paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Sets the joiner's inputs to zero at padded frames and prefixes."""
    # Padded nodes have a gradient of zero, but zero times NaN would reach the joiner's weights.
    is_prefix = jnp.pad(label_paddings == 0, ((0, 0), (1, 0)), constant_values=True)
    encoded = jnp.where((encoded_paddings == 0)[:, :, None], encoded, 0)
    predicted = jnp.where(is_prefix[:, :, None], predicted, 0)
    return encoded, predicted


@on_automatic_axes
def arc_log_probs(logits: jax.Array, labels: jax.Array, blank_id: int = 0) -> Arcs:
    """Log-probabilities of the blank and of the next label at every node.

    Args:
        logits: ``[batch, T, U + 1, vocabulary]``, unnormalized.
        labels: ``[batch, U]`` integers.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        Log-probabilities of the arcs, each ``[batch, T, U + 1]``, in float32 or better; at least
        -1e5 where a logit is -inf.

    Raises:
        ValueError: if `blank_id` is outside the vocabulary.
    """
    blank_id = resolve_blank_id(blank_id, logits.shape[-1])
    # No label follows the last node, so the blank fills its place. Under `shard_map`, `alike` types
    # both arrays as varying over the same mesh axes.
    labels = jnp.pad(labels, ((0, 0), (0, 1)), constant_values=blank_id)
    return _arc_log_probs(*varying.alike(logits, labels), blank_id)


@functools.partial(jax.custom_vjp, nondiff_argnums=(2,))
def _arc_log_probs(logits, next_labels, blank_id):
    """Log-probabilities of the blank and the next label, with a gradient that saves memory."""
    arcs, _ = _arcs_forward(logits, next_labels, blank_id)
    return arcs


def _arcs_forward(logits, next_labels, blank_id):
    """Log-probabilities of the blank and the next label, and what their gradient needs.

    `logits` are ``[batch, T, U + 1, vocabulary]`` and `next_labels` ``[batch, U + 1]``; both kinds
    of arcs are ``[batch, T, U + 1]``. This is the forward rule of a custom gradient, which needs no
    array of all log-probabilities.
    """
    wide = trees.widen(logits)
    normalizer, label = jax.lax.platform_dependent(
        logits, next_labels, cuda=_read_in_one_pass, default=_read_separately
    )
    # The floor avoids inf - inf where all logits are -inf. The name lets a checkpoint policy keep
    # the normalizer while the logits are recomputed.
    normalizer = checkpoint_name(jnp.maximum(normalizer, jnp.finfo(wide.dtype).min), NORMALIZER)
    arcs = Arcs(blank=wide[..., blank_id] - normalizer, label=label - normalizer)
    arcs = jax.tree.map(lambda x: jnp.maximum(x, FLOOR), arcs)
    return arcs, (logits, next_labels, normalizer)


def _read_separately(logits: jax.Array, next_labels: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns each node's normalizer and the logit of its next label, in at least float32."""
    label = jnp.take_along_axis(logits, next_labels[:, None, :, None], axis=-1, mode="clip")
    return jax.nn.logsumexp(trees.widen(logits), axis=-1), trees.widen(label[..., 0])


def _read_in_one_pass(logits: jax.Array, next_labels: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The same values from a single reduction; a GPU takes longer to read a logit than for `exp`.

    Any part of the vocabulary has its largest logit m, the sum of exp(z - m), and the label's logit
    or -inf (Milakov and Gimelshein, arXiv:1805.02867).
    """

    def merge(left: Any, right: Any) -> tuple[jax.Array, jax.Array, jax.Array]:
        (left_max, left_sum, left_label), (right_max, right_sum, right_label) = left, right
        # Unlike those of `maximum` and `abs`, the derivatives of a selection are right at a tie.
        choose = functools.partial(jax.lax.select, left_max > right_max)
        larger, smaller = choose(left_max, right_max), choose(right_max, left_max)
        total = choose(left_sum, right_sum) + choose(right_sum, left_sum) * jnp.exp(
            smaller - larger
        )
        return larger, total, jnp.maximum(left_label, right_label)

    logits = trees.widen(logits)
    lowest = np.finfo(logits.dtype).min  # in place of -inf, since inf - inf is NaN
    symbols = jnp.arange(logits.shape[-1])[None, None, None]
    is_label = symbols == next_labels[:, None, :, None]
    parts = jnp.maximum(logits, lowest), jnp.ones_like(logits), jnp.where(is_label, logits, -np.inf)
    empty = tuple(np.array(x, logits.dtype) for x in (lowest, 0, -np.inf))
    largest, total, label = jax.lax.reduce(parts, empty, merge, [3])
    return largest + jnp.log(total), label


def _arcs_backward(blank_id, residuals, gradients):
    """The gradient with respect to the logits, given those of each node's two arcs.

    An arc is one entry of a log-softmax. So with the arcs' `gradients` g_blank and g_label, the
    result is -(g_blank + g_label) softmax(z), plus g_blank at the blank and g_label at the label.
    """
    logits, next_labels, normalizer = residuals
    total = gradients.blank + gradients.label
    log_probs = trees.widen(logits) - normalizer[..., None]
    # Padded nodes have a `total` of 0, but may hold NaN, which fails this comparison and becomes 0.
    # That takes half the time of masking the node, which a CPU may not vectorize.
    log_probs = jnp.where(log_probs <= 0, log_probs, 0)
    gradient = -total[..., None] * jnp.exp(log_probs)
    gradient = jax.lax.platform_dependent(
        gradient,
        gradients,
        next_labels,
        cpu=functools.partial(_add_by_scatters, blank_id),
        default=functools.partial(_add_by_masks, blank_id),
    )
    return gradient.astype(logits.dtype), None


def _add_by_scatters(
    blank_id: int, values: jax.Array, arcs: Arcs, next_labels: jax.Array
) -> jax.Array:
    """Adds each node's two `arcs` to the `values` of their symbols; a CPU touches only these."""
    values = values.at[..., blank_id].add(arcs.blank)
    frame, node = jnp.indices(values.shape[1:3], sparse=True)

    def add_labels(values: jax.Array, labels: jax.Array, updates: jax.Array) -> jax.Array:
        return values.at[frame, node, labels[None]].add(updates, unique_indices=True)

    return per_example(add_labels, values, next_labels, arcs.label)


def _add_by_masks(
    blank_id: int, values: jax.Array, arcs: Arcs, next_labels: jax.Array
) -> jax.Array:
    """The same sums, which an accelerator fuses into the kernel that computes the `values`."""
    symbols = jnp.arange(values.shape[-1])[None, None, None]
    values += jnp.where(symbols == blank_id, arcs.blank[..., None], 0)
    return values + jnp.where(symbols == next_labels[:, None, :, None], arcs.label[..., None], 0)


_arc_log_probs.defvjp(_arcs_forward, _arcs_backward)


def _check_shapes(nodes, logit_paddings, labels, label_paddings) -> None:
    """Raises unless paddings and labels fit a lattice of shape `nodes` = (batch, T, U + 1)."""
    batch, num_frames, num_nodes = nodes
    expected = {
        "logit_paddings": (logit_paddings.shape, (batch, num_frames)),
        "labels": (labels.shape, (batch, num_nodes - 1)),
        "label_paddings": (label_paddings.shape, (batch, num_nodes - 1)),
    }
    for name, (shape, wanted) in expected.items():
        if shape != wanted:
            raise ValueError(
                f"`{name}` must have shape {wanted} for {batch} sequences of {num_frames} frames "
                f"and {num_nodes} label prefixes (0 to {num_nodes - 1} labels), got {shape}."
            )
