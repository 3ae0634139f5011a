"""The log odds whose gradients are sketched, for classes that exclude each other and for labels.

What is asked of a text is a sign for each logit: 1 for a class or label that it has, -1 for one
that it has not, and 0 for one that does not count. If p is the probability of all that, the
gradient of the loss is -(1 - p) times that of log(p / (1 - p)), for both kinds of classifier.
"""

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import ArrayLike

_MOST_LOG_P = -1e-30  # keeps the odds of a certain text finite


def as_signs(labels: ArrayLike, num_classes: int) -> np.ndarray:
    """Turns the one class of each text [N] into signs [N, classes]; signs stay as they are."""
    labels = np.asarray(labels)
    if labels.ndim == 2:
        return labels.astype(np.int8)
    return np.where(labels[:, None] == np.arange(num_classes), 1, -1).astype(np.int8)


def log_odds(logits: jax.Array, signs: jax.Array, *, is_exclusive: bool) -> jax.Array:
    """Computes log odds [N] of logits and signs [N, classes]; finite in rows without a sign."""
    unused = ~jnp.any(signs, axis=1, keepdims=True)
    if is_exclusive:
        # The softmax's denominator cancels in p / (1 - p).
        for_it, against = (
            jax.nn.logsumexp(logits, 1, where=(signs == sign) | unused) for sign in (1, -1)
        )
        return for_it - against
    # Independent labels: the probabilities of all that count are multiplied.
    log_p = jnp.sum(jax.nn.log_sigmoid(signs * logits), 1, where=(signs != 0) | unused)
    log_p = jnp.minimum(log_p, _MOST_LOG_P)
    return log_p - jnp.log(-jnp.expm1(log_p))  # log p - log(1 - p), accurate for p near 1
