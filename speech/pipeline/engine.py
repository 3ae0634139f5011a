"""The interface between the pipeline and a recognizer: pieces of speech in, results out.

A family of recognizers supplies an `Engine`, of which three fields are required. Reading, voice
activity detection, cutting, batching, streaming by utterance and all output formats come from the
pipeline. `speech.recognizers.families` registers the families.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from ..transcript import Transcript, Word, join_pieces
from .terminal import Follower

# Published error rates are of whole utterances. This holds those of the usual corpora, such as the
# 35 s of LibriSpeech, and keeps the attention of an encoder within a device's memory.
MAX_ROW_SECONDS = 120.0

Aligned = tuple[list[Word], list[Word]] | None
"""The words and the phones of a known text, with their times; None if the text does not fit."""


@dataclasses.dataclass
class Context:
    """What the pieces of one channel share. An engine may update it from piece to piece."""

    language: str | None = None  # the code that the caller asked for
    detected_language: str | None = None  # the code that the engine chose for the last piece
    prompt: str | None = None  # a text whose names and style the transcript is to follow
    translate: bool = False  # whether the caller asked for English, whatever is spoken
    languages: tuple[str, ...] = ()  # the codes to which detection is limited; none for all
    bias: Any = None  # a `decoding.biasing.Bias`: hotwords besides those that the engine has


@dataclasses.dataclass(frozen=True, eq=False)
class Piece:
    """Speech that is short enough for one pass of a recognizer."""

    waveform: np.ndarray  # [samples] float32 in [-1, 1], at the engine's sample rate
    context: Context = dataclasses.field(default_factory=Context)
    has_speech: bool = True  # False if it is merely loud, by the voice activity detector
    pauses: Sequence[float] = ()  # s, the middle of each short pause between its speech
    moments: np.ndarray | None = None  # what `Engine.measure_side` gave for its channel
    is_whole_row: bool = False  # of a test set; it is not cut, even to mend a bad result


@dataclasses.dataclass(frozen=True)
class Result:
    """What was said in one piece.

    An engine counts times from the start of the piece, and leaves `channel`, `start` and `skipped`
    alone. The pipeline sets them, and shifts all times to those of the recording.
    """

    transcripts: list[Transcript]  # the n-best list, best first; never empty
    words: list[Word]  # the words of the best transcript
    language: str | None = None  # its code, if the engine detects languages
    channel: int = 1  # counted from 1
    start: float = 0.0  # s, where the piece begins
    skipped: Sequence[tuple[float, float]] = ()  # start and end of loud audio that gave no words
    is_provisional: bool = False  # of a live channel; the next result replaces this one

    def after(self, seconds: float) -> "Result":
        """Returns the result with all its times shifted by `seconds`."""
        return dataclasses.replace(
            self,
            transcripts=[transcript.after(seconds) for transcript in self.transcripts],
            words=[
                word._replace(start=seconds + word.start, end=seconds + word.end)
                for word in self.words
            ],
            start=seconds + self.start,
            skipped=[(seconds + start, seconds + end) for start, end in self.skipped],
        )


def join_results(results: Sequence[Result], nbest: int) -> Result:
    """Concatenates the results of consecutive pieces; the language is that of the last one."""
    transcripts = join_pieces([result.transcripts for result in results], nbest)
    words = [word for result in results for word in result.words]
    skipped = [span for result in results for span in result.skipped]
    return Result(transcripts, words, results[-1].language, skipped=skipped)


@dataclasses.dataclass(frozen=True)
class Engine:
    """A loaded recognizer with its search.

    Attributes:
        sample_rate: of the audio that it takes, in Hz.
        max_seconds: length of the longest piece into which a recording is cut.
        transcribe: given up to `batch_size` pieces and the length of n-best lists, returns a result
            for each piece.
        batch_size: number of pieces that it decodes together.
        turn_size: most pieces that one request to a server has in a batch; None for `batch_size`.
        max_nbest: length of the longest n-best list, usually the beam width.
        prepare: loads what only transcription needs; it is called before each run of a pipeline.
        find_language: returns the code of a language as a user writes it, or raises `ValueError`.
            None if the recognizer cannot be told its language.
        start_stream: starts incremental decoding of an utterance, in steps of the given seconds.
            None if the recognizer needs whole utterances.
        frame_seconds: duration of an encoder frame, by which a streamed word outlasts its last
            label.
        align: given the blocks of a channel, a text and optionally a lexicon, finds the times of
            the text. If None, the text is matched with a transcript.
        takes_prompt: whether it obeys `Context.prompt`.
        translates: whether it obeys `Context.translate`.
        compile_all: compiles its functions for pieces of all lengths, which otherwise happens when
            each first comes up.
        takes_words: whether it obeys `Context.bias`.
        overlap_seconds: how far a piece of a long utterance reaches into the next one, so that the
            cut between them leaves no trace in the text. It needs words with times.
        sure_confidence: a piece whose words have a lower mean confidence is decoded again, in
            halves or in another window. With 0 none is.
        review: is given the final words of each piece of speech, and may warn of them.
        measure_side: given all speech of a channel, returns the moments by which the features of
            its pieces are normalized. None if each piece is normalized alone.
        max_row_seconds: a row of a test set that is no longer is decoded as one piece, without
            voice activity detection. With 0, rows are cut like any other recording.
        open_batched: returns an engine with the same transcripts that is faster on many
            recordings, though it compiles first; or None if this one is as good.
    """

    sample_rate: int
    max_seconds: float
    transcribe: Callable[[Sequence[Piece], int], list[Result]]
    batch_size: int = 1
    turn_size: int | None = None
    max_nbest: float = math.inf
    prepare: Callable[[], object] = lambda: None
    find_language: Callable[[str], str] | None = None
    start_stream: Callable[[float], Follower] | None = None
    frame_seconds: float = 0.0
    align: Callable[[Iterable[np.ndarray], str, str | None], Aligned] | None = None
    takes_prompt: bool = False
    translates: bool = False
    compile_all: Callable[[], object] = lambda: None
    takes_words: bool = False
    overlap_seconds: float = 0.0
    sure_confidence: float = 0.0
    review: Callable[[Sequence[Word]], object] = lambda words: None
    measure_side: Callable[[Iterable[np.ndarray]], np.ndarray | None] | None = None
    max_row_seconds: float = 0.0
    open_batched: Callable[[], "Engine | None"] = lambda: None

    def for_many_recordings(self) -> "Engine":
        """Returns the engine that is to decode a test set, perhaps on an accelerator."""
        return self.open_batched() or self
