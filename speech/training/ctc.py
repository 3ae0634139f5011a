"""The CTC loss, as the auxiliary loss of a transducer's encoder.

An alignment is in one state at each frame: in label u, or in the blank before it. The gradient of
the loss with respect to a frame's logits is their softmax minus the posterior of each symbol. That
follows from the paths into a state and those out of it, which are the paths into it in the reversed
problem. So one scan over the frames serves both directions, and nothing is differentiated through
it, which is what makes `optax.ctc_loss` slow.

`is_frame` ``[batch, frames]`` and `is_label` ``[batch, U]`` are true where there is no padding.
`emitted` is each state's emission log probability, and `entering` is the forward log probability of
a state before that emission. `on_automatic_axes` lets the compiler shard a function's arrays.

References:
    A. Graves et al., "Connectionist Temporal Classification", 2006.
"""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ...core.jax_tools import varying
from .._sharding import on_automatic_axes
from ..text import resolve_blank_id
from .lattice import add_logs

_LOG_ZERO = -1e5  # optax's default; finite, since inf - inf is NaN
_LOG_NEGLIGIBLE = -60.0  # of a posterior; float32 is slow where it underflows
# Frames per loop iteration on an accelerator, where kernel launches outlast the arithmetic.
_UNROLL = 16


class _States(NamedTuple):
    """A log probability for each state of an alignment."""

    blank: jax.Array  # [..., U + 1], the blank before label u; the last one follows all labels
    label: jax.Array  # [..., U]


def ctc_loss(
    logits: jax.Array,
    logit_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    blank_id: int = 0,
) -> jax.Array:
    """Computes the loss of `optax.ctc_loss` faster, and also under a default `shard_map`.

    CTC needs a frame for each label, and one more between two equal labels. A sequence with fewer
    frames, as length perturbation can leave, has loss 0 and gradient zero. The loss is computed in
    float32 or better.

    Args:
        logits: ``[batch, frames, vocabulary]``, unnormalized.
        logit_paddings: ``[batch, frames]``, 1 at the trailing padded frames.
        labels: ``[batch, U]`` integers; values in the padding do not matter.
        label_paddings: ``[batch, U]``, 1 at the trailing padded labels.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        Losses ``[batch]``.

    Example:
        >>> logits = jnp.zeros((1, 2, 3))  # 3 of the 9 alignments spell the label
        >>> labels = jnp.array([[1]])
        >>> losses = gossamer.speech.ctc_loss(logits, jnp.zeros((1, 2)), labels, labels == 0)
        >>> round(float(jnp.exp(-losses[0])), 3)
        0.333
    """
    blank_id = resolve_blank_id(blank_id, logits.shape[-1])
    return _masked_loss(logits, logit_paddings == 0, labels, label_paddings == 0, blank_id)


@on_automatic_axes
def _masked_loss(
    logits: jax.Array, is_frame: jax.Array, labels: jax.Array, is_label: jax.Array, blank_id: int
) -> jax.Array:
    """The CTC loss ``[batch]`` from boolean masks; 0 for sequences with too few frames."""
    dtype = jnp.promote_types(logits.dtype, jnp.float32)
    logits = jnp.where(is_frame[..., None], logits, 0).astype(dtype)  # padding may hold NaN
    # Under `shard_map`, this types all arguments as varying over the same mesh axes.
    losses = _loss(blank_id, *varying.alike(logits, is_frame, labels, is_label))
    return jnp.where(count_frames_needed(labels, is_label) <= is_frame.sum(axis=1), losses, 0)


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _loss(
    blank_id: int, logits: jax.Array, is_frame: jax.Array, labels: jax.Array, is_label: jax.Array
) -> jax.Array:
    """The CTC loss by the forward recursion alone; `_differentiate_loss` is its JVP."""
    emitted = _emission_log_probs(jax.nn.log_softmax(logits), is_frame, labels, is_label, blank_id)
    first_blank = jnp.zeros_like(labels, shape=len(labels))  # all start before label 0
    ends, _ = _forward_recursion(emitted, labels, first_blank)
    return _loss_from_final_scores(ends, is_label)


