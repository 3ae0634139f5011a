"""A transducer that searches on the host, for whole recordings or streams.

The *manifest* is the dictionary of a model's settings, and the *front end* its feature extractor.
The score of the *external* language model is added, and that of the *source* model, trained on the
recognizer's transcripts, is subtracted (density ratio). `E` is the size of an encoder vector.
"""

import itertools
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import numpy as np

from ....core.kernels import blas
from ...audio import pauses
from ...text import Vocabulary
from ...transcript import Transcript, Word, join_pieces, join_words
from . import folder, forced
from .networks import BatchEncoder, Network, Runnable, StepNetwork
from .numpy_beam import BeamSearch
from .numpy_front_end import Extractor, FeatureStream, FrontEnd
from .numpy_greedy import GreedySearch, Hypothesis
from .scorers import Fused, TextBias

MODELS = ("external", "source")
_MAX_CHARACTERS_PER_SECOND = 40  # a denser text cannot have been spoken


@dataclass(frozen=True)
class Search:
    """Decoding options."""

    beam: int = 1
    """Beam width; 1 is greedy search."""
    nbest: int = 1
    """Transcripts of each recording."""
    external_weight: float | None = None
    """Weight of the external language model; None uses the exported weight."""
    source_weight: float | None = None
    """Weight of the source language model, whose score is subtracted."""
    length_reward: float | None = None
    """Added for each label."""
    prune: float = 6.0
    """How far below the best hypothesis others are dropped, in nats; infinity drops none."""

    def __post_init__(self):
        """Raises `ValueError` for decoding options that are out of range."""
        if self.beam < 1:
            raise ValueError(f"`beam` must be positive, got {self.beam}; 1 is greedy search.")
        if not 1 <= self.nbest <= self.beam:
            raise ValueError(
                f"`nbest` must be between 1 and `beam`, got {self.nbest} with a beam of "
                f"{self.beam}; widen the beam."
            )
        # The negated comparisons also reject NaN.
        if not self.prune > 0:
            raise ValueError(f"`prune` must be positive, got {self.prune}.")
        for name in ("external_weight", "source_weight"):
            weight = getattr(self, name)
            if weight is not None and not weight >= 0:
                raise ValueError(f"`{name}` must be at least 0, got {weight}.")


