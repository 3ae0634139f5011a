"""Parakeet's features and lower blocks, which run while a batch is read.

They have no adapters, so no gradient passes them. They thus take the compiled programs of
transcription, which skip padding, and a step compiles only the `trained_part`. Unless features
are augmented, their output is the same in every epoch and every run, so the cache keeps it in 16
bits: 92 MB for an hour of speech.
"""

import contextlib
import dataclasses
import functools
import hashlib
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .....core.files import cache_entries, cache_kinds, caching, whole_file
from ....audio.waveform_batches import pad_rows
from ....config.run import AugmentationConfig
from ....features.augmentation import sequence_noise, spec_augment
from ....features.mel import STACK
from ....hub import model_cache
from ....recognizers.parakeet import cached, mel
from ....recognizers.parakeet.checkpoint import Checkpoint, open_checkpoint
from ....recognizers.parakeet.programs import FRAME_SAMPLES, ParakeetPrograms, find_window
from ....runtime.transcriber.networks import StepNetwork
from ....runtime.transcriber.numpy_greedy import GreedySearch
from ....training.perturbation import perturb_length

# Raise it when the same weights give other frames of a sound; a test holds a miniature to it.
FRAMES_VERSION = 1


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
        """Returns the last frozen block's ``frames`` ``[rows, frames, size]``, and ``paddings``."""
        num_frames = math.ceil(seconds * mel.RATE / FRAME_SAMPLES)
        if step is None or not _changes_features(self.augmentation):
            rows = self._read_or_encode(sounds)
        else:
            rows = self._encode(self._augment(sounds, num_frames, step))
        frames = [np.pad(x, ((0, num_frames - len(x)), (0, 0))) for x in rows]
        is_padded = np.arange(num_frames) >= np.array([[len(x)] for x in rows])
        return {"frames": np.array(frames, np.float32), "paddings": is_padded.astype(np.float32)}

    def transcribe(self, sound: np.ndarray) -> str:
        """Returns the pretrained model's text; training then finds the frames in the cache."""
        (frames,), programs, checkpoint = self._read_or_encode([sound]), self._programs, self._files
        window = find_window(len(frames) * FRAME_SAMPLES)
        x = np.pad(frames.astype(np.float32), ((0, window - len(frames)), (0, 0)))
        valid = np.arange(window) < len(frames)
        (encoded,) = programs.run_upper_blocks(x[None], valid[None], self.num_blocks)
        search = GreedySearch(
            StepNetwork(programs.predictor),
            programs.joiner,
            max_symbols_per_frame=checkpoint.max_symbols,
            durations=checkpoint.durations,
        )
        search.feed(encoded, is_last=True)
        return checkpoint.tokens.vocabulary.decode(search.best(1)[0].labels)

    def __reduce__(self) -> Any:
        # Only the fields are pickled, and not the cached weights and programs.
        return FrozenPart, tuple(getattr(self, field.name) for field in dataclasses.fields(self))

    def _read_or_encode(self, sounds: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Returns the frames of each sound, from the cache if it has them."""
        names = (hashlib.sha256(np.asarray(x, np.float32).tobytes()).hexdigest() for x in sounds)
        paths = [self._folder / f"{name[:32]}.npy" for name in names]
        rows = {row: x for row, x in enumerate(map(_read_cached, paths)) if x is not None}
        if missing := [row for row in range(len(sounds)) if row not in rows]:
            features = self._programs.extract([sounds[row] for row in missing])
            for row, frames in zip(missing, self._encode(features), strict=True):
                rows[row] = frames
                _write_cached(paths[row], frames)
        return [rows[row] for row in range(len(sounds))]

    def _augment(
        self, sounds: Sequence[np.ndarray], num_frames: int, step: int
    ) -> list[np.ndarray]:
        """Returns each sound's augmented features, within `num_frames` of the encoder."""
        shape = len(sounds), num_frames * FRAME_SAMPLES
        waveforms, paddings = pad_rows(sounds, shape, np.float32)
        lengths = (paddings == 0).sum(axis=1)
        key = jax.random.fold_in(jax.random.key(self.seed), step)
        settings = self.augmentation, self._files.num_filters
        padded, lengths = jax.device_get(
            _extract_augmented(*settings, waveforms, lengths, key, step)
        )
        return [x[:length] for x, length in zip(padded, lengths, strict=True)]

    def _encode(self, features: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Returns the frames of each recording in 16 bits, without padding."""
        # A CPU is busy with one recording, and then needs no program for each size of a batch.
        groups = [[x] for x in features] if jax.default_backend() == "cpu" else [features]
        rows = []
        for group in groups:
            window = find_window(max(map(len, group)) * mel.HOP)
            x, valid = self._programs.run_lower_blocks(group, window, self.num_blocks)
            frames = np.asarray(x).astype(np.float16)
            rows += [frames[row, is_valid] for row, is_valid in enumerate(valid)]
        return rows

    @functools.cached_property
    def _files(self) -> Checkpoint:
        return open_checkpoint(self.model)

    @functools.cached_property
    def _folder(self) -> Path:
        version = caching.digest_file(self.packed), FRAMES_VERSION
        name = hashlib.sha256(f"{version} {self.num_blocks}".encode()).hexdigest()
        return cached.cache_folder() / "frames" / name[:32]

    @functools.cached_property
    def _programs(self) -> ParakeetPrograms:
        params, folder = model_cache.read_run([self.packed]), cached.cache_folder()
        return ParakeetPrograms(self._files, params, 4, folder / "programs")


def _changes_features(config: AugmentationConfig) -> bool:
    masks = config.num_time_masks or config.num_frequency_masks
    return bool(masks or config.sequence_noise.probability or config.length_perturb.probability)


def _read_cached(path: Path) -> np.ndarray | None:
    """Reads the frames in a file of the cache; None if it is missing or damaged."""
    try:
        return np.load(path)
    except (OSError, ValueError, EOFError):
        return None


def _write_cached(path: Path, frames: np.ndarray) -> None:
    with contextlib.suppress(OSError):  # a cache that is full or read-only only costs time
        cache_entries.claim(path.parent, cache_kinds.FRAMES)
        with whole_file.draft(path) as part, part.open("wb") as file:
            np.save(file, frames)


@functools.partial(jax.jit, static_argnums=(0, 1))
def _extract_augmented(
    config: AugmentationConfig,
    num_filters: int,
    waveforms: jax.Array,
    lengths: jax.Array,
    key: jax.Array,
    step: jax.Array | int,
) -> tuple[jax.Array, jax.Array]:
    """Returns features with noise, masks, and frames dropped and inserted; and their lengths."""
    mask_key, noise_key, length_key = jax.random.split(key, 3)
    masks = dataclasses.asdict(config)  # fields are named like the arguments
    noise, length = masks.pop("sequence_noise"), masks.pop("length_perturb")
    energies, num_frames = mel.log_energies(waveforms, lengths, num_filters)
    paddings = (jnp.arange(energies.shape[1])[None] >= num_frames[:, None]).astype(jnp.float32)
    # Noise is mixed into the energies, before they are standardized; masks come after that.
    if noise["probability"]:
        energies = sequence_noise(noise_key, energies, paddings, **noise)
    features = mel.standardize(energies, num_frames)
    if config.num_time_masks or config.num_frequency_masks:
        features = spec_augment(mask_key, features, paddings, **masks)
    if not length["probability"]:
        return features, num_frames

    # A recording that would outgrow its window stays as it is.
    stacked = features.reshape(len(features), -1, STACK * num_filters)
    perturbed, paddings = perturb_length(
        config.length_perturb, length_key, stacked, paddings[:, ::STACK], step
    )
    new_frames = STACK * jnp.sum(paddings == 0, axis=1)
    fits = new_frames <= features.shape[1]
    perturbed = perturbed[:, : stacked.shape[1]].reshape(features.shape)
    features = jnp.where(fits[:, None, None], perturbed, features)
    return features, jnp.where(fits, new_frames, num_frames)
