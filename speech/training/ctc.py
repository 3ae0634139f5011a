"""The CTC loss, as the auxiliary loss of a transducer's encoder.

References:
    A. Graves et al., "Connectionist Temporal Classification", 2006.
"""

import jax
import jax.numpy as jnp
import optax

from ...core.jax_tools import varying
from .._sharding import on_automatic_axes
from ..text import resolve_blank_id

_LOG_ZERO = -1e5  # optax's default


def ctc_loss(
    logits: jax.Array,
    logit_paddings: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    blank_id: int = 0,
) -> jax.Array:
    """Computes `optax.ctc_loss` under `vmap`, `pmap` and a default `shard_map` alike.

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
    dtype = jnp.promote_types(logits.dtype, jnp.float32)
    # optax masks by multiplication, which would let a NaN in the padding through.
    logits = jnp.where(is_frame[..., None], logits, 0).astype(dtype)
    inputs = logits, (~is_frame).astype(dtype), labels, (~is_label).astype(dtype)
    # optax starts its scan from this constant, which must therefore vary as the inputs do.
    log_zero = varying.over(_LOG_ZERO, varying.axes_of(inputs))
    losses = optax.ctc_loss(*inputs, blank_id=blank_id, log_epsilon=log_zero)
    return jnp.where(count_frames_needed(labels, is_label) <= is_frame.sum(axis=1), losses, 0)


def count_frames_needed(labels: jax.Array, is_label: jax.Array) -> jax.Array:
    """Counts a frame for each label, and one for the blank between equal neighbors; ``[batch]``."""
    is_repeat = (labels[:, 1:] == labels[:, :-1]) & is_label[:, 1:]
    return is_label.sum(axis=1) + is_repeat.sum(axis=1)