@_loss.defjvp
def _differentiate_loss(
    blank_id: int, primals: tuple[jax.Array, ...], tangents: tuple[jax.Array, ...]
) -> tuple[jax.Array, jax.Array]:
    """The JVP of `_loss` by forward-backward: the gradient is softmax minus symbol posteriors."""
    logits, is_frame, labels, is_label = primals
    log_probs = jax.nn.log_softmax(logits)
    emitted = _emission_log_probs(log_probs, is_frame, labels, is_label, blank_id)
    losses, state_posteriors = _state_posteriors(emitted, labels, is_label)

    # A symbol's posterior sums those of its states; [frames, batch, states] becomes
    # [batch, frames, vocabulary]. For labels that is a one-hot matmul, since a GPU's scatter would
    # add up repeated labels in no fixed order.
    posteriors = jnp.einsum(
        "tbu,buv->btv",
        state_posteriors.label,
        jax.nn.one_hot(labels, logits.shape[2], dtype=logits.dtype),
        precision=jax.lax.Precision.HIGHEST,
    )
    is_blank = (jnp.arange(logits.shape[2]) == blank_id)[None, None]
    blank_posteriors = state_posteriors.blank.sum(axis=2).T  # [batch, frames]
    posteriors += is_blank * blank_posteriors[:, :, None]
    # A frame's posteriors sum to 1, but for the rounding errors that they have in common.
    gradient = jnp.exp(log_probs) - posteriors / posteriors.sum(axis=2, keepdims=True)
    logits_tangent = tangents[0]
    return losses, jnp.sum(gradient * logits_tangent, axis=(1, 2))


def _state_posteriors(
    emitted: _States, labels: jax.Array, is_label: jax.Array
) -> tuple[jax.Array, _States]:
    """Runs forward-backward; returns the losses, and the probability of each state at each frame.

    `emitted` and the posteriors are ``[frames, batch, states]``, for blank and for label states.
    The backward scores are the forward scores with frames and labels reversed.
    """

    def reverse(scores: jax.Array) -> jax.Array:
        return jnp.flip(scores, (0, 2))  # frames and states

    # The two directions get an axis of their own, since joining them along a sharded batch would
    # move data between devices.
    num_padded = jnp.sum(~is_label, axis=1)
    both_emitted = jax.tree.map(lambda x: jnp.stack([x, reverse(x)], axis=1), emitted)
    both_labels = jnp.stack([labels, labels[:, ::-1]])
    # Reversed labels begin with their padding, which the start state skips.
    first_blanks = jnp.stack([jnp.zeros_like(num_padded), num_padded])
    ends, entering = _forward_recursion(both_emitted, both_labels, first_blanks)
    losses = _loss_from_final_scores(ends[0], is_label)  # of the forward direction

    def find_posteriors(entering: jax.Array, emitted: jax.Array) -> jax.Array:
        forward, backward = entering[:, 0], reverse(entering[:, 1])
        log_posterior = forward + emitted + backward + losses[None, :, None]  # the loss is -log P
        # The upper bound only matters if the labels do not fit, where it keeps all values finite.
        return jnp.exp(jnp.clip(log_posterior, _LOG_NEGLIGIBLE, 1))

    return losses, jax.tree.map(find_posteriors, entering, emitted)


def _emission_log_probs(
    log_probs: jax.Array, is_frame: jax.Array, labels: jax.Array, is_label: jax.Array, blank_id: int
) -> _States:
    """Returns each state's emission log probability; a padded frame emits blank with certainty.

    The blank states share one value, ``[frames, batch, 1]``; labels are ``[frames, batch, U]``.
    """

    def take_labels(log_probs: jax.Array, labels: jax.Array) -> jax.Array:
        # "clip" makes the index of a padded label harmless, whatever its value.
        return log_probs.take(labels, axis=1, mode="clip")

    label_log_probs = jax.vmap(take_labels)(log_probs, labels)  # [batch, frames, U]
    label = jnp.where(is_frame[:, :, None] & is_label[:, None, :], label_log_probs, _LOG_ZERO)
    blank = jnp.where(is_frame, log_probs[:, :, blank_id], 0)[:, :, None]
    return _States(*(jnp.maximum(x, _LOG_ZERO).swapaxes(0, 1) for x in (blank, label)))


