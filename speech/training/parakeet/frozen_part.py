"""Parakeet's features and lower blocks, which run while a batch is read.

They have no adapters, so no gradient passes them. They thus take the compiled programs of
transcription, which skip padding, and a step compiles only the `trained_part`.
"""

import dataclasses
import functools
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ....core.quantization import model_cache
from ...audio.waveform_batches import pad_rows
from ...config.run import AugmentationConfig
from ...features import parakeet_mel
from ...features.augmentation import length_perturb, sequence_noise, spec_augment
from ...features.mel import STACK
from ...hub import parakeet
from ...hub.parakeet_files import open_checkpoint
from ...parakeet import quantized_weights
from ...parakeet.programs import FRAME_SAMPLES, Programs, find_window


@dataclasses.dataclass(frozen=True)
class FrozenPart:
    """A `window_batches.Hearing`; a learner in another process opens the weights for itself."""

    model: str  # whose settings it has
    packed: Path  # the file of its quantized weights
    num_blocks: int
    augmentation: AugmentationConfig
    seed: int

    def __call__(
        self, sounds: Sequence[np.ndarray], seconds: float, step: int | None
    ) -> dict[str, np.ndarray]:
        """The last frozen block's ``frames`` ``[rows, frames, size]``, and their ``paddings``."""
        num_frames = math.ceil(seconds * parakeet_mel.RATE / FRAME_SAMPLES)
        shape = len(sounds), num_frames * FRAME_SAMPLES
        waveforms, paddings = pad_rows(sounds, shape, np.float32)
        key = None if step is None else jax.random.fold_in(jax.random.key(self.seed), step)
        lengths = (paddings == 0).sum(axis=1)
        padded, lengths = jax.device_get(
            _extract(self.augmentation, self._programs.num_filters, waveforms, lengths, key)
        )
        features = [x[:length] for x, length in zip(padded, lengths, strict=True)]
        # A CPU is busy with one recording, and then needs no program for each size of a batch.
        groups = [[x] for x in features] if jax.default_backend() == "cpu" else [features]
        window, frames = find_window(shape[1]), []
        for group in groups:
            x, _ = self._programs.run_blocks(group, window, self.num_blocks)
            frames.append(np.asarray(x)[: len(group), :num_frames])
        is_padded = parakeet.SUBSAMPLING * np.arange(num_frames) >= lengths[:, None]
        return {"frames": np.concatenate(frames), "paddings": is_padded.astype(np.float32)}

    def __reduce__(self) -> Any:
        return FrozenPart, tuple(getattr(self, field.name) for field in dataclasses.fields(self))

    @functools.cached_property
    def _programs(self) -> Programs:
        params, folder = model_cache.read_run([self.packed]), quantized_weights.cache_folder()
        return Programs(open_checkpoint(self.model), params, 4, folder / "programs")


@functools.partial(jax.jit, static_argnums=(0, 1))
def _extract(
    config: AugmentationConfig,
    num_filters: int,
    waveforms: jax.Array,
    lengths: jax.Array,
    key: jax.Array | None,
) -> tuple[jax.Array, jax.Array]:
    """Features and their frames; given a key, with noise, masks and frames dropped and inserted."""
    if key is None:
        return parakeet_mel.extract(waveforms, lengths, num_filters)
    mask_key, noise_key, length_key = jax.random.split(key, 3)
    masks = dataclasses.asdict(config)  # fields are named like the arguments
    noise, length = masks.pop("sequence_noise"), masks.pop("length_perturb")
    energies, num_frames = parakeet_mel.log_energies(waveforms, lengths, num_filters)
    paddings = (jnp.arange(energies.shape[1])[None] >= num_frames[:, None]).astype(jnp.float32)
    if noise["probability"]:
        energies = sequence_noise(noise_key, energies, paddings, **noise)
    features = parakeet_mel.standardize(energies, num_frames)
    if config.num_time_masks or config.num_frequency_masks:
        features = spec_augment(mask_key, features, paddings, **masks)
    if not length["probability"]:
        return features, num_frames

    # A recording that would outgrow its window stays as it is.
    stacked = features.reshape(len(features), -1, STACK * num_filters)
    perturbed, paddings = length_perturb(length_key, stacked, paddings[:, ::STACK], **length)
    new_frames = STACK * jnp.sum(paddings == 0, axis=1)
    fits = new_frames <= features.shape[1]
    perturbed = perturbed[:, : stacked.shape[1]].reshape(features.shape)
    features = jnp.where(fits[:, None, None], perturbed, features)
    return features, jnp.where(fits, new_frames, num_frames)
