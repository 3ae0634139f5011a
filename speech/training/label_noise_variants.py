"""Variants of the label noise in `label_noise`, which the training commands offer as options.

switchout            replaces exactly n labels, as in arXiv:1808.07512
scheduled_sampling   draws from all of p_LM(. | y_1 .. y_{u-1}), after the true prefix, so that
one pass of the language model serves all positions
sampling_rate        raises the rate of sampling over a run, as in arXiv:1506.03099
"""

import math
from functools import partial

import jax
import jax.numpy as jnp

from .._sharding import on_automatic_axes
from ..config.run import Ramp
from ..features.random_subsets import draw_subset
from ..text import BLANK_ID, resolve_blank_id
from .label_noise import check_switchout, draw_categories, draw_num_replacements, draw_other_labels

STEEPNESS = 5.0  # of the curved ramps: they come within exp(-5) of their ends


@partial(jax.jit, static_argnames=("vocabulary_size", "temperature", "exact", "blank_id"))
@on_automatic_axes
def switchout(
    key: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    *,
    vocabulary_size: int,
    temperature: float,
    exact: bool = False,
    blank_id: int = BLANK_ID,
) -> jax.Array:
    """Replaces a random number of labels by others.

    The number of replacements n of a sequence of U labels has the law

        P(n) ~ exp(-n / temperature),    n = 0 .. U;

    positions are uniform without replacement, and each new label is uniform over all others, so
    that n is the Hamming distance. This approximates SwitchOut's exact distribution, in which a
    whole sequence has a probability proportional to exp(-distance / temperature), so that
    ``P(n) ~ C(U, n) (V - 1)^n exp(-n / temperature)`` for V labels.

    Args:
        key: random key.
        labels: ``[batch, U]``, any symbols but the blank where not padded.
        label_paddings: ``[batch, U]``, 1 at padded labels.
        vocabulary_size: number of labels, the blank included, which is never drawn.
        temperature: over 0; the larger, the more is replaced.  (Some implementations multiply by
            what they call temperature.)
        exact: whether to use the exact distribution.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        ``[batch, U]`` input labels of the predictor.

    Example:
        >>> from gossamer.speech.training.label_noise_variants import switchout
        >>> labels = jnp.ones((2, 10), jnp.int32)
        >>> noisy = switchout(
        ...     jax.random.key(0), labels, jnp.zeros((2, 10)), vocabulary_size=29, temperature=0.5)
        >>> noisy.shape
        (2, 10)
    """
    check_switchout(vocabulary_size, temperature)
    number_key, position_key, label_key = jax.random.split(key, 3)
    valid = label_paddings == 0
    numbers = draw_num_replacements(number_key, valid, vocabulary_size - 1, temperature, exact)
    chosen = draw_subset(position_key, valid, numbers)
    return jnp.where(
        chosen, draw_other_labels(label_key, labels, vocabulary_size, blank_id), labels
    )


@partial(jax.jit, static_argnames="blank_id")
@on_automatic_axes
def scheduled_sampling(
    key: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    logits: jax.Array,
    *,
    rate: float | jax.Array,
    blank_id: int = BLANK_ID,
) -> jax.Array:
    """Replaces labels by samples of a language model conditioned on the true prefix.

    Args:
        key: random key.
        labels: ``[batch, U]``.
        label_paddings: ``[batch, U]``, 1 at padded labels.
        logits: ``[batch, U + 1, vocabulary]`` of the next label after each prefix of ``labels``,
            see `language_model.LanguageModel`; the blank is never drawn, nor is the last entry
            used, and no gradient goes through.
        rate: probability of drawing a label, in [0, 1]; see `sampling_rate` for its schedule.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        ``[batch, U]`` input labels of the predictor.

    Example:
        >>> from gossamer.speech.training.label_noise_variants import scheduled_sampling
        >>> labels, logits = jnp.ones((2, 10), jnp.int32), jnp.zeros((2, 11, 29))
        >>> scheduled_sampling(
        ...     jax.random.key(0), labels, jnp.zeros((2, 10)), logits, rate=0.2).shape
        (2, 10)
    """
    batch, length = labels.shape
    if logits.ndim != 3 or logits.shape[:2] != (batch, length + 1):
        raise ValueError(
            f"`logits` must be [{batch}, {length + 1}, vocabulary], one entry more than labels, "
            f"got {list(logits.shape)}."
        )
    choice_key, label_key = jax.random.split(key)
    blank_id = resolve_blank_id(blank_id, logits.shape[2])
    logits = logits[:, :-1].at[:, :, blank_id].set(-jnp.inf)
    # The axis that padding lengthens goes first, see `random_subsets.draw_uniform`.
    drawn = draw_categories(label_key, logits.swapaxes(0, 1)).T.astype(labels.dtype)
    chosen = jax.random.bernoulli(choice_key, rate, (length, batch)).T
    return jnp.where(chosen & (label_paddings == 0), drawn, labels)


def sampling_rate(progress: jax.Array | float, *, final: float, ramp: Ramp) -> jax.Array:
    """The rate of scheduled sampling over a run, from 0 to ``final``.

        constant           final
        linear             final * s
        exponential        final * (1 - e^(-5 s)) / (1 - e^(-5))
        inverse_sigmoid    final * (sigmoid(10 s - 5), from 0 to 1)

    Args:
        progress: completed fraction s of the run, clipped to [0, 1].
        final: rate at the end.
        ramp: the schedule's shape.

    Example:
        >>> from gossamer.speech.training.label_noise_variants import sampling_rate
        >>> float(sampling_rate(0.5, final=0.2, ramp="inverse_sigmoid"))
        0.10...
    """
    s = jnp.clip(progress, 0.0, 1.0)
    if ramp == "constant":
        part = jnp.ones_like(s)
    elif ramp == "linear":
        part = s
    elif ramp == "exponential":
        part = jnp.expm1(-STEEPNESS * s) / math.expm1(-STEEPNESS)
    elif ramp == "inverse_sigmoid":
        lowest = 1 / (1 + math.exp(STEEPNESS))
        part = (jax.nn.sigmoid(STEEPNESS * (2 * s - 1)) - lowest) / (1 - 2 * lowest)
    else:
        raise ValueError(
            f"`ramp` must be constant, linear, exponential or inverse_sigmoid, got {ramp!r}."
        )
    return final * part