def _forward_recursion(
    emitted: _States, labels: jax.Array, first_blank: jax.Array
) -> tuple[jax.Array, _States]:
    """Runs CTC's forward recursion over the frames.

    The labels "ab" have the states - a - b -, where - is a blank. From frame to frame, an alignment
    stays in its state, moves to the next, or skips a blank between two different labels. The U + 1
    blank states and the U label states are kept in separate arrays.

    Args:
        emitted: of the blank, ``[frames, ..., 1]``, and of the labels, ``[frames, ..., U]``.
        labels: ``[..., U]``.
        first_blank: ``[...]``, the blank before the first label that is no padding.

    Returns:
        The log probability that all frames spell the first u labels, ``[..., U + 1]``; and that of
        entering each state at each frame, without that frame's own symbol; frames come first.
    """
    is_repeat = labels == jnp.roll(labels, 1, axis=-1)  # any value will do for the first label

    def advance(entering: _States, emitted: _States) -> tuple[_States, _States]:
        blank, label = entering.blank + emitted.blank, entering.label + emitted.label
        # A blank follows itself or the label before it; the first blank has no such label.
        one_in_front = [(0, 0)] * (label.ndim - 1) + [(1, 0)]
        label_before = jnp.pad(label, one_in_front, constant_values=_LOG_ZERO)
        next_blank = add_logs(blank, label_before)
        # A label follows itself, its blank, or the label before it if the two differ. `next_blank`
        # is already the sum of the last two.
        from_earlier_states = jnp.where(is_repeat, blank[..., :-1], next_blank[..., :-1])
        next_label = add_logs(label, from_earlier_states)
        return _States(next_blank, next_label), entering

    is_first = jax.nn.one_hot(first_blank, labels.shape[-1] + 1, dtype=bool)
    blank = jnp.where(is_first, 0, _LOG_ZERO).astype(emitted.blank.dtype)
    # The first frame enters the first blank or the first label. Under `shard_map`, the carry must
    # be typed as varying over the same mesh axes as the inputs.
    start = varying.over(_States(blank, blank[..., :-1]), varying.axes_of(emitted))
    end, entering = jax.lax.platform_dependent(
        start,
        emitted,
        cpu=functools.partial(jax.lax.scan, advance),
        default=functools.partial(_scan_interleaved, is_repeat),
    )
    return end.blank, entering


def _scan_interleaved(
    is_repeat: jax.Array, start: _States, emitted: _States
) -> tuple[_States, _States]:
    """The scan of `_forward_recursion` for accelerators, with the states - a - b - in one array.

    That takes more exponentials, but lets XLA compute about three frames in each kernel.
    """

    def interleave(blank: jax.Array, label: jax.Array, filling: float) -> jax.Array:
        """Returns ``[..., 2 U + 2]``, with `filling` after the last blank."""
        label = jnp.pad(label, [(0, 0)] * (label.ndim - 1) + [(0, 1)], constant_values=filling)
        pairs = jnp.stack([jnp.broadcast_to(blank, label.shape), label], axis=-1)
        return pairs.reshape(*label.shape[:-1], 2 * label.shape[-1])

    def separate(scores: jax.Array) -> _States:
        return _States(blank=scores[..., ::2], label=scores[..., 1:-1:2])

    def shift(scores: jax.Array, states: int) -> jax.Array:
        in_front = [(0, 0)] * (scores.ndim - 1) + [(states, 0)]
        return jnp.pad(scores[..., :-states], in_front, constant_values=_LOG_ZERO)

    may_skip_blank = interleave(jnp.array(False), ~is_repeat, False)

    def advance(entering: jax.Array, emitted: jax.Array) -> tuple[jax.Array, jax.Array]:
        staying = entering + emitted
        terms = staying, shift(staying, 1), jnp.where(may_skip_blank, shift(staying, 2), -jnp.inf)
        # Their logsumexp. As a reduction, it would need a kernel of its own.
        largest = jax.lax.stop_gradient(functools.reduce(jnp.maximum, terms))
        total = functools.reduce(jnp.add, (jnp.exp(term - largest) for term in terms))
        return largest + jnp.log(total), entering

    first, emissions = (interleave(*states, _LOG_ZERO) for states in (start, emitted))
    end, entering = jax.lax.scan(advance, first, emissions, unroll=_UNROLL)
    return separate(end), separate(entering)


def _loss_from_final_scores(ends: jax.Array, is_label: jax.Array) -> jax.Array:
    """Returns the losses ``[batch]``; ``ends[:, u]`` is log P(the frames spell u labels)."""
    num_labels = is_label.sum(axis=1)
    return -jnp.take_along_axis(ends, num_labels[:, None], axis=1)[:, 0]


def count_frames_needed(labels: jax.Array, is_label: jax.Array) -> jax.Array:
    """Counts a frame for each label, and one for the blank between equal neighbors; ``[batch]``."""
    is_repeat = (labels[:, 1:] == labels[:, :-1]) & is_label[:, 1:]
    return is_label.sum(axis=1) + is_repeat.sum(axis=1)