class Transcriber:
    """A transducer whose networks run in ONNX Runtime or, if built by `of`, in NumPy.

    Args:
        path: a folder written by `gossamer export`.
        threads: processor cores that it may use.

    Raises:
        folder.ExportError: if the folder holds no intact recognizer.

    Example:
        >>> from gossamer.speech.audio import read
        >>> from gossamer.speech.runtime.transcriber.transcriber import Transcriber
        >>> transcriber = Transcriber("exported")
        >>> waveform = read("greeting.flac", 8000)  # at the recognizer's sample rate
        >>> print(transcriber.transcribe(waveform)[0].text)
    """

    def __init__(self, path: str | os.PathLike, *, threads: int = 1):
        """Loads an export: its manifest, its feature constants and an ONNX file per network."""
        path = Path(path)
        manifest = folder.read(path)
        # The manifest's "weights" has an entry for each language model of the export.
        networks = {
            name: Network(path / f"{name}.onnx", threads=threads)
            for name in ("encoder", "predictor", "joiner", *manifest["weights"])
        }
        self._set_parts(manifest, FrontEnd.load(path / "front_end.npz"), networks)

    @classmethod
    def of(
        cls, manifest: dict[str, Any], front_end: Extractor, networks: Mapping[str, Runnable]
    ) -> "Transcriber":
        """Builds a recognizer from its parts, without a folder.

        Args:
            manifest: as in an export.
            front_end: the feature extractor.
            networks: `encoder`, `predictor`, `joiner`, and language models with a weight.
        """
        transcriber = cls.__new__(cls)  # skips `__init__`, which reads a folder
        transcriber._set_parts(manifest, front_end, networks)
        return transcriber

    def _set_parts(
        self, manifest: dict[str, Any], front_end: Extractor, networks: Mapping[str, Runnable]
    ) -> None:
        """Stores the parts of a recognizer; shared by the constructor and by `of`.

        `networks` has "encoder", "predictor", "joiner" and perhaps language models. Those that read
        one label at a time are wrapped in the interface that the searches step.
        """
        self.manifest, self.front_end, self.networks = manifest, front_end, dict(networks)
        self.vocabulary = Vocabulary.from_json(manifest["vocabulary"])
        self._bias: TextBias | None = None
        self._encoder, self._joiner = networks["encoder"], networks["joiner"]
        self._predictor = StepNetwork(networks["predictor"])
        self._language_models = {
            name: StepNetwork(network) for name, network in networks.items() if name in MODELS
        }

    def replace(self, *, bias: TextBias | None = None, **networks: Runnable) -> "Transcriber":
        """A copy of the recognizer with other or further networks.

        Args:
            bias: hotwords for its beam searches.
            **networks: `encoder`, `predictor`, `joiner`, or the language models `external` and
                `source`. A further language model needs its weight in `Search`.
        """
        copy = self.of(self.manifest, self.front_end, self.networks | networks)
        copy._bias = bias or self._bias
        return copy

    @property
    def sample_rate(self) -> int:
        """Input sample rate in Hz."""
        return self.manifest["sample_rate"]

    @property
    def longest_seconds(self) -> float:
        """Longest audio decoded at once."""
        return self.manifest.get("longest_seconds", 12.0)

    @property
    def is_streaming(self) -> bool:
        """Whether it supports streaming."""
        return self.front_end.is_running and not self.manifest["bidirectional"]

    @property
    def normalizes_by_side(self) -> bool:
        """Whether it was trained on features normalized per conversation side (one channel)."""
        return self.manifest.get("normalization") == "side"

    @blas.single_threaded()
    def measure_side(self, waveforms: Iterable[np.ndarray]) -> np.ndarray | None:
        """The feature mean and variance over one channel's speech, for `encode`; None if unused."""
        if not self.normalizes_by_side:
            return None
        return cast(FrontEnd, self.front_end).measure(waveforms)

    def transcribe(
        self,
        waveform: np.ndarray,
        search: Search = Search(),
        *,
        max_seconds: float | None = None,
    ) -> list[Transcript]:
        """Transcribes a recording.

        Args:
            waveform: ``[samples]`` in [-1, 1].
            search: decoding options.
            max_seconds: longer recordings are cut at their pauses; `longest_seconds` by default.

        Returns:
            The transcripts, the best first.
        """
        max_seconds = self.longest_seconds if max_seconds is None else max_seconds
        boundaries = pauses.cut(waveform, self.sample_rate, max_seconds=max_seconds)
        # The feature mean and variance of the whole recording, if the model normalizes by them.
        moments = self.measure_side(
            waveform[start:end] for start, end in itertools.pairwise(boundaries)
        )
        nbest_lists = []
        for start, end in itertools.pairwise(boundaries):
            encoded = self.encode(waveform[start:end], moments)
            hypotheses = self.search(encoded, search)
            offset = start / self.sample_rate
            nbest_lists.append([self.transcript(hypothesis, offset) for hypothesis in hypotheses])
        return join_pieces(nbest_lists, search.nbest)

    def encode(self, waveform: np.ndarray, moments: np.ndarray | None = None) -> np.ndarray:
        """Encoder vectors ``[frames, E]`` of a whole utterance; `moments` are of `measure_side`."""
        return self.encode_all([waveform], [moments])[0]

    @blas.single_threaded()
    def encode_all(
        self, waveforms: Sequence[np.ndarray], moments: Sequence[np.ndarray | None]
    ) -> list[np.ndarray]:
        """Returns what `encode` does for each of several utterances, with the `moments` of each."""
        features = list(map(self._extract, waveforms, moments))
        # Audio shorter than one window has no frames, and skips the encoder.
        nonempty = [frames for frames in features if len(frames)]
        if isinstance(self._encoder, BatchEncoder):
            encoded = iter(self._encoder.run_all(nonempty))
        else:
            encoded = (
                EncoderState(self._encoder, self.manifest).run(frames, is_last=True)
                for frames in nonempty
            )
        no_frames = np.zeros((0, self.manifest["joiner_size"]), np.float32)
        return [next(encoded) if len(frames) else no_frames for frames in features]

    def _extract(self, waveform: np.ndarray, moments: np.ndarray | None) -> np.ndarray:
        """Returns the features of a whole utterance, normalized by `moments` if they are given."""
        extractor = self.front_end.stream()
        if moments is not None:
            extractor = FeatureStream(cast(FrontEnd, self.front_end), moments)
        return extractor.feed(waveform, is_last=True)

    @blas.single_threaded()
    def search(self, encoded: np.ndarray, search: Search) -> list[Hypothesis]:
        """The best label sequences of encoder vectors."""
        decoder = self.start(search)
        decoder.feed(encoded, is_last=True)
        return decoder.best(search.nbest)

    def start(self, search: Search, batch: int = 1) -> GreedySearch | BeamSearch:
        """A new search, to be fed the encoder vectors of `batch` recordings."""
        if search.beam == 1:
            return GreedySearch(self._predictor, self._joiner, batch=batch)
        return BeamSearch(
            self._predictor,
            self._joiner,
            beam=search.beam,
            nbest=search.nbest,
            models=self._weighted_language_models(search),
            length_reward=_or_default(search.length_reward, self.manifest["length_reward"]),
            prune=search.prune,
            bias=self._bias,
            limit_untrained=True,  # an untrained model would emit labels without end
            batch=batch,
        )

    def stream(self, search: Search = Search(), *, part_seconds: float = 0.32) -> "Stream":
        """Starts streaming recognition of one recording.

        Args:
            search: decoding options; the text of a beam search may change until the end.
            part_seconds: audio per step; shorter steps lower latency and cost more compute.

        Raises:
            ValueError: if this recognizer needs whole recordings.
        """
        if not self.is_streaming:
            raise ValueError(
                "this recognizer needs whole recordings; take one that was trained by "
                "`gossamer train transducer streaming`."
            )
        return Stream(self, search, part_seconds)

    @blas.single_threaded()
    def align(self, blocks: Iterable[np.ndarray], text: str) -> list[Word] | None:
        """Returns the words of a known text with their times and confidences (forced alignment).

        Args:
            blocks: the samples of a recording in order, ``[samples]`` each.
            text: normalized, of the recognizer's characters.

        Returns:
            None if the text does not fit the recording.
        """
        labels = self.vocabulary.encode(text).tolist()
        frame_seconds = self.manifest["frame_seconds"]
        encoded, frame_times = self._encode_in_chunks(blocks)
        predicted = forced.predict(self._predictor, labels)  # before each label, and after the last
        if len(text) > _MAX_CHARACTERS_PER_SECOND * frame_seconds * len(encoded):
            return None
        # The frame at which the likeliest alignment emits each label.
        frames = forced.align(self._joiner, encoded, predicted, labels)
        if frames is None:
            return None
        log_probs = self._score_labels(encoded[frames], predicted[:-1], labels)
        label_times = np.take(frame_times, frames).tolist()
        _, timed_characters = self.vocabulary.spell(labels, label_times)
        shares = self.vocabulary.spread(labels, log_probs)
        return join_words(timed_characters, frame_seconds, shares)

    def _encode_in_chunks(self, blocks: Iterable[np.ndarray]) -> tuple[np.ndarray, list[float]]:
        """Encodes a recording of any length, given as blocks of samples, cut at its pauses.

        Returns the encoder vectors ``[frames, E]``, and the time of each frame in seconds.
        """
        frame_seconds = self.manifest["frame_seconds"]
        chunks = pauses.split(blocks, self.sample_rate, max_seconds=self.longest_seconds)
        moments = None
        if self.normalizes_by_side:  # the moments take a pass of their own over all chunks
            chunks, first_pass = itertools.tee(chunks)
            moments = self.measure_side(chunk for _, chunk in first_pass)
        encoded_chunks, frame_times = [], []
        for first_sample, chunk in chunks:
            encoded = self.encode(chunk, moments)
            encoded_chunks.append(encoded)
            start_seconds = first_sample / self.sample_rate
            frame_times += [start_seconds + frame_seconds * frame for frame in range(len(encoded))]
        return np.concatenate(encoded_chunks), frame_times

    def _score_labels(
        self, encoded: np.ndarray, predicted: np.ndarray, labels: list[int]
    ) -> list[float]:
        """The log probability of each label, given the two vectors from which it is emitted."""
        if not labels:
            return []
        (log_probs,) = self._joiner(encoded=encoded, predicted=predicted)
        return log_probs[np.arange(len(labels)), labels].tolist()

    def _weighted_language_models(self, search: Search) -> tuple[Fused, ...]:
        """The language models of a beam search, with their signed weights."""
        weights = self.manifest["weights"]
        signed_weights = {
            "external": _or_default(search.external_weight, weights.get("external", 0.0)),
            # A density ratio subtracts the score of the source language model.
            "source": -_or_default(search.source_weight, weights.get("source", 0.0)),
        }
        fused = [
            Fused(network, signed_weights[name]) for name, network in self._language_models.items()
        ]
        return tuple(model for model in fused if model.weight)

    def transcript(self, hypothesis: Hypothesis, offset: float = 0.0) -> Transcript:
        """The text of a label sequence, `offset` seconds after the beginning."""
        seconds = self.manifest["frame_seconds"]
        times = [offset + seconds * frame for frame in hypothesis.frames]
        return Transcript(*self.vocabulary.spell(hypothesis.labels, times), hypothesis.score)


