"""One interface to every recognizer: `load`, then `transcribe`, `align` or `stream`."""

import dataclasses
import os
import statistics
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import numpy as np

from . import _families
from .audio import reading
from .transcriber import batch, formats
from .transcriber._pipeline import Pipeline
from .transcriber.formats import Segment
from .transcript import Word, join_texts

_FITTING = 0.15  # mean confidence of aligned words below which a text is another one

Audio = str | os.PathLike[str] | np.ndarray
"""A file, or ``[samples]`` or ``[samples, channels]``: floats in [-1, 1], int16 or int32."""


@dataclasses.dataclass(frozen=True)
class Transcription:
    """The transcript of a recording."""

    segments: list[Segment]  # of all channels, by time
    language: str | None = None  # code of that of most words, if the model detects it

    @property
    def text(self) -> str:
        """The full text."""
        return join_texts(segment.text for segment in self.segments)

    @property
    def words(self) -> list[Word]:
        """All words with their start, end and confidence."""
        return [word for segment in self.segments for word in segment.words]


@dataclasses.dataclass(frozen=True)
class Alignment:
    """Word and phone times of a known text."""

    words: list[Word]
    phones: list[Word]  # only hybrids have them
    seconds: float  # of the recording


class SpeechRecognizer:
    """A recognizer with its decoding options; see `load`."""

    def __init__(self, family: _families.Family, *, vad: bool = True):
        self._family, self._vad = family, vad

    def transcribe(
        self, audio: Audio, sample_rate: int | None = None, *, channel: int | None = None
    ) -> Transcription:
        """Transcribes a recording of any length.

        Args:
            audio: a file, or samples.
            sample_rate: of an array, in Hz; it is resampled as needed.
            channel: 1-based; by default each channel that is no copy of another, separately.

        Raises:
            ValueError: if the audio cannot be read.
        """
        name, blocks = self._open(audio, sample_rate)
        channels = batch._read_channels(blocks, name, self._pipeline(), channel)
        return Transcription(*formats._collect(formats.Recording(Path(name), name, channels)))

    def align(
        self,
        audio: Audio,
        text: str,
        sample_rate: int | None = None,
        *,
        channel: int | None = None,
        lexicon: str | None = None,
    ) -> Alignment:
        """Force-aligns a text as it is written, and warns if it does not fit.

        Args:
            audio: a file, or samples.
            text: the transcript.
            sample_rate: of an array, in Hz.
            channel: 1-based; required for multichannel audio.
            lexicon: of a hybrid: `cmu`, `graphemic` or a file; by default its own.

        Raises:
            ValueError: if the audio cannot be read, or the text does not fit it.
        """
        return self._align(*self._open(audio, sample_rate), text, channel, lexicon)

    def stream(self, blocks: Iterable[np.ndarray], sample_rate: int) -> Iterator[Segment]:
        """Transcribes live audio, and yields the final segments of an utterance at each pause.

        Args:
            blocks: samples of one channel as they arrive, in blocks of any size.
            sample_rate: of the samples, in Hz.
        """
        converted = reading._convert_samples(blocks, sample_rate, self._family.sample_rate)
        (mono,) = batch._split_channels(converted, "samples", None, is_one=True).values()
        yield from formats.segments(formats.Recording(Path(), "", [self._pipeline().follow(mono)]))

    def _pipeline(self) -> Pipeline:
        return Pipeline(self._family.engine(1, None), vad=self._vad)

    def _open(self, audio: Audio, sample_rate: int | None) -> tuple[str, Iterator[np.ndarray]]:
        if isinstance(audio, str | os.PathLike):
            return os.fspath(audio), reading.stream(audio, self._family.sample_rate)
        return "samples", reading._convert_samples([audio], sample_rate, self._family.sample_rate)

    def _align(
        self,
        name: str,
        blocks: Iterator[np.ndarray],
        text: str,
        channel: int | None,
        lexicon: str | None,
    ) -> Alignment:
        (mono,), sizes = batch._split_channels(blocks, name, channel, is_one=True).values(), []
        found = self._family.align((sizes.append(len(x)) or x for x in mono), text, lexicon)
        seconds = sum(sizes) / self._family.sample_rate
        if found is None:
            raise ValueError(
                f"{name}: its {seconds:.2f} s do not fit the {len(text.split())} words; is it the "
                "right text?"
            )
        confidence = statistics.fmean(word.confidence or 0.0 for word in found[0])
        if confidence < _FITTING:
            warnings.warn(
                f"{name}: the text does not fit the audio (mean confidence {confidence:.2f}); "
                "is it the right text?",
                stacklevel=3,
            )
        return Alignment(*found, seconds)


def load(
    model: str | os.PathLike[str] = "english",
    *,
    runtime: Literal["auto", "jax", "onnx"] = "auto",
    vad: bool = True,
    **options: Any,
) -> SpeechRecognizer:
    """Loads a speech recognizer.

    Args:
        model: a bundled one (`english`, `english-transducer`), Whisper by its name on the Hugging
            Face hub (`openai/whisper-base`) or its folder, a run folder, a packed transducer, or an
            export.
        runtime: `auto` uses NumPy and native kernels, ONNX Runtime for exports, JAX for Whisper.
        vad: whether only what a voice activity detector takes for speech is transcribed.
        **options: the fields of `decoding.options.BiasOptions`, where `words` may be a list; and
            for Whisper `beam` and those of `decoding.options.WhisperOptions`, for a hybrid of
            `decoding.options.GraphOptions`, for a transducer of `decoding.options.SearchOptions`.

    Raises:
        ValueError: if there is no such model, or it has no such option.

    Example:
        >>> recognizer = load()
        >>> print(recognizer.transcribe("greeting.flac").text)
    """
    name = model if isinstance(model, str) else Path(model)
    return SpeechRecognizer(_families.open_model(name, runtime, options), vad=vad)
