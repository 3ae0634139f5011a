"""A packed hybrid recognizer that computes likelihoods in NumPy; without JAX, for a quick start."""

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import cattrs
import numpy as np

from ...core.quantization.files import packed_file
from ..config import private_paths
from ..config.hybrid import AcousticModelConfig
from ..config.run import DataConfig
from ..config.stored_config import upgrade_config
from ..features.definition import read_features
from ..features.filter_bank import HOP_SECONDS, STACK
from ..graphs.hmm import alignment, state_graph
from ..graphs.hmm.alignment import Segment
from ..graphs.hmm.state_graph import Pronunciations
from ..graphs.hmm.tying import Tying
from . import description, numpy_whisper, shape_checks
from .numpy_layers import Layers, log_softmax, read_layers
from .transcriber.numpy_front_end import FeatureStream

FORMAT = "gossamer-hybrid-1"
WHISPER_FORMAT = "gossamer-hybrid-2"  # with an encoder of Whisper
FRAME_SECONDS = HOP_SECONDS * STACK
# Chunk length and context on either side for long recordings; attention was trained on short ones.
PART_SECONDS, CONTEXT_SECONDS = 30.0, 1.0
ATTENTION_SECONDS = 7.5
REMEDY = "train a model with `gossamer train hybrid`"  # for the missing-file error


class PackedHybrid(NamedTuple):
    """The NumPy counterpart of `decoding.hybrid.Hybrid`."""

    config: AcousticModelConfig
    data: DataConfig
    tying: Tying
    log_priors: np.ndarray  # [pdfs] float32
    layers: Layers

    def log_likelihoods(self, waveforms: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Log likelihoods of the tied states, ``[frames, pdfs]`` for each recording."""
        if self.config.encoder == "lstm":
            return [self._read(waveform) for waveform in waveforms]
        return [np.concatenate(list(self.read_parts([waveform]))) for waveform in waveforms]

    def read_parts(self, blocks: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
        """Log likelihoods of consecutive ``[samples]`` blocks, computed in overlapping chunks."""
        frame = round(FRAME_SECONDS * self.data.sample_rate)
        seconds = PART_SECONDS if self.config.encoder == "lstm" else ATTENTION_SECONDS
        length, context = (
            round(duration / FRAME_SECONDS) * frame for duration in (seconds, CONTEXT_SECONDS)
        )
        waveform, known = np.zeros(0, np.float32), 0  # leading samples that were already scored
        for block in blocks:
            waveform = np.concatenate([waveform, block])
            while len(waveform) > known + 2 * length:
                end = known + length
                scores = self._read(waveform[: end + context])
                yield scores[known // frame : end // frame]
                waveform, known = waveform[end - context :], context
        yield self._read(waveform)[known // frame :]

    def _read(self, waveform: np.ndarray) -> np.ndarray:
        """Log likelihoods of a recording, or of a chunk in isolation."""
        if self.config.encoder == "lstm":
            logits = self._run_lstm(waveform)
        else:
            logits = numpy_whisper.read(
                self.layers, self.config.encoder, waveform, self.data.sample_rate
            )
        return log_softmax(logits) - self.log_priors

    def _run_lstm(self, waveform: np.ndarray) -> np.ndarray:
        """Logits ``[frames, pdfs]`` of a recording under the LSTM acoustic model."""
        front_end = description.front_end(self.data)
        features = FeatureStream(front_end).feed(waveform, is_last=True)
        frames_per_step = self.config.frames_per_step
        # The LSTMs read several frames side by side in each step; zeros fill up the last step.
        hidden = np.pad(features, ((0, -len(features) % frames_per_step), (0, 0)))
        hidden = hidden.reshape(len(hidden) // frames_per_step, frames_per_step * hidden.shape[1])
        for layer in range(1, self.config.layers + 1):
            returns_codes = layer < self.config.layers
            hidden, _ = self.layers.lstm(f"encoder_{layer}", hidden, rounds=returns_codes)
        # The bottleneck has outputs for each frame of a step, which restores the frame rate.
        per_frame = self.layers.dense("bottleneck", hidden).reshape(-1, self.config.bottleneck)
        return self.layers.dense("states", per_frame[: len(features)])


def align(
    hybrid: PackedHybrid,
    blocks: Iterable[np.ndarray],
    words: Sequence[str],
    pronunciations: Pronunciations,
) -> tuple[list[Segment], list[Segment]] | None:
    """Force-aligns the phones and words of a known text in a recording of any length.

    Args:
        hybrid: the recognizer.
        blocks: its samples in order, ``[samples]`` each, in [-1, 1] at the hybrid's sample rate.
        words: the transcript.
        pronunciations: of the words.

    Returns:
        See `alignment.segments`; None if no path through the words was found.

    Raises:
        ValueError: if words have no pronunciation.
    """
    graph = state_graph.build(words, pronunciations, hybrid.tying)
    path = alignment.follow(hybrid.read_parts(blocks), graph)
    if path is None:
        return None
    return alignment.segments(path, graph, words, frame_seconds=FRAME_SECONDS)


def read(path: str | os.PathLike) -> PackedHybrid:
    """Loads a packed hybrid; raises `ValueError` if the file is not one of this version."""
    header, tensors = packed_file.read_tensors(
        path, [FORMAT, WHISPER_FORMAT], "hybrid recognizer", REMEDY
    )
    with packed_file.refuse_damage(path, "hybrid recognizer"):
        fields = read_header(header)
        fields["data"] = private_paths.restore_data(fields["data"], path)
        numbers = packed_file.decode(tensors, json.loads(header.get("codes", "{}")))
        check_variables(numbers, fields)
    layers = read_layers(path, "hybrid recognizer", header, fields.pop("quantize"), numbers)
    return PackedHybrid(layers=layers, **fields)


def read_header(header: Mapping[str, str]) -> dict[str, Any]:
    """The fields of `hybrid.Hybrid` except its parameters."""
    stored = upgrade_config({"data": json.loads(header["data"])})
    return {
        "config": cattrs.structure(json.loads(header["config"]), AcousticModelConfig),
        "data": cattrs.structure(stored["data"], DataConfig),
        "tying": Tying.from_json(json.loads(header["tying"])),
        "log_priors": np.array(json.loads(header["log_priors"]), np.float32),
        "quantize": json.loads(header["quantize"]),
    }


def check_variables(variables: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
    """Refuses variables that do not match the fields from `read_header`."""
    num_pdfs = fields["tying"].num_pdfs
    if fields["log_priors"].shape != (num_pdfs,):
        raise ValueError(f"it has {num_pdfs} states, and {fields['log_priors'].size} priors")
    num_features = read_features(fields["data"]).size
    expected = shape_checks.of_acoustic_model(fields["config"], num_pdfs, num_features)
    shape_checks.check(variables, expected)
