"""The four regularizers of transducers, as one function from a batch to a noisy batch."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ...speech.features import length_perturb, spec_augment
from ...speech.training.label_noise import (
    nbest_smooth,
    sampling_rate,
    scheduled_sampling,
    switchout,
)
from .training import Batch

CLEAN_SHARE = 0.15  # of the steps, at the end, in which the papers' regularizers are off
DROP_RUN, INSERT_RUN = 7, 3  # frames of 20 ms, at most


class Recipe(NamedTuple):
    """How a transducer is trained; a strength of zero turns a regularizer off."""

    learning_rate: float
    masks: bool = False  # SpecAugment
    length: float = 0.0  # share of the frames that start a deletion
    nbest: float = 0.0  # probability of a hypothesis in place of the transcript
    switchout: float = 0.0  # temperature
    sampling: float = 0.0  # final probability of a label from the language model


def perturb(
    recipe: Recipe,
    batch: Batch,
    key: jax.Array,
    progress: float,
    vocabulary_size: int,
    predict_labels: Callable[[jax.Array], jax.Array],
) -> Batch:
    """Returns a noisy batch for training, with the predictor's input as "prefixes".

    Args:
        recipe: the strengths.
        batch: "features", "labels" and their paddings; for n-best smoothing also "alternatives",
            ``[batch, n, labels]`` and zero where padded.
        key: random key. Each regularizer has its own, so one does not change another's draws.
        progress: the share of the training that is done.
        vocabulary_size: number of labels, with the blank.
        predict_labels: the logits of a language model, for scheduled sampling.
    """
    mask_key, length_key, nbest_key, sampling_key, switch_key = jax.random.split(key, 5)
    features, paddings = batch["features"], batch["paddings"]
    labels, label_paddings = batch["labels"], batch["label_paddings"]
    if recipe.masks:
        features = _mask(mask_key, features, paddings)
    # SpecAugment belongs to the baseline, and is applied above; only the papers' noise ends.
    if progress >= 1 - CLEAN_SHARE:
        recipe = Recipe(recipe.learning_rate)

    # arXiv:2203.15176 changes what the loss sees: the frames, and the targets.
    if recipe.length:
        features, paddings = _perturb_length(length_key, features, paddings, recipe.length)
    if recipe.nbest:
        others = batch["alternatives"]
        labels, label_paddings = nbest_smooth(
            nbest_key, labels, label_paddings, others, others == 0, probability=recipe.nbest
        )

    # arXiv:2108.10803 keeps the targets, and changes the predictor's input alone.
    prefixes = labels
    if recipe.sampling:
        # The rate reaches its final value where the clean steps begin.
        rate = sampling_rate(progress / (1 - CLEAN_SHARE), final=recipe.sampling, ramp="linear")
        logits = predict_labels(labels)
        prefixes = scheduled_sampling(sampling_key, labels, label_paddings, logits, rate=rate)
    if recipe.switchout:
        options = {"vocabulary_size": vocabulary_size, "temperature": recipe.switchout}
        prefixes = switchout(switch_key, prefixes, label_paddings, **options)
    noisy = {"features": features, "paddings": paddings, "prefixes": prefixes}
    return noisy | {"labels": labels, "label_paddings": label_paddings}


# A frame of 20 ms holds energies and their deltas; a mask of frequencies covers one of the two.
_mask = jax.jit(
    functools.partial(
        spec_augment,
        num_time_masks=2,
        max_time_width=5,
        max_time_fraction=0.05,
        num_frequency_masks=2,
        max_frequency_width=8,
    )
)


@jax.jit(static_argnums=3)
def _perturb_length(
    key: jax.Array, features: jax.Array, paddings: jax.Array, fraction: float
) -> tuple[jax.Array, jax.Array]:
    """Drops frames and inserts about as many; a recording that would outgrow its batch stays."""
    longer, longer_paddings = length_perturb(
        key,
        features,
        paddings,
        drop_fraction=fraction,
        drop_run=DROP_RUN,
        insert_fraction=2 * fraction,  # whose runs are half as long
        insert_run=INSERT_RUN,
        drawn_runs=True,
        probability=0.7,
    )
    # The batch keeps its shape, so that the step is not compiled again. `fits` is [batch, 1].
    frames = features.shape[1]
    fits = jnp.all(longer_paddings[:, frames:] == 1, axis=1, keepdims=True)
    return (
        jnp.where(fits[..., None], longer[:, :frames], features),
        jnp.where(fits, longer_paddings[:, :frames], paddings),
    )
