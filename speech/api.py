"""One interface to every recognizer: `load`, then `transcribe`, `align` or `stream`."""

import dataclasses
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import numpy as np

from . import _families
from .audio import pauses, reading
from .text import normalize
from .transcriber import batch, formats, terminal
from .transcriber.formats import Segment
from .transcript import Word

Audio = str | os.PathLike[str] | np.ndarray
"""A file, or ``[samples]`` or ``[samples, channels]``: floats in [-1, 1], int16 or int32."""


@dataclasses.dataclass(frozen=True)
class Transcription:
    """The transcript of a recording."""

    segments: list[Segment]  # of all channels, by time

    @property
    def text(self) -> str:
        """The full text."""
        return " ".join(segment.text for segment in self.segments)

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

    def __init__(self, family: _families.Family):
        self._family = family

    def transcribe(
        self, audio: Audio, sample_rate: int | None = None, *, channel: int | None = None
    ) -> Transcription:
        """Transcribes a recording of any length.

        Args:
            audio: a file, or samples.
            sample_rate: of an array, in Hz; it is resampled as needed.
            channel: 1-based; by default each channel is transcribed separately.

        Raises:
            ValueError: if the audio cannot be read.
        """
        reader, (name, blocks) = self._family.reader(1, None), self._open(audio, sample_rate)
        channels = batch._split_channels(blocks, name, channel, is_one=False)
        parts = [batch.read_parts(each, reader, number) for number, each in channels.items()]
        return Transcription([*formats.segments(formats.Recording(Path(name), name, parts))])

    def align(
        self,
        audio: Audio,
        text: str,
        sample_rate: int | None = None,
        *,
        channel: int | None = None,
        lexicon: str | None = None,
    ) -> Alignment:
        """Force-aligns a known text; transducers report the times at which they emit words.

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
        reader = self._family.reader(1, None)
        rate, longest = reader.sample_rate, reader.max_seconds
        converted = reading._convert_samples(blocks, sample_rate, rate)
        (mono,) = batch._split_channels(converted, "samples", None, is_one=True).values()
        pieces = (piece for block in mono for piece in terminal.pieces(block))
        for first, part in pauses.split_stream(pieces, rate, min_seconds=1, max_seconds=longest):
            found = batch._place(1, first / rate, *reader.read(np.concatenate([*part])))
            yield from formats.segments(formats.Recording(Path(), "", [iter([found])]))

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
        if not (said := normalize(text, language=self._family.language)):
            raise ValueError("`text` must hold at least one word.")
        (mono,), sizes = batch._split_channels(blocks, name, channel, is_one=True).values(), []
        found = self._family.align((sizes.append(len(x)) or x for x in mono), said, lexicon)
        seconds = sum(sizes) / self._family.sample_rate
        if found is None:
            raise ValueError(
                f"{name}: its {seconds:.2f} s do not fit the {len(said.split())} words; is it the "
                "right text?"
            )
        return Alignment(*found, seconds)


def load(
    model: str | os.PathLike[str] = "english",
    *,
    runtime: Literal["auto", "jax", "onnx"] = "auto",
    **options: Any,
) -> SpeechRecognizer:
    """Loads a speech recognizer.

    Args:
        model: a bundled one (`english`, `english-transducer`), a run folder, a packed transducer,
            or an export.
        runtime: `auto` uses NumPy and native kernels, or ONNX Runtime for ONNX exports.
        **options: of the search: for a hybrid the fields of `decoding.options.GraphOptions`, for a
            transducer those of `decoding.options.SearchOptions`.

    Raises:
        ValueError: if there is no such model, or it has no such option.

    Example:
        >>> recognizer = load()
        >>> print(recognizer.transcribe("greeting.flac").text)
    """
    name = model if isinstance(model, str) else Path(model)
    return SpeechRecognizer(_families.open_model(name, runtime, options))
