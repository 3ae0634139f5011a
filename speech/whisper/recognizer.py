"""From pieces of speech to words: Whisper's windows, its language, and guards against loops.

The encoder sees a piece and some seconds of silence, not the 30 s that it was trained on.  A result
that looks wrong is made again with the full window, and one that loops or passes over speech
even then in two halves.
"""

import dataclasses
import functools
import math
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path

import jax
import numpy as np

from ...core.kernels import calls
from ..audio import pauses
from ..decoding import biasing
from ..decoding.options import WhisperOptions
from ..features.whisper_mel import RATE, window
from ..hub.whisper_files import open_checkpoint
from ..transcriber._pipeline import Engine, Heard, Piece, Pipeline, ahead
from ..transcript import Transcript, Word, join_pieces, join_texts
from . import _search, _timing, quantized_weights
from .programs import LENGTH, LONGEST, Programs
from .tokens import Tokens

MAX_SECONDS = 28.0  # of a piece
_FRAME = 0.02  # s
_WINDOWS = (300, 400, 500, 640, 800, 1000, 1250, LONGEST)  # frames; each is compiled once
_SILENCE = 2.0  # s, at least, after a piece in a window that is not full
_DOUBTFUL = -1.0  # mean log probability of tokens
_SWITCH = 0.9  # probability of another language, from which a recording changes to it
_SKIPPED = 3.0  # s of sound for one token, from which speech was passed over
_HASTY = 0.1  # s for each word, below which a copy of a passage was not spoken


@dataclasses.dataclass(frozen=True)
class _Attempt:
    heard: Heard
    is_broken: bool  # it loops, or passes over speech
    is_doubtful: bool


