"""The loss of Whisper: the cross-entropy of each token of a text, and of its end.

    L = - sum_b sum_u log p(y_u | x, prefix, y'_1 .. y'_{u-1}) / sum_b (|y_b| + 1)

It shares the regularizers of transducers, see `perturbation`: they change the features x, the
targets y, or the decoder's inputs y'.  The tokens of language and task are given, not learned.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from .....core.training.step import Loss
from ....config.run import AugmentationConfig, SpeechConfig
from ....features.augmentation import sequence_noise, spec_augment
from ....features.mel import STACK
from ....features.whisper_mel import RATE, window
from ....training.perturbation import (
    Batch,
    TokenLogits,
    noisy_prefixes,
    perturb_length,
    smoothed_targets,
    step_of,
)

Apply = Callable[[Any, jax.Array, jax.Array], jax.Array]  # (params, features, tokens) -> logits
_FRAMES = 50  # of the encoder in a second, each of two frames of features


def hear(
    filters: int, sounds: Sequence[np.ndarray], seconds: float, _step: int | None
) -> dict[str, np.ndarray]:
    """Log-mel ``features`` ``[rows, frames, filters]`` and ``paddings``; the loss augments."""
    frames = 2 * round(_FRAMES * seconds)
    audio_frames = np.array([len(sound) * 2 * _FRAMES / RATE for sound in sounds])
    return {
        "features": np.stack([window(sound, frames, filters) for sound in sounds]),
        "paddings": (np.arange(frames) >= audio_frames[:, None]).astype(np.float32),
    }


def loss_function(
    config: SpeechConfig, apply: Apply, table: np.ndarray, token_logits: TokenLogits | None = None
) -> Loss:
    """Builds ``loss(params, batch, key)`` of one learner: the mean cross-entropy of a token.

    Args:
        config: its augmentation, label noise and number of steps.
        apply: the network.
        table: the token of each label.
        token_logits: the language model of scheduled sampling.
    """

    def loss(params: Any, batch: Batch, key: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
        feature_key, target_key, prefix_key = jax.random.split(key, 3)
        batch = smoothed_targets(config, batch, target_key)
        inputs = noisy_prefixes(config, batch, prefix_key, len(table), token_logits)
        features = _augment(config.augmentation, batch, feature_key)
        losses, counts = sum_losses(apply, table, params, batch | {"features": features}, inputs)
        return losses.sum() / counts.sum(), {}

    return loss


def sum_losses(
    apply: Apply, table: np.ndarray, params: Any, batch: Batch, inputs: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """The summed cross-entropy of each row's tokens, and their number, both ``[batch]``.

    `inputs` are the labels that the decoder is fed, which label noise may have changed; `table`
    maps labels to Whisper's tokens.
    """
    tokens, prefix = jnp.asarray(table), batch["prefix"]
    logits = apply(params, batch["features"], jnp.concatenate([prefix, tokens[inputs]], axis=1))
    # Padding, and one more label, stand for the end of the text.
    targets = tokens[jnp.pad(batch["labels"], ((0, 0), (prefix.shape[1] - 1, 1)))]
    counts = jnp.pad(batch["label_paddings"] == 0, ((0, 0), (1, 0)), constant_values=True)
    counts = jnp.pad(counts, ((0, 0), (prefix.shape[1] - 1, 0)))
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
    return jnp.sum(losses, axis=1, where=counts), jnp.sum(counts, axis=1)


def _augment(config: AugmentationConfig, batch: Batch, key: jax.Array) -> jax.Array:
    """Features with noise, masks, and frames dropped and inserted; the window keeps its size."""
    mask_key, noise_key, length_key = jax.random.split(key, 3)
    masks = dataclasses.asdict(config)  # fields are named like the arguments
    noise, length = masks.pop("sequence_noise"), masks.pop("length_perturb")
    features, paddings = batch["features"], batch["paddings"]
    silence = features.min(axis=(1, 2), keepdims=True)
    if noise["probability"]:
        unit = 4 * math.log(10)  # of Whisper's features, in the natural logarithm of energy
        features = sequence_noise(noise_key, unit * features, paddings, **noise) / unit
    if config.num_time_masks or config.num_frequency_masks:
        features = spec_augment(mask_key, features, paddings, **masks)
    if not length["probability"]:
        return features
    stacked = features.reshape(len(features), -1, STACK * features.shape[2])
    longer, paddings = perturb_length(
        config.length_perturb, length_key, stacked, paddings[:, ::STACK], step_of(batch)
    )
    frames = stacked.shape[1]
    fits = jnp.all(paddings[:, frames:] == 1, axis=1)[:, None, None]
    perturbed = jnp.where(paddings[..., None] == 1, silence, longer)[:, :frames]
    return jnp.where(fits, perturbed, stacked).reshape(features.shape)
