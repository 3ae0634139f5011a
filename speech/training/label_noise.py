"""Label noise: of the predictor's input, or of the targets of the loss.

Training shows the predictor only true prefixes, while decoding shows it its own errors.  Two kinds
of noise on the predictor's inputs, with the targets clean, narrow that gap (exposure bias):

    bernoulli_switchout  SwitchOut: each of U labels is replaced with probability n / U,
                         P(n) ~ exp(-n / temperature)
    top_k_sampling       scheduled sampling: y'_u is, with probability `rate`, one of the k
                         likeliest labels of p_LM(. | y'_1 .. y'_{u-1}), and else the true y_u

These are the forms of arXiv:2108.10803; `label_noise_variants` has two others.

A third kind changes the targets, and smooths them by sequences that are easily confused:

    nbest_smooth         y' = y with probability 1 - p, else y' ~ Uniform(n-best list of x)

Labels come without the start symbol, so none of these ever touches it; padding stays as it is.

References:
    Cui, Kingsbury, Saon, Haws, Tueske, Reducing exposure bias in training recurrent neural network
    transducers, 2021, arXiv:2108.10803.
    Cui, Saon, Nagano, Suzuki, Fukuda, Kingsbury, Kurata, Improving generalization of deep neural
    network acoustic models with length perturbation and n-best based label smoothing, 2022,
    arXiv:2203.15176.
    Wang, Pham, Dai, Neubig, SwitchOut: an efficient data augmentation algorithm for neural machine
    translation, EMNLP 2018, arXiv:1808.07512.
    Bengio, Vinyals, Jaitly, Shazeer, Scheduled sampling for sequence prediction with recurrent
    neural networks, 2015, arXiv:1506.03099.
    See NOTICE for the patents on these methods.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ...core.jax_tools import varying
from .. import _sharding
from .._sharding import on_automatic_axes, shard_like, take
from ..features.random_subsets import draw_uniform
from ..text import BLANK_ID, resolve_blank_id


@partial(jax.jit, static_argnames=("vocabulary_size", "temperature", "blank_id"))
@on_automatic_axes
def bernoulli_switchout(
    key: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    *,
    vocabulary_size: int,
    temperature: float,
    blank_id: int = BLANK_ID,
) -> jax.Array:
    """Replaces labels by random others: SwitchOut as in arXiv:2108.10803, section 3.1.

    A sequence of U labels draws n from 0 to U, with P(n) ~ exp(-n / temperature). Each of its
    labels is then replaced with probability n / U. Give the result to a transducer's predictor,
    and keep the true labels as the targets of the loss.

    Args:
        key: random key.
        labels: ``[batch, U]``, any symbols but the blank where not padded.
        label_paddings: ``[batch, U]``, 1 at padded labels.
        vocabulary_size: number of labels, with the blank, which is never drawn.
        temperature: over 0. A long sequence has 1 / (exp(1 / temperature) - 1) replacements on
            average: 9.5 at the 10 of arXiv:2103.09935, and next to none at 0.1.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        ``[batch, U]`` input labels of the predictor.

    Example:
        >>> labels, paddings = jnp.ones((2, 60), jnp.int32), jnp.zeros((2, 60))
        >>> gossamer.speech.bernoulli_switchout(
        ...     jax.random.key(0), labels, paddings, vocabulary_size=46, temperature=10.0).shape
        (2, 60)
    """
    check_switchout(vocabulary_size, temperature)
    number_key, position_key, label_key = jax.random.split(key, 3)
    valid = label_paddings == 0
    # n of each sequence. `exact=False` draws it by the formula above, with no binomial factor.
    num_replacements = draw_num_replacements(
        number_key, valid, vocabulary_size - 1, temperature, exact=False
    )
    rates = num_replacements / jnp.maximum(jnp.sum(valid, axis=1), 1)
    batch, length = labels.shape
    is_replaced = valid & (draw_uniform(position_key, (batch, length)) < rates[:, None])
    replacements = draw_other_labels(label_key, labels, vocabulary_size, blank_id)
    return jnp.where(is_replaced, replacements, labels)


def top_k_sampling(
    key: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    *,
    language_model_step: Callable[[jax.Array, Any], tuple[jax.Array, Any]],
    initial_state: Any,
    rate: float | jax.Array = 0.1,
    top_k: int = 3,
    blank_id: int = BLANK_ID,
) -> jax.Array:
    """Replaces labels by likely ones: scheduled sampling as in arXiv:2108.10803, section 3.2.

    From left to right, a label is kept or drawn uniformly from the `top_k` likeliest labels after
    the *perturbed* prefix, which may include the true one. Give the result to a transducer's
    predictor, and keep the true labels as the targets. The defaults are the best of table 2.

    Args:
        key: random key.
        labels: ``[batch, U]``, without the start symbol.
        label_paddings: ``[batch, U]``, 1 at padded labels.
        language_model_step: ``(last labels [batch], state) -> (logits [batch, vocabulary],
            state)``. It first gets the blank as the start symbol; the blank is never drawn.
        initial_state: pytree of the language model before the start symbol.
        rate: probability of drawing a label: 1 - p, for the paper's teacher forcing probability p.
        top_k: number of candidates, at least 1 and below the size of the vocabulary.
        blank_id: index of the blank; -1 is the last symbol of the vocabulary.

    Returns:
        ``[batch, U]`` input labels of the predictor.

    Example:
        >>> def count_on(last, state):  # a language model that expects 1, 2, 3, ...
        ...     return jax.nn.one_hot(last + 1, 10), state
        >>> gossamer.speech.top_k_sampling(
        ...     jax.random.key(0), jnp.array([[7, 7, 7]]), jnp.zeros((1, 3)),
        ...     language_model_step=count_on, initial_state=(), rate=1.0, top_k=1).tolist()
        [[1, 2, 3]]
    """
    # With explicit sharding, a scan's carry must keep its type, so shard it like the batch.
    labels, initial_state = shard_like((jnp.asarray(labels), initial_state), labels, label_paddings)
    batch, length = labels.shape
    start = shard_like(jnp.zeros(batch, labels.dtype), labels)
    if blank_id < 0:
        # The vocabulary's size, from which a negative index counts, shows only in the logits.
        logits, _ = jax.eval_shape(lambda: language_model_step(start, initial_state))
        blank_id = resolve_blank_id(blank_id, logits.shape[1])
    choice_key, rank_key = jax.random.split(key)
    # Draw in advance which positions are replaced, and by which of the `top_k` candidates. Both are
    # [U, batch]: the scan runs over the first axis, and more padding changes no draw.
    chosen = jax.random.bernoulli(choice_key, rate, (length, batch)) & (label_paddings.T == 0)
    ranks = jax.random.randint(rank_key, (length, batch), 0, top_k)

    def next_label(carry: tuple[jax.Array, Any], position: tuple[jax.Array, ...]) -> Any:
        true_labels, is_drawn, rank = position
        previous_labels, state = carry
        logits, state = language_model_step(previous_labels, state)
        if not 1 <= top_k < logits.shape[1]:
            raise ValueError(
                f"`top_k` must be from 1 to the {logits.shape[1] - 1} labels beside the blank, "
                f"got {top_k}."
            )
        # Cutting the blank off, unlike masking it, also holds where labels have logits of -inf.
        blank = resolve_blank_id(blank_id, logits.shape[1])
        logits = _sharding.unshard_last_axis(shard_like(logits, labels))
        _, candidates = _sharding.top_k(jnp.delete(logits, blank, axis=1), top_k)
        index_without_blank = take(candidates, rank)  # each row's `rank`-th best
        drawn = _skip_blank(index_without_blank, blank).astype(labels.dtype)
        perturbed = jnp.where(is_drawn, drawn, true_labels)
        return (perturbed, shard_like(state, labels)), perturbed

    carry = start + blank_id, initial_state  # the blank is the start symbol
    _, perturbed = varying.scan(next_label, carry, (labels.T, chosen, ranks))
    return perturbed.T


@jax.jit
@on_automatic_axes
def nbest_smooth(
    key: jax.Array,
    labels: jax.Array,
    label_paddings: jax.Array,
    alternatives: jax.Array,
    alternative_paddings: jax.Array,
    *,
    probability: float | jax.Array,
    blank_id: int = BLANK_ID,
) -> tuple[jax.Array, jax.Array]:
    """Replaces transcripts by hypotheses: n-best label smoothing, arXiv:2203.15176, equation 3.

    The result is both the target of the loss and the predictor's input. The paper does best with
    the 20 best hypotheses of a trained baseline, and a probability of 0.1 (table 2).

    Args:
        key: random key.
        labels: ``[batch, U]``.
        label_paddings: ``[batch, U]``, 1 at padded labels.
        alternatives: ``[batch, number, U']`` n-best hypotheses, such as `beam_search` finds. Keep
            U' near U, with that search's `max_labels`: the loss's cost grows with the wider one.
        alternative_paddings: ``[batch, number, U']``; an alternative that is all padding is none.
        probability: of an alternative, in [0, 1]; all of a recording are equally likely.
        blank_id: value that fills any padding added to the labels.

    Returns:
        Labels and paddings ``[batch, max(U, U')]``, the true ones where there are no alternatives.

    Example:
        >>> from gossamer.speech import nbest_smooth
        >>> labels, others = jnp.ones((2, 3), jnp.int32), jnp.full((2, 5, 4), 2)
        >>> target, _ = nbest_smooth(
        ...     jax.random.key(0), labels, jnp.zeros((2, 3)), others, jnp.zeros((2, 5, 4)),
        ...     probability=1.0)
        >>> target.tolist()
        [[2, 2, 2, 2], [2, 2, 2, 2]]
    """
    if alternatives.shape != alternative_paddings.shape or len(alternatives) != len(labels):
        raise ValueError(
            "`alternatives` and `alternative_paddings` must both be [batch, number, labels], got "
            f"{list(alternatives.shape)} and {list(alternative_paddings.shape)} beside labels "
            f"{list(labels.shape)}."
        )
    choice_key, number_key = jax.random.split(key)
    exists = alternative_paddings[:, :, 0] == 0  # [batch, number]: the nonempty hypotheses
    is_replaced = jax.random.bernoulli(choice_key, probability, (len(labels),)) & exists.any(axis=1)
    # The index of one existing hypothesis for each recording, drawn uniformly.
    hypothesis_indices = draw_categories(number_key, jnp.where(exists, 0.0, -jnp.inf))
    drawn, drawn_paddings = (
        jnp.take_along_axis(x, hypothesis_indices[:, None, None], axis=1)[:, 0]
        for x in (alternatives, alternative_paddings)
    )
    length = max(labels.shape[1], alternatives.shape[2])

    def pad(sequences: jax.Array, fill_value: int) -> jax.Array:
        num_missing = length - sequences.shape[1]
        return jnp.pad(sequences, ((0, 0), (0, num_missing)), constant_values=fill_value)

    def pad_and_select(drawn: jax.Array, true: jax.Array, fill_value: int) -> jax.Array:
        drawn, true = pad(drawn, fill_value), pad(true, fill_value)
        return jnp.where(is_replaced[:, None], drawn, true).astype(true.dtype)

    return (
        pad_and_select(drawn, labels, blank_id),
        pad_and_select(drawn_paddings, label_paddings, 1),
    )


def check_switchout(vocabulary_size: int, temperature: float) -> None:
    """Raises unless the temperature is positive, and each label has another to replace it."""
    if not temperature > 0:
        raise ValueError(
            f"`temperature` must be positive, got {temperature}; without SwitchOut leave it out."
        )
    if vocabulary_size < 3:
        raise ValueError(
            f"`vocabulary_size` must be at least 3, two labels and the blank, got {vocabulary_size}"
        )


def draw_num_replacements(
    key: jax.Array, valid: jax.Array, num_labels: int, temperature: float, exact: bool
) -> jax.Array:
    """Draws SwitchOut's n ``[batch]`` for sequences whose labels `valid` ``[batch, U]`` marks.

    P(n) ~ exp(-n / temperature). With `exact`, n is also weighted by the number of sequences that
    differ in n positions, given `num_labels` labels besides the blank.
    """
    lengths = jnp.sum(valid, axis=1)
    logits = _num_replacements_logits(lengths, valid.shape[1], num_labels, temperature, exact)
    # Inverse-CDF sampling takes one random number per sequence, so padding does not change the
    # draw: n is the number of CDF values that this number reaches.
    cdf = jnp.cumsum(jax.nn.softmax(logits, axis=1), axis=1)
    uniform = jax.random.uniform(key, (len(valid), 1))
    return jnp.sum(uniform >= cdf, axis=1)


def draw_other_labels(
    key: jax.Array, labels: jax.Array, vocabulary_size: int, blank_id: int
) -> jax.Array:
    """Draws for each label another one, uniformly from the vocabulary without the blank.

    Each label moves on by a random nonzero offset, around the circle of all labels. With the blank
    0 and the labels 1 to 3, the offsets 1 and 2 turn label 2 into 3 and 1, and never into itself.
    """
    blank_id = resolve_blank_id(blank_id, vocabulary_size)
    num_labels = vocabulary_size - 1
    # Indices into the vocabulary without its blank.
    ranks = labels - (labels > blank_id).astype(labels.dtype)
    # Drawn transposed, so that more padding changes no draw.
    offsets = jax.random.randint(key, labels.shape[::-1], 1, num_labels).T
    return _skip_blank((ranks + offsets) % num_labels, blank_id)


def _skip_blank(ranks: jax.Array, blank_id: int) -> jax.Array:
    """Converts indices into the vocabulary without its blank to labels."""
    return jnp.where(ranks < blank_id, ranks, ranks + 1)


def _num_replacements_logits(
    lengths: jax.Array, longest: int, num_labels: int, temperature: float, exact: bool
) -> jax.Array:
    """Log probability of each number of replacements up to a constant, ``[batch, longest + 1]``.

    SwitchOut replaces n of a sequence's U labels (`lengths`), with P(n) proportional to
    exp(-n / temperature). Numbers above U get -inf.
    """
    num_replaced = jnp.arange(longest + 1.0)[None]
    length = lengths[:, None].astype(num_replaced.dtype)
    logits = jnp.broadcast_to(-num_replaced / temperature, (len(lengths), longest + 1))
    # Weigh n by the number of sequences at that distance, C(U, n) (num_labels - 1)^n.
    if exact:
        gammaln = jax.scipy.special.gammaln
        num_unchanged = jnp.maximum(length - num_replaced, 0)
        log_binomial = gammaln(length + 1) - gammaln(num_replaced + 1) - gammaln(num_unchanged + 1)
        logits = logits + log_binomial + num_replaced * math.log(num_labels - 1)
    return jnp.where(num_replaced <= length, logits, -jnp.inf)


def draw_categories(key: jax.Array, logits: jax.Array) -> jax.Array:
    """`jax.random.categorical`, also for a key that the devices of `jax.shard_map` share.

    `varying.alike` types the key and the logits as varying over the same mesh axes.
    """
    return jax.random.categorical(*varying.alike(key, logits))