class Whisper:
    """A checkpoint with its search."""

    def __init__(
        self, name: str | Path, options: WhisperOptions, beam: int, bias: biasing.Bias | None
    ):
        if options.bits not in (4, 8, 32):
            raise ValueError(f"`bits` must be 4, 8 or 32, got {options.bits}.")
        checkpoint = open_checkpoint(name)
        self._options, self._tokens = options, Tokens(checkpoint)
        if options.translate and not self._tokens.languages:
            raise ValueError(
                f"{name} knows English only; to translate, take a model without `.en`."
            )
        self._translates = options.translate or self._tokens.translates
        named = options.language
        self._language = self._tokens.find_language(named) if named else self._tokens.language
        self.beam, self._bias = beam, bias
        bits, is_cpu = options.bits, jax.default_backend() == "cpu"
        if bits < 32 and is_cpu and not calls.register():  # XLA would unpack them for each token
            warnings.warn(
                f"without native kernels {name} runs in 32 bits; install gossamer with a C++ "
                "compiler.",
                stacklevel=2,
            )
            bits = 32
        params = quantized_weights.load(checkpoint, self._tokens, bits)
        self._programs = Programs(params, bits, quantized_weights.cache_folder() / "programs")
        rows = 4 if is_cpu else 16
        self.batch = rows if self.beam == 1 else rows // 4

    def engine(self, nbest: int = 1) -> Engine:
        """What a pipeline needs of it."""
        transcribe = functools.partial(self.transcribe, nbest=nbest)
        return Engine(RATE, MAX_SECONDS, transcribe, self.batch)

    def transcribe_all(self, waveforms: Iterable[np.ndarray], nbest: int = 1) -> list[Heard]:
        """What `gossamer transcribe` makes of each of some recordings, which share batches."""
        pipeline = Pipeline(self.engine(nbest))
        return [
            Heard(
                join_pieces([part.transcripts for part in parts], nbest),
                [word for part in parts for word in part.words],
                getattr(parts[-1], "language", None),
            )
            for parts in map(list, ahead((pipeline.read([x]) for x in waveforms), self.batch))
        ]

    def transcribe(self, pieces: Sequence[Piece], nbest: int = 1) -> list[Heard]:
        """What is said in up to `batch` pieces of at most `MAX_SECONDS`."""
        frames = [self._choose_window(piece) for piece in pieces]
        found = []
        for piece, size, one in zip(pieces, frames, self._attempt(pieces, frames), strict=True):
            seconds = len(piece.waveform) / RATE
            if one.is_doubtful and size < LONGEST and not (one.is_broken and seconds > 12):
                (one,) = self._attempt([piece], [LONGEST])
            heard = self._in_halves(piece, nbest) if one.is_broken and seconds > 4 else one.heard
            found.append(dataclasses.replace(heard, transcripts=heard.transcripts[:nbest]))
        return found

    def _choose_window(self, piece: Piece) -> int:
        seconds = math.inf if self._options.full_windows else len(piece.waveform) / RATE + _SILENCE
        return next((x for x in _WINDOWS if x * _FRAME >= seconds), LONGEST)

    def _in_halves(self, piece: Piece, nbest: int) -> Heard:
        cut = pauses.cut(piece.waveform, RATE, max_seconds=0.7 * len(piece.waveform) / RATE)[1]
        halves = (Piece(x, piece.context) for x in np.split(piece.waveform, [cut]))
        first, second = (self.transcribe([half], nbest)[0] for half in halves)
        second = second.after(cut / RATE)
        transcripts = join_pieces([first.transcripts, second.transcripts], nbest)
        return Heard(transcripts, first.words + second.words, first.language)

    def _attempt(self, pieces: Sequence[Piece], frames: Sequence[int]) -> list[_Attempt]:
        programs, tokens = self._programs, self._tokens
        features = [
            window(x.waveform, 2 * n, programs.filters) for x, n in zip(pieces, frames, strict=True)
        ]
        memories = [programs.encode(each) for each in features]
        filling = self.batch - len(pieces) if len(pieces) > 1 else 0
        decoder = _search.Decoder(
            programs, memories + memories[:1] * filling, [*frames] + [0] * filling, self.beam
        )
        first = decoder.step(
            [[(tokens.start, ())]] * len(pieces), np.zeros(tokens.size, np.float32)
        )
        languages = [
            self._choose_language(piece, row[0]) for piece, row in zip(pieces, first, strict=False)
        ]
        prefixes = [tokens.prefix(x, translate=self._translates) for x in languages]
        limits = [min(LENGTH - 8, 24 + 24 * len(piece.waveform) // RATE) for piece in pieces]
        attempts = []
        for row, found in enumerate(_search.search(decoder, tokens, prefixes, limits, self._bias)):
            best, spoken = found[0], max(1, math.ceil(len(pieces[row].waveform) / RATE / _FRAME))
            queries = decoder.queries(row, best.slots[len(prefixes[0]) - 1 :])
            starts = _timing.find_starts(queries, memories[row], tokens.alignment_heads, spoken)
            is_sound, is_loud = _timing.find_sound(features[row][: 2 * spoken])
            words = self._place_words(best, starts, is_loud)
            longest = max(part.sum() for part in np.split(is_sound, starts[1:])) * _FRAME
            is_broken = best.is_cut or bool(words and longest > _SKIPPED)
            kept, repeats = drop_repeats(words, best.is_cut)
            is_unlikely = bool(np.mean(best.log_probs) < _DOUBTFUL)
            if is_unlikely and first[row, 0, tokens.no_speech] > math.log(0.6):
                kept = []
            kept = self._bias.respell(kept) if self._bias else kept
            others = [Transcript(tokens.decode(x.tokens).strip(), [], x.score) for x in found[1:]]
            heard = Heard([_as_transcript(kept, best.score), *others], kept, languages[row])
            attempts.append(
                _Attempt(heard, is_broken, is_broken or repeats or is_unlikely or not kept)
            )
        return attempts

    def _choose_language(self, piece: Piece, log_probs: np.ndarray) -> str:
        """The one asked for; else the likeliest, if it is the first or sure."""
        if self._language:
            return self._language
        probs = np.exp(log_probs[[*self._tokens.languages.values()]].astype(float))
        if "language" not in piece.context or probs.max() > _SWITCH * probs.sum():
            piece.context["language"] = [*self._tokens.languages][probs.argmax()]
        return piece.context["language"]

    def _place_words(
        self, best: _search.Hypothesis, starts: np.ndarray, is_loud: np.ndarray
    ) -> list[Word]:
        words = []
        for text, first, spoken, end in self._tokens.split_words(best.tokens):
            start, stop = _timing.trim(int(starts[first]), int(starts[end]), is_loud)
            confidence = math.exp(np.mean(best.log_probs[first:spoken]))
            words.append(Word(text, start * _FRAME, stop * _FRAME, confidence))
        return words


def drop_repeats(words: list[Word], loops: bool) -> tuple[list[Word], bool]:
    """Without copies of a passage for which there was no time, and whether it has any copies.

    Alignment is monotonic, so a passage that is spoken once and written twice gets its frames once.
    """
    keys = [biasing.fold(word.text).strip() for word in words]
    triples = [tuple(keys[x : x + 3]) for x in range(len(keys) - 2)]
    copies = [x for x, triple in enumerate(triples) if triples.count(triple) > 1]
    hasty = {
        y for x in copies for y in range(x, x + 3) if words[x + 2].end - words[x].start < 3 * _HASTY
    }
    kept = [word for place, word in enumerate(words) if place not in hasty]
    return [x for x in kept if not loops or x.end - x.start > 1.5 * _FRAME], bool(hasty)


def _as_transcript(words: list[Word], score: float) -> Transcript:
    labels = [(x, word.start) for word in words for x in f" {word.text}"][1:]
    return Transcript(join_texts(word.text for word in words), labels, score)
