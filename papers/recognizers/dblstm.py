"""The frames and the loss of a deep bidirectional LSTM (DBLSTM), which three papers train.

As in those papers, the network is trained by cross-entropy on segments of 21 frames. A held-out
loss needs targets too, so the recordings of all speakers are aligned together, once. Their features
are also computed once, and all batches have one shape, so that a training run takes seconds.
"""

import dataclasses
import functools
import importlib.resources
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import speech
from . import speakers

FRAME_SECONDS = 0.02
SEGMENT = 21  # frames
NUM_PDFS = 128  # the most tied HMM states; half of AN4's speakers have 400 frames for each
PAPERS_PDFS = 32_000  # as an upper limit: a corpus gets only the states that it has frames for
FEATURES = 120  # The papers have 140 or 260, with fMLLR and i-vectors, which we cannot compute.
NO_TARGET = -1  # of padding, and of a recording that does not fit its text
# The bundled part of the CMU dictionary. The whole one comes with pocketsphinx, which needs a C
# compiler and is therefore not in the extra `all`.
_LEXICON = str(importlib.resources.files(speech) / "pretrained/english/lexicon.txt")

_GENERATED_SPEAKERS = 20  # of the quick experiments
_RECORDINGS_AT_ONCE = 16


@dataclasses.dataclass(frozen=True)
class Frames:
    """The N frames of some recordings, end to end."""

    features: np.ndarray  # [N, 120] float32: 40 log-mel energies, then their two deltas
    targets: np.ndarray  # [N] int32 tied states, or `NO_TARGET`
    recordings: np.ndarray  # [N] the position of each frame's recording

    def draw_segments(self, generator: np.random.Generator, *shape: int) -> tuple[Any, Any]:
        """Returns the features and targets of random segments, ``[*shape, SEGMENT, ...]``.

        A segment may run across the silence between two recordings.
        """
        chosen = _draw_starts(generator, len(self.targets), shape)[..., None] + np.arange(SEGMENT)
        return self.features[chosen], self.targets[chosen]


class Draws(NamedTuple):
    """The random segments of a run as indices, whose shapes are the same for all splits."""

    positions: Any  # [frames of all recordings] of the split's frames among those; then zeros
    starts: Any  # [...] of the segments, among the split's frames


def take_segments(frames: tuple[Any, Any], positions: Any, starts: Any) -> tuple[Any, Any]:
    """Returns what `Frames.draw_segments` does, from `AlignedSpeech.on_device` and `Draws`."""
    features, targets = frames
    chosen = positions[jnp.add(*jnp.broadcast_arrays(starts[..., None], jnp.arange(SEGMENT)))]
    return features[chosen], targets[chosen]


def _draw_starts(generator: np.random.Generator, num_frames: int, shape: Any) -> np.ndarray:
    return generator.integers(num_frames - SEGMENT + 1, size=shape, dtype=np.int32)


class AlignedSpeech:
    """The speakers of a manifest, or generated ones; aligned when the first trial needs it."""

    def __init__(self, manifest: str | None, most_pdfs: int = NUM_PDFS):
        self._most_pdfs = most_pdfs
        self.speakers = speakers.load(manifest, _GENERATED_SPEAKERS)

    @functools.cached_property
    def alignment(self) -> speech.FrameAlignment:
        """The tied state of each frame of all recordings."""
        return speech.align_frames(self.speakers.corpus, num_pdfs=self._most_pdfs, lexicon=_LEXICON)

    def frames_of(self, indices: np.ndarray) -> Frames:
        """Returns the frames of some recordings, such as a split's `train_indices`."""
        features, targets = zip(*(self._by_index[index] for index in indices), strict=True)
        recordings = np.repeat(np.arange(len(targets)), [len(x) for x in targets])
        return Frames(np.concatenate(features), np.concatenate(targets), recordings)

    def on_device(self, num_features: int | None = None) -> tuple[jax.Array, jax.Array]:
        """Returns the first features, and the targets, of all recordings' frames."""
        frames = self.frames_of(np.arange(len(self._by_index)))
        return jnp.asarray(frames.features[:, :num_features]), jnp.asarray(frames.targets)

    def draw(self, indices: np.ndarray, generator: np.random.Generator, *shape: int) -> Draws:
        """Draws the segments that ``frames_of(indices).draw_segments`` would, without copying."""
        lengths = [len(self._by_index[index][1]) for index in range(len(self._by_index))]
        ends = np.cumsum(lengths)
        positions = np.concatenate([np.arange(ends[i] - lengths[i], ends[i]) for i in indices])
        starts = _draw_starts(generator, len(positions), shape)
        return Draws(np.pad(positions.astype(np.int32), (0, sum(lengths) - len(positions))), starts)

    @functools.cached_property
    def _by_index(self) -> dict[int, tuple[np.ndarray, np.ndarray]]:
        """The features and the targets of each recording."""
        stream = speech.batches(
            self.speakers.corpus,
            batch_size=_RECORDINGS_AT_ONCE,
            num_buckets=1,
            num_epochs=1,
            alignment=self.alignment,
        )
        found = {}
        for batch in stream:
            features, paddings = jax.device_get(_extract(batch))
            targets = np.where(batch["target_paddings"] == 0, batch["targets"], NO_TARGET)
            for row, index in enumerate(batch["index"]):
                is_real = paddings[row] == 0
                found[index] = features[row, is_real], targets[row, is_real]
        return found


@functools.cache  # so that a pilot and a test in one process align once
def load(manifest: str | None, most_pdfs: int = NUM_PDFS) -> AlignedSpeech:
    """Opens the recordings of a manifest, or generates some."""
    return AlignedSpeech(manifest, most_pdfs)


@jax.jit
def _extract(batch: dict[str, Any]) -> tuple[jax.Array, jax.Array]:
    # Every second frame of 10 ms is dropped, not stacked, which halves the first layer's cost.
    waveform, paddings = batch["waveform"], batch["waveform_paddings"]
    return speech.features.extract(waveform, waveform_paddings=paddings, stack=1)


def cross_entropy(logits: Any, targets: Any) -> jax.Array:
    """Returns the loss of each frame in nats, and 0 for a frame without a target."""
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.maximum(targets, 0))
    return jnp.where(targets == NO_TARGET, 0.0, losses)


def training_loss(model: Any, variables: Any, segments: tuple[Any, Any], key: Any) -> jax.Array:
    """Returns the mean cross-entropy of a batch of segments, with dropout."""
    features, targets = segments
    paddings = jnp.zeros(targets.shape)
    logits = model.apply(variables, features, paddings, deterministic=False, rngs={"dropout": key})
    return cross_entropy(logits, targets).mean()
