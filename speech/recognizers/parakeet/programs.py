"""The compiled encoder, predictor and joiner of one checkpoint.

The encoder runs block by block, and all blocks share one program. So a new length of recordings
compiles one block instead of all.
"""

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ....core.kernels import blas
from ....core.kernels.cpp import calls
from ....core.programs import compiled
from ....core.programs.weights import Weights
from ....core.quantization.packed.network import for_inference
from ...decoding.beam import split_logits
from ...runtime.numpy_layers import ArrayNetwork
from . import mel, network
from .checkpoint import Checkpoint

FRAME_SAMPLES = network.SUBSAMPLING * mel.HOP
# Recordings are padded to one of these numbers of frames, since each is compiled once. Padding
# costs little: native products skip it.
WINDOWS = (32, 64, 96, 128, 192, 256, 320, 384)
_ROW_WINDOWS = (512, 768, 1024, 1536)  # only for the whole rows of a test set, up to two minutes
_CHUNK = 32  # frames that are subsampled at once; their largest activation takes 8 MB

# All that tracing a program runs.
_SOURCES = "core", "speech/recognizers/parakeet", "speech/decoding/beam.py"


class ParakeetPrograms:
    """Parakeet's network, compiled for each shape of its inputs when that first comes up.

    Args:
        checkpoint: the model's settings.
        params: from `quantized_weights.load`.
        bits: of these weights: 4, 8 or 32.
        folder: keeps the compiled programs for later processes.

    Attributes:
        num_filters: of its features.
        predictor: one step of it, as the searches of `transcriber` take it.
        joiner: likewise. Both number tokens as `ParakeetTokens` does.
    """

    def __init__(self, checkpoint: Checkpoint, params: Any, bits: int, folder: Path):
        self._checkpoint, self.num_filters = checkpoint, checkpoint.num_filters
        transform = for_inference if bits < 32 else None
        self._programs = compiled.ProgramCache(folder, _SOURCES, transform, f"{calls.register()}")

        def part(prefix: str) -> Weights:
            return Weights({x: params[x] for x in params if x.startswith(prefix)})

        self._subsampling, self._projector = (
            part("encoder.subsampling."),
            part("encoder_projector."),
        )
        self._decoder, self._joint = part("decoder."), part("joint.")
        self._blocks = [*map(Weights, network.split_blocks(params))]

        # No recording changes these, and those of the longest window serve all shorter ones.
        self._distance_keys = [self._encode_distances(x, WINDOWS[-1]) for x in self._blocks]

        size = params["decoder.embedding.weight"].shape[1]
        # The state of each layer has two parts.
        self._state_size = 2 * len(network.initial_state(params, 0)) * size
        vectors, state = ["rows", size], ["rows", self._state_size]
        self.predictor = ArrayNetwork(
            {"tokens": ["rows"], "state": state}, {"predicted": vectors}, self._predict
        )
        self.joiner = ArrayNetwork({"encoded": vectors, "predicted": vectors}, {}, self._join)

    def encode(self, waveforms: Sequence[np.ndarray], window: int) -> list[np.ndarray]:
        """Encodes recordings of one `find_window` as a batch, each to ``[frames, size]``."""
        x, valid = self.run_lower_blocks(self.extract(waveforms), window, len(self._blocks))
        return self.run_upper_blocks(x, valid, len(self._blocks))

    def extract(self, waveforms: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Computes the features of each recording, ``[frames, filters]``."""
        with blas.single_threaded():
            return [*map(self._extract, waveforms)]

    def run_lower_blocks(
        self, features: Sequence[np.ndarray], window: int, number: int
    ) -> tuple[Any, np.ndarray]:
        """Returns the first blocks' output, and which frames ``[recordings, window]`` are valid.

        The output is ``[rows, window, size]``, with the next power of two as its number of rows.
        """
        x, valid = self._subsample(features, (_round_up(len(features)), window))
        return self._run_blocks(x, valid, slice(number)), valid[: len(features)]

    def run_upper_blocks(self, x: Any, valid: np.ndarray, first: int) -> list[np.ndarray]:
        """Finishes `encode`, given what `run_lower_blocks` has made with `first` blocks."""
        all_valid = _pad(valid, len(x))
        x = self._run_blocks(x, all_valid, slice(first, None))
        encoded = np.asarray(self._programs.run(network.project, self._projector, x.shape[:2], x))
        if not np.isfinite(encoded).all():
            raise FloatingPointError("Parakeet's outputs are not finite; its weights are damaged.")
        return [encoded[row, is_valid] for row, is_valid in enumerate(valid)]

    def compile_all(self, max_batch: int, max_rows: int) -> None:
        """Runs every program once, for up to `max_batch` recordings and `max_rows` hypotheses."""
        for batch, frames in itertools.product({*map(_round_up, range(1, max_batch + 1))}, WINDOWS):
            self.encode([np.zeros(1, np.float32)] * batch, frames)
        for rows in {*map(_round_up, range(1, max_rows + 1))}:
            state = np.zeros((rows, self._state_size), np.float32)
            predicted, _ = self._predict(np.zeros(rows, int), state)
            self._join(predicted, predicted)

    def _run_blocks(self, x: Any, valid: np.ndarray, which: slice) -> Any:
        for block, keys in zip(self._blocks[which], self._distance_keys[which], strict=True):
            if valid.shape[1] > WINDOWS[-1]:  # Such keys are too large and too rare to keep.
                keys = self._encode_distances(block, valid.shape[1])
            x = self._programs.run(network.apply_block, block, valid.shape, x, valid, keys)
        return x

    def _encode_distances(self, block: Weights, window: int) -> jax.Array:
        def encode_distances(params: Any) -> jax.Array:
            return network.encode_distances(params, window)

        return self._programs.run(encode_distances, block, window)

    def _extract(self, waveform: np.ndarray) -> np.ndarray:
        samples = np.asarray(waveform, np.float32)[None]
        return mel.extract(samples, np.array([samples.size]), self.num_filters)[0][0]

    def _subsample(
        self, recordings: Sequence[np.ndarray], shape: tuple[int, int]
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns the first block's input ``[*shape, size]``, and which frames are valid."""
        (batch, frames), factor = shape, network.SUBSAMPLING
        num_filters, scales_input = self._checkpoint.num_filters, self._checkpoint.scales_input
        # With room for a whole chunk at the end, so that all chunks have one shape.
        features = np.zeros((batch, (frames + _CHUNK) * factor, num_filters), np.float32)
        lengths = np.zeros(batch, np.int32)
        for row, own in enumerate(recordings):
            features[row, : len(own)], lengths[row] = own, len(own)

        def subsample(params: Any, features: jax.Array, lengths: jax.Array) -> jax.Array:
            return network.subsample(params, features, lengths, scales_input=scales_input)[0]

        # The convolutions run on short chunks, whose activations stay in the processor's cache. A
        # frame depends on the features of the one before it, so chunks overlap by one frame, which
        # the later chunk drops.
        chunks = []
        for first in range(0, max(1, int(lengths.max()) - factor), (_CHUNK - 1) * factor):
            inputs = features[:, first : first + _CHUNK * factor], lengths - first
            chunk = self._programs.run(subsample, self._subsampling, (batch, scales_input), *inputs)
            chunks.append(np.asarray(chunk)[:, 1 if first else 0 :])
        x = np.concatenate(chunks, axis=1)[:, :frames]
        x = np.pad(x, ((0, 0), (0, frames - x.shape[1]), (0, 0)))
        return x, factor * np.arange(frames) < lengths[:, None]

    def _predict(self, tokens: np.ndarray, state: np.ndarray) -> list[np.ndarray]:
        """Reads one label in each row; a state holds those of all layers side by side."""

        def predict(params: Any, tokens: jax.Array, state: jax.Array) -> jax.Array:
            layers = len(network.initial_state(params, 0))
            parts = jnp.split(state, 2 * layers, axis=1)
            before = [*zip(parts[::2], parts[1::2], strict=True)]
            predicted, after = network.predict(params, tokens[:, None], before)
            # [rows, size + state size]
            return jnp.concatenate([predicted[:, 0], *jax.tree.leaves(after)], axis=1)

        vocabulary = self._checkpoint.tokens
        ids = ((tokens + vocabulary.blank) % len(vocabulary)).astype(np.int32)
        rows = _round_up(len(tokens))
        both = self._programs.run(predict, self._decoder, rows, _pad(ids, rows), _pad(state, rows))
        both = np.asarray(both)[: len(tokens)]
        return [both[:, : -self._state_size], both[:, -self._state_size :]]

    def _join(self, encoded: np.ndarray, predicted: np.ndarray) -> list[np.ndarray]:
        """Returns log probabilities of the labels, and of the durations if the model has any."""
        blank, durations = self._checkpoint.tokens.blank, self._checkpoint.durations

        def join(params: Any, encoded: jax.Array, predicted: jax.Array) -> list[jax.Array]:
            of_tokens, of_durations = split_logits(
                network.join(params, encoded, predicted), durations
            )
            of_labels = jnp.roll(of_tokens, -blank, axis=1)  # the blank becomes label 0
            return [of_labels] if durations is None else [of_labels, of_durations]

        rows = _round_up(len(encoded))
        inputs = _pad(encoded, rows), _pad(predicted, rows)
        outputs = self._programs.run(join, self._joint, (rows, blank, durations), *inputs)
        return [np.asarray(output)[: len(encoded)] for output in outputs]


def find_window(num_samples: int) -> int:
    """Finds the number of frames to which a recording is padded."""
    windows = WINDOWS + _ROW_WINDOWS
    return next(frames for frames in windows if frames * FRAME_SAMPLES >= num_samples)


def _round_up(rows: int) -> int:
    """Rounds up to a power of two, since each number of rows is compiled once."""
    return 1 << (rows - 1).bit_length()


def _pad(x: np.ndarray, rows: int) -> np.ndarray:
    if len(x) == rows:
        return x
    padded = np.zeros((rows, *x.shape[1:]), x.dtype)
    padded[: len(x)] = x
    return padded
