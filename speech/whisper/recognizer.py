"""Whisper as an engine of the pipeline: its windows, its language, and guards against its failures.

Whisper was trained on windows of 30 s, and most of its time goes into encoding them. Here the
encoder sees only a piece of speech and a little silence. Where the result looks wrong, the piece is
decoded again:

    doubtful   unlikely, empty, repetitive or broken     again, with the full window
    broken     it loops, or skips seconds of sound       if that does not help, in two halves

References:
    A. Radford et al., "Robust Speech Recognition via Large-Scale Weak Supervision", 2022,
        arXiv:2212.04356.
"""

import dataclasses
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import jax
import numpy as np

from ...core.quantization import model_cache
from ..audio import pauses
from ..decoding import biasing
from ..decoding.options import WhisperOptions
from ..features import whisper_mel
from ..features.whisper_mel import RATE
from ..hub.whisper_files import open_checkpoint
from ..pipeline.engine import Context, Engine, Piece, Result, join_results
from ..transcript import Transcript, Word, of_words
from . import _search, _timing, quantized_weights
from .programs import FULL_WINDOW, LENGTH, Programs
from .tokens import Tokens

_FRAME_SECONDS = 0.02  # of the encoder; it joins two frames of features

# The windows were chosen on development recordings, see docs/experiments/whisper.md.
_WINDOWS = (300, 400, 500, 640, 800, 1000, 1250, FULL_WINDOW)  # frames; each is compiled once
_MIN_SILENCE_SECONDS = 2.0  # after the piece, in its window
MAX_SECONDS = 28.0  # of a piece: the full window, less that silence

# These two are the paper's (section 4.5).
_MIN_MEAN_LOG_PROB = -1.0  # nats per token; a text below it is unlikely
_NO_SPEECH_PROBABILITY = 0.6  # above it, an unlikely text is dropped

# The guard against skipped speech was made for a video of three everyday recordings.
_MAX_TOKEN_SECONDS = 3.0  # a token that covers more sound has skipped speech

# The rest are rules of thumb, which no benchmark varies.
_SPLIT_AT_ONCE_SECONDS = 12.0  # a longer broken piece is halved without trying the full window
_MIN_SPLIT_SECONDS = 4.0  # a shorter piece is never halved
_MAX_FIRST_HALF = 0.7  # of a piece; it is cut at the best pause between half of this and this
_MIN_WORD_SECONDS = 0.1  # on average; a repetition of shorter words was not spoken
_MIN_LOOP_WORD_SECONDS = 1.5 * _FRAME_SECONDS  # in a loop, words of one frame were not spoken
_SWITCH_PROBABILITY = 0.9  # of another language, above which a recording changes to it
_MAX_TOKENS_PER_SECOND = 24  # of a piece, with one second to spare; a longer text is cut off
_MAX_TOKENS = LENGTH - 8  # leaves room for the prefix
_CPU_BATCH, _ACCELERATOR_BATCH = 4, 16  # pieces of a greedy search; a beam search takes a quarter


@dataclasses.dataclass(frozen=True)
class _Attempt:
    """One decoding of a piece, and how far it can be trusted."""

    result: Result
    is_broken: bool  # it loops, or skips speech
    is_doubtful: bool  # it is broken, unlikely or empty, or had unspoken repetitions