class EncoderState:
    """Runs an encoder chunk by chunk, carrying its state."""

    def __init__(self, encoder: Runnable, manifest: dict[str, Any]):
        """Prepares the state before the first frame, from the inputs that the encoder declares.

        Each LSTM state is zeros ``[1, size]``. Each look-ahead buffer, named `waiting_k`, starts
        empty, ``[0, size]``. A bidirectional encoder declares neither.
        """
        self._encoder = encoder
        self._lookahead = manifest["lookahead"]
        names = [name for name in encoder.inputs if name not in ("frames", "padding")]
        self._states = {}
        for name in names:
            num_rows = 0 if name.startswith("waiting") else 1
            self._states[name] = np.zeros((num_rows, encoder.inputs[name][1]), np.float32)

    def run(self, frames: np.ndarray, *, is_last: bool) -> np.ndarray:
        """Encodes the next frames."""
        inputs = {"frames": frames, **self._states}
        if self._lookahead:
            # The number of zero frames that flush the look-ahead buffers at the end.
            inputs["padding"] = np.array([self._lookahead if is_last else 0])
        results = dict(zip(self._encoder.outputs, self._encoder(**inputs), strict=True))
        self._states = {name: results[f"next_{name}"] for name in self._states}
        return results["encoded"]


class Stream:
    """Streaming recognition of one recording; see `Transcriber.stream`."""

    def __init__(self, transcriber: Transcriber, search: Search, part_seconds: float):
        """Starts the features, encoder and search, which advance `part_seconds` at a time."""
        manifest = transcriber.manifest
        frames_per_part = round(part_seconds / manifest["frame_seconds"])
        if frames_per_part < 1:
            raise ValueError(
                f"`part_seconds` must be at least {manifest['frame_seconds']:g}, got "
                f"{part_seconds}."
            )
        self._transcriber = transcriber
        self._group = manifest["reduction"]  # feature frames per encoder frame
        self._part = frames_per_part * self._group  # feature frames per step
        self._features = transcriber.front_end.stream()
        self._encoder = EncoderState(transcriber._encoder, manifest)
        self._search = transcriber.start(search)
        # The first step reads this many more feature frames, to fill each layer's look-ahead.
        self._waiting = self._group * manifest["encoder_layers"] * manifest["lookahead"]
        # The features that are not encoded yet. Feeding no samples gives an empty [0, size].
        self._frames = self._features.feed(np.zeros(0, np.float32))

    @blas.single_threaded()
    def feed(self, samples: np.ndarray) -> Transcript:
        """Consumes ``[samples]`` in [-1, 1] at the model's rate; returns the transcript so far."""
        self._frames = np.concatenate([self._frames, self._features.feed(samples)])
        # A step reads `_part` feature frames; the first reads `_waiting` more, for the look-ahead.
        # Hold back one encoder frame's worth (`_group`), which `finish` can flag as the last.
        while len(self._frames) >= (needed := self._part + self._waiting) + self._group:
            part, self._frames = np.split(self._frames, [needed])
            self._waiting = 0  # the look-ahead buffers are full from here on
            self._read(part, is_last=False)
        return self.transcript()

    @blas.single_threaded()
    def finish(self) -> Transcript:
        """Flushes and ends the stream; returns the final transcript."""
        last = self._features.feed(np.zeros(0, np.float32), is_last=True)
        self._frames = np.concatenate([self._frames, last])
        if len(self._frames):
            self._read(self._frames, is_last=True)
        return self.transcript()

    def transcript(self) -> Transcript:
        """The transcript so far."""
        return self._transcriber.transcript(self._search.best()[0])

    def _read(self, frames: np.ndarray, *, is_last: bool) -> None:
        """Encodes the next feature frames and advances the search over the result."""
        encoded = self._encoder.run(frames, is_last=is_last)
        self._search.feed(encoded, is_last=is_last)


def _or_default(value: float | None, otherwise: float) -> float:
    return otherwise if value is None else value
