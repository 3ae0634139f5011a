"""Perturbation of a training batch: features, targets and predictor input.

The order is: log-mel features, sequence noise, normalization, SpecAugment, deltas and stacking,
length perturbation. As published in arXiv:2203.15176, length perturbation comes before the noise.
Frames of a frozen encoder are only masked and then perturbed in length. Each step is off unless
configured, and has its own random key: enabling one changes no other's draws.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..config.run import LabelNoiseConfig, LengthPerturbationConfig, SpeechConfig
from ..features.augmentation import sequence_noise, spec_augment
from ..features.definition import read_features
from ..features.filter_bank import STACK
from ..features.front_end import KALDI, FrontEnd, batch_inputs, for_batch
from ..features.length_perturbation import drop_and_insert, length_perturb, lost_share
from .ctc import count_frames_needed
from .label_noise import bernoulli_switchout, nbest_smooth
from .label_noise_variants import sampling_rate, scheduled_sampling, switchout
from .token_model import TokenModel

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
    noise, length = masks.pop("sequence_noise"), config.augmentation.length_perturb
    del masks["length_perturb"]

    def change_length(features: jax.Array, paddings: jax.Array, reduction: int) -> Any:
        needed = frames_needed(batch["labels"], batch["label_paddings"], reduction)
        return perturb_length(length, length_key, features, paddings, step_of(batch), needed)

    is_length_first = length.as_published and "frames" not in batch
    if "frames" in batch:
        inputs, paddings = batch_inputs(config.data, batch)
        masks["max_time_width"] //= STACK
        inputs = spec_augment(key, inputs, paddings, **masks)
    else:
        front_end = for_batch(config.data, batch, front_end)
        log_mel, paddings = front_end.log_mel(
            config.data, batch["waveform"], batch["waveform_paddings"]
        )
        if length.probability and is_length_first:
            # The paper inserts zeros into normalized features. Here, that is the mean frame.
            num_frames = jnp.maximum(jnp.sum(paddings == 0, axis=1), 1)[:, None, None]
            mean = jnp.sum(log_mel, axis=1, keepdims=True) / num_frames  # padded frames are zero
            reduction = read_features(config.data).stride * config.model.reduction
            centered, paddings = change_length(log_mel - mean, paddings, reduction)
            log_mel = centered + mean
        if noise["probability"]:
            log_mel = sequence_noise(noise_key, log_mel, paddings, **noise)
        log_mel = front_end.normalize(config.data, log_mel, paddings)
        log_mel = spec_augment(key, log_mel, paddings, **masks)
        inputs, paddings = front_end.assemble(config.data, log_mel, paddings)
    if length.probability and not is_length_first:
        return change_length(inputs, paddings, config.model.reduction)
    return inputs, paddings


def perturb_length(
    config: LengthPerturbationConfig,
    key: jax.Array,
    features: jax.Array,
    paddings: jax.Array,
    step: jax.Array | int,
    min_frames: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Perturbs lengths as a run configures it, at one of its steps."""
    probability = config.probability * _is_on(config, step)
    options: dict[str, Any] = {
        "drop_fraction": config.drop_fraction,
        "drop_run": config.drop_run,
        "insert_fraction": config.insert_fraction,
        "insert_run": config.insert_run,
        "min_frames": min_frames,
    }
    if config.as_published:
        options |= {"drop_probability": probability, "insert_probability": probability}
        return drop_and_insert(key, features, paddings, **options)
    options |= {"probability": probability, "drawn_runs": config.drawn_runs}
    return length_perturb(key, features, paddings, **options)


def describe_deletions(config: LengthPerturbationConfig) -> str:
    """A sentence that tells how much speech a run's length perturbation deletes."""
    drawn_runs = config.drawn_runs or config.as_published
    share = lost_share(config.drop_fraction, config.drop_run, drawn_runs=drawn_runs)
    return (
        f"Length perturbation deletes {share:.0%} of the frames of {config.probability:.0%} of "
        "the recordings."
    )


def step_of(batch: Batch) -> jax.Array | int:
    """The number of a batch, which it has if the run's noise depends on that; else 0."""
    return batch["step"][0] if "step" in batch else 0


def _is_on(
    config: LengthPerturbationConfig | LabelNoiseConfig, step: jax.Array | int
) -> jax.Array | bool:
    """Whether a step lies in the part of the run that has this noise."""
    is_before_stop = config.stop_step is None or step < config.stop_step
    return (step >= config.start_step) & is_before_stop


def frames_needed(labels: jax.Array, label_paddings: jax.Array, reduction: int) -> jax.Array:
    """The fewest input frames ``[batch]`` in which the auxiliary loss can place the labels."""
    encoded = count_frames_needed(labels, label_paddings == 0)
    return reduction * (encoded - 1) + 1  # a partial frame counts


def smoothed_targets(config: SpeechConfig, batch: Batch, key: jax.Array) -> Batch:
    """The batch with alternatives as labels of some rows, if the run asks for that."""
    if not config.label_noise.nbest:
        return batch
    is_on = _is_on(config.label_noise, step_of(batch))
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
        if not noise.top_k:
            logits = token_logits(labels)
            prefixes = scheduled_sampling(sampling_key, labels, paddings, logits, rate=rate)
        elif isinstance(token_logits, TokenModel):
            prefixes = token_logits.sample_top_k(
                sampling_key, labels, paddings, rate=rate, top_k=noise.top_k
            )
        else:
            raise TypeError(
                "`token_logits` must be a `TokenModel` for `label_noise.top_k`, which advances it "
                f"label by label, got {type(token_logits).__name__}."
            )
    options = {"vocabulary_size": vocabulary_size, "temperature": noise.switchout}
    if noise.switchout and noise.switchout_bernoulli:
        prefixes = bernoulli_switchout(switch_key, prefixes, paddings, **options)
    elif noise.switchout:
        prefixes = switchout(switch_key, prefixes, paddings, **options, exact=noise.switchout_exact)
    if not noise.start_step and noise.stop_step is None:
        return prefixes
    return jnp.where(_is_on(noise, step_of(batch)), prefixes, labels)
