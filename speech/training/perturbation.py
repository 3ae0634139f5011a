"""Perturbation of a training batch: features, targets and predictor input.

The order is: log-mel features, sequence noise, normalization, SpecAugment, deltas and stacking,
length perturbation. Frames of a frozen encoder are only masked and perturbed in length. Each step
is off unless configured, and has its own random key: enabling one changes no other's draws.
"""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp

from ..config.run import LengthPerturbationConfig, SpeechConfig
from ..features.augmentation import sequence_noise, spec_augment
from ..features.filter_bank import STACK
from ..features.front_end import KALDI, FrontEnd, batch_inputs
from ..features.length_perturbation import length_perturb, lost_share
from .label_noise import nbest_smooth, sampling_rate, scheduled_sampling, switchout

Batch = dict[str, jax.Array]
TokenLogits = Callable[[jax.Array], jax.Array]  # labels [batch, U] -> [batch, U + 1, vocabulary]


def augmented_features(
    config: SpeechConfig, batch: Batch, key: jax.Array, front_end: FrontEnd = KALDI
) -> tuple[jax.Array, jax.Array]:
    """Log-mel features with noise, normalized, masked, assembled, perturbed in length.

    Args:
        config: the run.
        batch: as `loader` makes it; length perturbation keeps enough frames for its labels.
        key: random key of all that is drawn.
        front_end: of the network.

    Returns:
        Features ``[batch, frames, size]`` and paddings ``[batch, frames]``.
    """
    # The masks split the same key, and take the first two.
    _, _, noise_key, length_key = jax.random.split(key, 4)
    masks = dataclasses.asdict(config.augmentation)  # fields are named like the arguments
    noise, length = masks.pop("sequence_noise"), masks.pop("length_perturb")
    if "frames" in batch:
        inputs, paddings = batch_inputs(config.data, batch)
        masks["max_time_width"] //= STACK
        inputs = spec_augment(key, inputs, paddings, **masks)
    else:
        log_mel, paddings = front_end.log_mel(
            config.data, batch["waveform"], batch["waveform_paddings"]
        )
        if noise["probability"]:
            log_mel = sequence_noise(noise_key, log_mel, paddings, **noise)
        log_mel = front_end.normalize(config.data, log_mel, paddings)
        log_mel = spec_augment(key, log_mel, paddings, **masks)
        inputs, paddings = front_end.assemble(log_mel, paddings)
    if not length["probability"]:
        return inputs, paddings
    needed = frames_needed(batch["labels"], batch["label_paddings"], config.model.reduction)
    options = config.augmentation.length_perturb
    return perturb_length(options, length_key, inputs, paddings, step_of(batch), needed)


def perturb_length(
    config: LengthPerturbationConfig,
    key: jax.Array,
    features: jax.Array,
    paddings: jax.Array,
    step: jax.Array | int,
    min_frames: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
    """`length_perturb` as a run configures it, at one of its steps."""
    options = dataclasses.asdict(config)  # the other fields are named like the arguments
    options["probability"] *= _is_before(options.pop("stop_step"), step)
    return length_perturb(key, features, paddings, min_frames=min_frames, **options)


def describe_deletions(config: LengthPerturbationConfig) -> str:
    """A sentence that tells how much speech a run's length perturbation deletes."""
    share = lost_share(config.drop_fraction, config.drop_run, drawn_runs=config.drawn_runs)
    return (
        f"Length perturbation deletes {share:.0%} of the frames of {config.probability:.0%} of "
        "the recordings."
    )


def step_of(batch: Batch) -> jax.Array | int:
    """The number of a batch, which it has if the run's noise depends on that; else 0."""
    return batch["step"][0] if "step" in batch else 0


def _is_before(stop_step: int | None, step: jax.Array | int) -> jax.Array | bool:
    return stop_step is None or step < stop_step


def frames_needed(labels: jax.Array, label_paddings: jax.Array, reduction: int) -> jax.Array:
    """The fewest input frames ``[batch]`` in which the auxiliary loss can place the labels.

    Each label takes a frame of the encoder, and a blank must stand between equal neighbors.
    """
    valid = label_paddings == 0
    repeats = (labels[:, 1:] == labels[:, :-1]) & valid[:, 1:]
    encoded = jnp.sum(valid, axis=1) + jnp.sum(repeats, axis=1)
    return reduction * (encoded - 1) + 1  # a partial frame counts


def smoothed_targets(config: SpeechConfig, batch: Batch, key: jax.Array) -> Batch:
    """The batch with alternatives as labels of some rows, if the run asks for that."""
    if not config.label_noise.nbest:
        return batch
    is_on = _is_before(config.label_noise.stop_step, step_of(batch))
    labels, paddings = nbest_smooth(
        key,
        batch["labels"],
        batch["label_paddings"],
        batch["alternatives"],
        batch["alternative_paddings"],
        probability=config.label_noise.nbest * is_on,
    )
    return batch | {"labels": labels, "label_paddings": paddings}


def noisy_prefixes(
    config: SpeechConfig,
    batch: Batch,
    key: jax.Array,
    vocabulary_size: int,
    token_logits: TokenLogits | None,
) -> jax.Array:
    """The predictor's input labels, with noise.

    Args:
        config: the run.
        batch: ``labels`` and ``label_paddings`` ``[batch, U]``; for scheduled sampling ``step``.
        key: random key.
        vocabulary_size: number of labels, the blank included.
        token_logits: the language model of scheduled sampling.

    Returns:
        ``[batch, U]``.
    """
    noise = config.label_noise
    labels, paddings = batch["labels"], batch["label_paddings"]
    sampling_key, switch_key = jax.random.split(key)
    prefixes = labels
    if noise.scheduled_sampling and token_logits is not None:
        progress = batch["step"][0] / config.optimizer.steps
        rate = sampling_rate(progress, final=noise.scheduled_sampling, ramp=noise.ramp)
        prefixes = scheduled_sampling(
            sampling_key, labels, paddings, token_logits(labels), rate=rate
        )
    if noise.switchout:
        prefixes = switchout(
            switch_key,
            prefixes,
            paddings,
            vocabulary_size=vocabulary_size,
            temperature=noise.switchout,
            exact=noise.switchout_exact,
        )
    if noise.stop_step is None:
        return prefixes
    return jnp.where(step_of(batch) < noise.stop_step, prefixes, labels)
