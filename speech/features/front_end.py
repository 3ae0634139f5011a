"""Configured front ends: from waveforms to network inputs."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ..config.run import DataConfig
from . import mel, whisper_mel
from .definition import read_features, rounds_samples


class FrontEnd(NamedTuple):
    """Three stages, between which training augments; arrays are as in `mel`."""

    log_mel: Callable[[DataConfig, jax.Array, jax.Array], tuple[jax.Array, jax.Array]]
    """Waveforms and their paddings to log-mel energies and frame paddings."""
    normalize: Callable[[DataConfig, jax.Array, jax.Array], jax.Array]
    """Normalizes the energies, so that zero is a typical value."""
    assemble: Callable[[DataConfig, jax.Array, jax.Array], tuple[jax.Array, jax.Array]]
    """Builds the network inputs and their paddings."""


def _kaldi_mel(
    data: DataConfig, waveform: jax.Array, paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    if rounds_samples(data):
        waveform = mel.round_samples(waveform)
    return mel.log_mel(
        waveform, data.sample_rate, waveform_paddings=paddings, num_filters=data.num_filters
    )


def _whisper_mel(
    data: DataConfig, waveform: jax.Array, paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    with jax.default_matmul_precision("highest"):  # as in `mel`
        return whisper_mel.log_mel(waveform, paddings, data.sample_rate)


def _by_own_moments(data: DataConfig, features: jax.Array, paddings: jax.Array) -> jax.Array:
    kind = "running" if data.normalization == "running" else "recording"
    return mel.normalize(features, paddings, kind)


def _assemble(
    data: DataConfig, features: jax.Array, paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    skip = read_features(data).stride
    return mel.assemble(features, paddings, deltas=data.deltas, stack=data.stack, skip=skip)


KALDI = FrontEnd(_kaldi_mel, _by_own_moments, _assemble)
WHISPER = FrontEnd(
    _whisper_mel,
    lambda data, x, paddings: whisper_mel.normalize(x, paddings),
    lambda data, x, paddings: mel.stack_frames(x, paddings),
)


def recognizer_inputs(
    data: DataConfig, waveform: jax.Array, paddings: jax.Array, front_end: FrontEnd = KALDI
) -> tuple[jax.Array, jax.Array]:
    """Computes a recognizer's input features.

    Args:
        data: states the features.
        waveform: ``[..., samples]`` in [-1, 1].
        paddings: ``[..., samples]``, 1 at padded samples.
        front_end: of the network.

    Returns:
        Features ``[..., frames, size]`` and paddings ``[..., frames]``.
    """
    features, paddings = front_end.log_mel(data, waveform, paddings)
    return front_end.assemble(data, front_end.normalize(data, features, paddings), paddings)


def for_batch(data: DataConfig, batch: dict[str, jax.Array], front_end: FrontEnd) -> FrontEnd:
    """Returns a front end that normalizes by the `moments` of a batch's sides, if a run does so."""
    if data.normalization != "side" or "moments" not in batch:
        return front_end
    mean, variance = jnp.split(batch["moments"], 2, axis=-2)  # each [..., 1, filters]

    def by_side(data: DataConfig, features: jax.Array, paddings: jax.Array) -> jax.Array:
        normalized = (features - mean) * jax.lax.rsqrt(variance + mel.VARIANCE_FLOOR)
        return jnp.where(paddings[..., None] == 0, normalized, 0)

    return front_end._replace(normalize=by_side)


def batch_inputs(data: DataConfig, batch: dict[str, jax.Array]) -> tuple[jax.Array, jax.Array]:
    """`recognizer_inputs` of a batch's waveforms, or its precomputed frozen-encoder frames."""
    if "frames" in batch:
        return batch["frames"].astype(jnp.float32), batch["frame_paddings"]
    front_end = for_batch(data, batch, KALDI)
    return recognizer_inputs(data, batch["waveform"], batch["waveform_paddings"], front_end)


def transducer_inputs(
    data: DataConfig, batch: dict[str, jax.Array]
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Features, paddings and labels of a `training.loader` batch, see `Transducer.survey`."""
    return *batch_inputs(data, batch), batch["labels"]