class Whisper:
    """A Whisper checkpoint with its search; the first use of 4 or 8 bits quantizes it.

    Args:
        name: on the Hugging Face hub, or a folder.
        options: bits, language, task and windows.
        beam: beam width; 1 is greedy search.
        bias: hotwords that the search prefers.
    """

    def __init__(
        self, name: str | Path, options: WhisperOptions, beam: int, bias: biasing.Bias | None
    ):
        if options.bits not in (4, 8, 32):
            raise ValueError(f"`bits` must be 4, 8 or 32, got {options.bits}.")
        checkpoint = open_checkpoint(name)
        self._tokens = tokens = Tokens(checkpoint)
        if options.translate and not tokens.languages:
            raise ValueError(
                f"{name} knows English only; to translate, take a model without `.en`."
            )
        self._translates = options.translate or tokens.translates
        self._language = (
            tokens.find_language(options.language) if options.language else tokens.language
        )
        self._full_windows, self._beam, self._bias = options.full_windows, beam, bias

        bits, is_cpu = (
            model_cache.choose_bits(str(name), options.bits),
            jax.default_backend() == "cpu",
        )
        params = quantized_weights.load(checkpoint, tokens, bits)
        self._programs = Programs(params, bits, quantized_weights.cache_folder() / "programs")
        greedy_batch = _CPU_BATCH if is_cpu else _ACCELERATOR_BATCH
        self._batch_size = greedy_batch if beam == 1 else greedy_batch // 4

    def engine(self) -> Engine:
        """This recognizer as the pipeline takes it."""
        return Engine(
            RATE,
            MAX_SECONDS,
            self.transcribe,
            batch_size=self._batch_size,
            max_nbest=self._beam,
            find_language=self._tokens.find_language,
            takes_prompt=True,
            translates=bool(self._tokens.languages),
        )

    def transcribe(self, pieces: Sequence[Piece], nbest: int) -> list[Result]:
        """Decodes a batch of pieces, and once more each piece whose result looks wrong."""
        windows = [self._choose_window(piece) for piece in pieces]
        attempts = self._attempt(pieces, windows)
        results = []
        for piece, window, attempt in zip(pieces, windows, attempts, strict=True):
            seconds = len(piece.waveform) / RATE
            split_at_once = attempt.is_broken and seconds > _SPLIT_AT_ONCE_SECONDS
            if attempt.is_doubtful and window < FULL_WINDOW and not split_at_once:
                (attempt,) = self._attempt([piece], [FULL_WINDOW])
            result = attempt.result
            if attempt.is_broken and seconds > _MIN_SPLIT_SECONDS:
                result = self._decode_halves(piece, nbest)
            results.append(dataclasses.replace(result, transcripts=result.transcripts[:nbest]))
        return results

    def _choose_window(self, piece: Piece) -> int:
        """The frames of the shortest window that holds a piece and the silence after it."""
        if self._full_windows:
            return FULL_WINDOW
        seconds = len(piece.waveform) / RATE + _MIN_SILENCE_SECONDS
        return next((size for size in _WINDOWS if size * _FRAME_SECONDS >= seconds), FULL_WINDOW)

    def _decode_halves(self, piece: Piece, nbest: int) -> Result:
        """Cuts a piece at a pause near its middle, and decodes both parts with all guards."""
        max_seconds = _MAX_FIRST_HALF * len(piece.waveform) / RATE
        cut = pauses.cut(piece.waveform, RATE, max_seconds=max_seconds)[1]
        (first,) = self.transcribe([Piece(piece.waveform[:cut], piece.context)], nbest)
        (second,) = self.transcribe([Piece(piece.waveform[cut:], piece.context)], nbest)
        joined = join_results([first, second.after(cut / RATE)], nbest)
        return dataclasses.replace(joined, language=first.language)

    def _attempt(self, pieces: Sequence[Piece], windows: Sequence[int]) -> list[_Attempt]:
        """Encodes each piece in a window of the given frames, and decodes all as one batch."""
        programs, tokens = self._programs, self._tokens
        features = [
            whisper_mel.window(piece.waveform, 2 * window, programs.filters)
            for piece, window in zip(pieces, windows, strict=True)
        ]
        memories = [programs.encode(window_features) for window_features in features]
        # The decoder is compiled for one piece and for a full batch. Rows without frames fill up.
        padding = self._batch_size - len(pieces) if len(pieces) > 1 else 0
        decoder = _search.Decoder(
            programs, memories + memories[:1] * padding, [*windows] + [0] * padding, self._beam
        )

        # After the start token Whisper predicts the language, or that there is no speech.
        no_penalties = np.zeros(tokens.size, np.float32)
        first_log_probs = decoder.step([[(tokens.start, ())]] * len(pieces), no_penalties)[:, 0]
        languages = [
            self._choose_language(piece.context, first_log_probs[row])
            for row, piece in enumerate(pieces)
        ]
        prefixes = [
            tokens.prefix(language, translate=self._translates or piece.context.translate)
            for piece, language in zip(pieces, languages, strict=True)
        ]
        limits = [
            min(_MAX_TOKENS, _MAX_TOKENS_PER_SECOND * (len(piece.waveform) + RATE) // RATE)
            for piece in pieces
        ]
        beams = _search.search(decoder, tokens, prefixes, limits, self._bias)

        attempts = []
        for row, hypotheses in enumerate(beams):
            frames = max(1, math.ceil(len(pieces[row].waveform) / RATE / _FRAME_SECONDS))
            # The last token of the prefix predicts the first of the text.
            queries = decoder.queries(row, hypotheses[0].slots[len(prefixes[row]) - 1 :])
            starts = _timing.find_starts(queries, memories[row], tokens.alignment_heads, frames)
            is_silent = first_log_probs[row, tokens.no_speech] > math.log(_NO_SPEECH_PROBABILITY)
            audible_features = features[row][: 2 * frames]
            attempts.append(
                self._judge(hypotheses, starts, audible_features, languages[row], is_silent)
            )
        return attempts

    def _judge(
        self,
        hypotheses: list[_search.Hypothesis],
        starts: np.ndarray,
        features: np.ndarray,
        language: str,
        is_silent: bool,
    ) -> _Attempt:
        """Makes timed words of the best hypothesis, drops hallucinations, and notes its faults.

        Args:
            hypotheses: of one piece, best first.
            starts: the encoder frame at which each token of the best begins, and then its end.
            features: ``[2 frames, filters]`` of the piece, without the rest of its window.
            language: the code in which it was decoded.
            is_silent: whether Whisper predicts that there is no speech.
        """
        best, *others = hypotheses
        is_sound, is_loud = _timing.find_sound(features)
        words = self._place_words(best, starts, is_loud)
        most_frames = max(token_frames.sum() for token_frames in np.split(is_sound, starts[1:]))
        skips_speech = bool(words and most_frames * _FRAME_SECONDS > _MAX_TOKEN_SECONDS)
        is_unlikely = bool(np.mean(best.log_probs) < _MIN_MEAN_LOG_PROB)

        words, had_repeats = drop_repeats(words, loops=best.is_cut)
        if is_unlikely and is_silent:
            words = []
        if self._bias:
            words = self._bias.respell(words)

        transcripts = [of_words(words, best.score)]
        for other in others:
            transcripts.append(
                Transcript(self._tokens.decode(other.tokens).strip(), [], other.score)
            )
        is_broken = best.is_cut or skips_speech
        is_doubtful = is_broken or had_repeats or is_unlikely or not words
        return _Attempt(Result(transcripts, words, language), is_broken, is_doubtful)

    def _choose_language(self, context: Context, log_probs: np.ndarray) -> str:
        """The requested language, else the detected one.

        A recording changes its language only if Whisper is sure, since a few words are often
        mistaken. `log_probs` are ``[vocabulary]``, after the start token.
        """
        if requested := context.language or self._language:
            return requested
        languages = self._tokens.languages
        probs = np.exp(log_probs[list(languages.values())].astype(float))
        if context.detected_language is None or probs.max() > _SWITCH_PROBABILITY * probs.sum():
            context.detected_language = list(languages)[int(probs.argmax())]
        return context.detected_language

    def _place_words(
        self, hypothesis: _search.Hypothesis, starts: np.ndarray, is_loud: np.ndarray
    ) -> list[Word]:
        """Words with times; a confidence is the geometric mean over tokens, without punctuation."""
        words = []
        for text, first, spoken_end, end in self._tokens.split_words(hypothesis.tokens):
            start, stop = _timing.trim(int(starts[first]), int(starts[end]), is_loud)
            confidence = math.exp(np.mean(hypothesis.log_probs[first:spoken_end]))
            words.append(Word(text, start * _FRAME_SECONDS, stop * _FRAME_SECONDS, confidence))
        return words


def drop_repeats(words: list[Word], loops: bool) -> tuple[list[Word], bool]:
    """Removes hallucinated repetitions; returns the other words, and whether there were any.

    Alignment is monotonic, so a phrase that was spoken once and decoded twice has almost no
    duration in one copy. A real repetition has a normal duration, and stays.

    Args:
        words: of one piece, with their times.
        loops: whether the search was cut off in a loop.
    """
    texts = [biasing.fold(word.text).strip() for word in words]
    trigrams = list(zip(texts, texts[1:], texts[2:], strict=False))
    counts = Counter(trigrams)

    unspoken = set()
    for first, trigram in enumerate(trigrams):
        seconds = words[first + 2].end - words[first].start
        if counts[trigram] > 1 and seconds < 3 * _MIN_WORD_SECONDS:
            unspoken.update(range(first, first + 3))

    kept = [word for index, word in enumerate(words) if index not in unspoken]
    if loops:  # the tail of a decoding loop is squeezed into single frames
        kept = [word for word in kept if word.end - word.start > _MIN_LOOP_WORD_SECONDS]
    return kept, bool(unspoken)
