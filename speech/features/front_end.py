"""From waveforms to what a network reads, according to a configuration."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ..config.run import DataConfig
from . import mel, whisper_mel


class FrontEnd(NamedTuple):
    """Three steps, between which training perturbs; arrays are as in `mel`."""

    log_mel: Callable[[DataConfig, jax.Array, jax.Array], tuple[jax.Array, jax.Array]]
    """Waveforms and their paddings to logarithms of mel energies and paddings of frames."""
    normalize: Callable[[DataConfig, jax.Array, jax.Array], jax.Array]
    """These, such that zero is an ordinary value."""
    assemble: Callable[[jax.Array, jax.Array], tuple[jax.Array, jax.Array]]
    """What a network reads, a frame for every 20 ms, and its paddings."""
    size: int
    """Numbers of such a frame."""


def _whisper_mel(
    data: DataConfig, waveform: jax.Array, paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    with jax.default_matmul_precision("highest"):  # as in `mel`
        return whisper_mel.log_mel(waveform, paddings, data.sample_rate)


KALDI = FrontEnd(
    lambda data, x, paddings: mel.log_mel(x, data.sample_rate, waveform_paddings=paddings),
    lambda data, x, paddings: mel.normalize(x, paddings, data.normalization),
    mel.assemble,
    size=240,  # 40 filters, their deltas and delta-deltas, two frames stacked
)
WHISPER = FrontEnd(
    _whisper_mel,
    lambda data, x, paddings: whisper_mel.normalize(x, paddings),
    mel.stack_frames,
    size=2 * whisper_mel.FILTERS,
)


def recognizer_inputs(
    data: DataConfig, waveform: jax.Array, paddings: jax.Array, front_end: FrontEnd = KALDI
) -> tuple[jax.Array, jax.Array]:
    """What a recognizer reads.

    Args:
        data: the sample rate and the normalization.
        waveform: ``[..., samples]`` in [-1, 1].
        paddings: ``[..., samples]``, 1 at padded samples.
        front_end: of the network.

    Returns:
        Features ``[..., frames, size]`` and paddings ``[..., frames]``.
    """
    features, paddings = front_end.log_mel(data, waveform, paddings)
    return front_end.assemble(front_end.normalize(data, features, paddings), paddings)


def batch_inputs(data: DataConfig, batch: dict[str, jax.Array]) -> tuple[jax.Array, jax.Array]:
    """`recognizer_inputs` of the waveforms of a batch, or the frames that a trunk made of them."""
    if "frames" in batch:
        return batch["frames"].astype(jnp.float32), batch["frame_paddings"]
    return recognizer_inputs(data, batch["waveform"], batch["waveform_paddings"])


def transducer_inputs(
    data: DataConfig, batch: dict[str, jax.Array]
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """What a transducer reads of a batch.

    Args:
        data: as in `recognizer_inputs`.
        batch: as `training.loader` makes it.

    Returns:
        Features, paddings and labels, see `Transducer.survey`.
    """
    return *batch_inputs(data, batch), batch["labels"]
