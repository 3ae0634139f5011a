"""Whisper as an engine of the pipeline: its windows, its language, and guards against its failures.

Whisper was trained on windows of 30 s, and most of its time goes into encoding them. Here the
encoder sees only a piece of speech and a little silence. Where the result looks wrong, the piece is
decoded again:

    doubtful   unlikely, empty, repetitive or broken     again, with the full window
    broken     it loops, or skips seconds of sound       if that does not help, cut at its pauses
    mixed      a part sounds like another language       cut at the pause where the language changes
    refrain    a phrase comes again and again            cut at all pauses, so that each is counted

The row of a test set is never cut, as in published error rates.

References:
    A. Radford et al., "Robust Speech Recognition via Large-Scale Weak Supervision", 2022,
        arXiv:2212.04356.
"""

import dataclasses
import itertools
import math
import weakref
from collections.abc import Sequence
from pathlib import Path

import jax
import numpy as np

from ....core.kernels import blas
from ...audio import pauses
from ...decoding import biasing
from ...decoding.options import BiasOptions, WhisperOptions
from ...features import whisper_mel
from ...features.whisper_mel import RATE
from ...hub import model_cache
from ...hub.whisper import KeysValues
from ...hub.whisper_constants import MAX_TOKENS
from ...hub.whisper_files import open_checkpoint
from ...pipeline.engine import Context, Engine, Piece, Result, join_results
from ...transcript import Transcript, Word, of_words
from . import _search, _timing, _unspaced, quantized_weights
from ._language_choice import LanguageChoice, find_cuts
from ._repeats import drop_repeats, has_refrain
from .programs import FRAME_SECONDS, FULL_WINDOW, WhisperPrograms
from .tokens import WhisperTokens

# The windows were chosen on development recordings, see docs/experiments/whisper.md.
_WINDOWS = (300, 400, 500, 640, 800, 1000, 1250, FULL_WINDOW)  # frames; each is compiled once
_MIN_SILENCE_SECONDS = 2.0  # after the piece, in its window
MAX_SECONDS = 28.0  # of a piece: the full window, less that silence
_OVERLAP_SECONDS = 2.5  # of two pieces

# These two are the paper's (section 4.5).
_MIN_MEAN_LOG_PROB = -1.0  # nats per token; a text below it is unlikely
_NO_SPEECH_PROBABILITY = 0.6  # above it, an unlikely text is dropped

# The guard against skipped speech was made for a video of three everyday recordings.
_MAX_TOKEN_SECONDS = 3.0  # a token that covers more sound has skipped speech

# The rest are rules of thumb, which no benchmark varies.
_SPLIT_AT_ONCE_SECONDS = 12.0  # a longer broken piece is cut without trying the full window
_MIN_SPLIT_SECONDS = 4.0  # a shorter piece is never cut
_MAX_FIRST_HALF = 0.7  # of a piece without pauses; it is cut between half of this and this
_MAX_TOKENS_PER_SECOND = 24  # of a piece, with one second to spare; a longer text is cut off
_MIN_PART_SECONDS = 1.5  # between pauses, for a part to be decoded by itself
_CPU_BATCH, _ACCELERATOR_BATCH = 4, 16  # pieces of a greedy search; a beam search takes a quarter


@dataclasses.dataclass(frozen=True)
class _SearchPlan:
    """How the pieces of a recording are searched."""

    beam: int
    bias: biasing.Bias | None
    batch_size: int  # pieces that are decoded together


@dataclasses.dataclass(frozen=True)
class _Window:
    """A piece after the encoder."""

    piece: Piece
    frames: int  # with the silence after the piece
    features: np.ndarray  # [2 frames, filters]
    memory: KeysValues


@dataclasses.dataclass(frozen=True)
class _Attempt:
    """One decoding of a piece, and how far it can be trusted."""

    result: Result
    is_broken: bool  # it loops, or skips speech
    is_doubtful: bool  # it is broken, unlikely or empty, or had unspoken repetitions
    has_refrain: bool  # a phrase comes again and again, whether it was spoken so or not
    changes: Sequence[
        tuple[float, str]
    ] = ()  # the second from which each further language is heard


class Whisper:
    """A Whisper checkpoint with its search; the first use of 4 or 8 bits quantizes it.

    Args:
        name: on the Hugging Face hub, or a folder.
        options: bits, language, task and windows.
        beam: beam width; 1 is greedy search.
        bias: hotwords that the search prefers. A recording may add its own, by `Context.bias`;
            it then gets a beam of 4 in place of a greedy search.
    """

    def __init__(
        self, name: str | Path, options: WhisperOptions, beam: int, bias: biasing.Bias | None
    ):
        if options.bits not in (4, 8, 32):
            raise ValueError(f"`bits` must be 4, 8 or 32, got {options.bits}.")
        checkpoint = open_checkpoint(name)
        self._tokens = tokens = WhisperTokens(checkpoint)
        if options.translate and not tokens.languages:
            raise ValueError(
                f"{name} knows English only; to translate, take a model without `.en`."
            )
        self._translates = options.translate or tokens.translates
        language = tokens.find_language(options.language) if options.language else tokens.language
        self._languages = LanguageChoice(tokens, language)
        self._full_windows, self._beam, self._bias = options.full_windows, beam, bias
        # A recording's hotwords joined with the model's, for as long as the recording lives.
        self._joined_biases: weakref.WeakKeyDictionary[biasing.Bias, biasing.Bias | None]
        self._joined_biases = weakref.WeakKeyDictionary()

        bits, is_cpu = (
            model_cache.choose_bits(str(name), options.bits),
            jax.default_backend() == "cpu",
        )
        params = quantized_weights.load(checkpoint, tokens, bits)
        self._programs = WhisperPrograms(
            params, bits, quantized_weights.cache_folder() / "programs"
        )
        self._greedy_batch = _CPU_BATCH if is_cpu else _ACCELERATOR_BATCH

    def engine(self) -> Engine:
        """Returns this recognizer as the pipeline takes it."""
        return Engine(
            RATE,
            MAX_SECONDS,
            self.transcribe,
            batch_size=self._plan_search(Context()).batch_size,
            max_nbest=self._beam,
            find_language=self._tokens.find_language,
            takes_prompt=self._tokens.takes_prompt,
            compile_all=self._compile_all,
            translates=bool(self._tokens.languages),
            takes_words=True,
            overlap_seconds=_OVERLAP_SECONDS,
            max_row_seconds=FULL_WINDOW * FRAME_SECONDS,
        )

    def transcribe(self, pieces: Sequence[Piece], nbest: int) -> list[Result]:
        """Decodes a batch of pieces, and once more each piece whose result looks wrong."""
        # Only pieces with the same hotwords can share a search.
        groups: dict[_SearchPlan, list[int]] = {}
        for index, piece in enumerate(pieces):
            groups.setdefault(self._plan_search(piece.context), []).append(index)

        results: dict[int, Result] = {}
        for plan, indices in groups.items():
            for first in range(0, len(indices), plan.batch_size):
                batch = indices[first : first + plan.batch_size]
                decoded = self._decode_batch([pieces[index] for index in batch], nbest)
                results.update(zip(batch, decoded, strict=True))
        return [results[index] for index in range(len(pieces))]

    def _plan_search(self, context: Context) -> _SearchPlan:
        """Chooses the beam, the hotwords and the size of batches for a recording."""
        beam, bias = self._beam, self._bias
        if context.bias is not None:
            beam = BiasOptions.BEAM if beam == 1 else beam
            bias = self._join_bias(context.bias)
        batch_size = self._greedy_batch if beam == 1 else self._greedy_batch // 4
        return _SearchPlan(beam, bias, batch_size)

    def _join_bias(self, added: biasing.Bias) -> biasing.Bias | None:
        """Adds hotwords to the model's; only once, since that tabulates a whole domain anew."""
        if self._bias is None:
            return added
        if added not in self._joined_biases:
            self._joined_biases[added] = biasing.join(self._bias, added)
        return self._joined_biases[added]

    def _decode_batch(self, pieces: Sequence[Piece], nbest: int) -> list[Result]:
        """Decodes pieces that have the same `_SearchPlan`, with all guards."""
        with blas.single_threaded():  # for features and the times of words
            windows = [self._encode(piece, self._choose_window(piece)) for piece in pieces]
            results = []
            for window, attempt in zip(windows, self._attempt(windows), strict=True):
                result = self._mend(window, attempt, nbest)
                results.append(dataclasses.replace(result, transcripts=result.transcripts[:nbest]))
        return results

    def _mend(self, window: _Window, attempt: _Attempt, nbest: int) -> Result:
        """Returns the result of a first attempt, or a better one; the module lists the cases."""
        piece, seconds = window.piece, len(window.piece.waveform) / RATE
        if attempt.changes:
            return self._decode_parts(piece, attempt.changes, nbest)
        at_pauses = [(second, None) for second in find_cuts(piece, _MIN_PART_SECONDS)]
        if attempt.has_refrain and at_pauses:
            return self._decode_parts(piece, at_pauses, nbest)

        # A test set's row has no known pauses, so only these two rules could cut it.
        may_split = not piece.is_whole_row and seconds > _MIN_SPLIT_SECONDS
        split_at_once = attempt.is_broken and may_split and seconds > _SPLIT_AT_ONCE_SECONDS
        is_expected = not (piece.has_speech or attempt.is_broken)  # music gives a doubtful text
        if (
            attempt.is_doubtful
            and window.frames < FULL_WINDOW
            and not (split_at_once or is_expected)
        ):
            window = self._encode(piece, FULL_WINDOW)
            (attempt,) = self._attempt([window])
        if attempt.is_broken and may_split:
            cut = pauses.cut(piece.waveform, RATE, max_seconds=_MAX_FIRST_HALF * seconds)[1]
            return self._decode_parts(piece, at_pauses or [(cut / RATE, None)], nbest)
        return attempt.result

    def _compile_all(self) -> None:
        """Runs every program once: each window, and each search alone, in a batch and prompted."""
        silence = np.zeros(1, np.float32)
        for frames in _WINDOWS:
            self._encode(Piece(silence), frames)
        for context in (Context(), Context(bias=biasing.Bias(["hotword"]))):
            batch_size = self._plan_search(context).batch_size
            for rows, prompt in itertools.product({1, batch_size}, ("", "A prompt.")):
                piece = Piece(silence, dataclasses.replace(context, prompt=prompt))
                self._attempt([self._encode(piece, _WINDOWS[0])] * rows)

    def _choose_window(self, piece: Piece) -> int:
        """Returns the frames of the shortest window that holds a piece and the silence after it."""
        if self._full_windows:
            return FULL_WINDOW
        seconds = len(piece.waveform) / RATE + _MIN_SILENCE_SECONDS
        return next((size for size in _WINDOWS if size * FRAME_SECONDS >= seconds), FULL_WINDOW)

    def _encode(self, piece: Piece, frames: int) -> _Window:
        features = whisper_mel.window(piece.waveform, 2 * frames, self._programs.filters)
        return _Window(piece, frames, features, self._programs.encode(features))

    def _decode_parts(
        self, piece: Piece, cuts: Sequence[tuple[float, str | None]], nbest: int
    ) -> Result:
        """Cuts a piece, and decodes each part with all guards.

        A cut is the second at which a part begins, and its language if that is known to be new.
        """
        ends = [*(second for second, _ in cuts), len(piece.waveform) / RATE]
        results = []
        for (start, language), end in zip([(0.0, None), *cuts], ends, strict=True):
            if not start and cuts[0][1]:  # what was detected in the whole piece may be a later one
                piece.context.detected_language = None
            piece.context.detected_language = language or piece.context.detected_language
            waveform = piece.waveform[round(start * RATE) : round(end * RATE)]
            inner = [pause - start for pause in piece.pauses if start < pause < end]
            part = Piece(waveform, piece.context, piece.has_speech, inner)
            results.append(self.transcribe([part], nbest)[0].after(start))
        longest = max(results, key=lambda result: len(result.words))
        return dataclasses.replace(join_results(results, nbest), language=longest.language)

    def _attempt(self, windows: Sequence[_Window]) -> list[_Attempt]:
        """Decodes windows as one batch."""
        tokens, pieces = self._tokens, [window.piece for window in windows]
        plan = self._plan_search(pieces[0].context)  # all pieces of a batch have the same
        # The decoder is compiled for one piece and for a full batch. Rows without frames fill up.
        padding = plan.batch_size - len(windows) if len(windows) > 1 else 0
        memories = [window.memory for window in (*windows, *[windows[0]] * padding)]
        sizes = [window.frames for window in windows]
        decoder = _search.Decoder(self._programs, memories, sizes + [0] * padding, plan.beam)

        # After the start token Whisper predicts the language, or that there is no speech.
        first_log_probs = decoder.listen(tokens.start, [*map(range, sizes)])
        changes = self._languages.find_changes(decoder, pieces)
        languages = [
            self._languages.choose(piece, first_log_probs[row]) for row, piece in enumerate(pieces)
        ]
        prefixes = [
            tokens.prefix(
                language,
                translate=self._translates or piece.context.translate,
                prompt=piece.context.prompt or "",
            )
            for piece, language in zip(pieces, languages, strict=True)
        ]
        room = MAX_TOKENS - max(map(len, prefixes)) - 1
        limits = [
            0
            if changed
            else min(room, _MAX_TOKENS_PER_SECOND * (len(piece.waveform) + RATE) // RATE)
            for piece, changed in zip(pieces, changes, strict=True)
        ]
        beams = _search.search(decoder, tokens, prefixes, limits, plan.bias)

        attempts = []
        for row, (window, hypotheses) in enumerate(zip(windows, beams, strict=True)):
            frames = max(1, math.ceil(len(window.piece.waveform) / RATE / FRAME_SECONDS))
            # The last token of the prefix predicts the first of the text.
            queries = decoder.queries(row, hypotheses[0].slots[len(prefixes[row]) - 1 :])
            starts = _timing.find_starts(queries, window.memory, tokens.alignment_heads, frames)
            is_silent = first_log_probs[row, tokens.no_speech] > math.log(_NO_SPEECH_PROBABILITY)
            audible_features = window.features[: 2 * frames]
            attempt = self._judge(
                hypotheses, starts, audible_features, languages[row], is_silent, plan.bias
            )
            attempts.append(dataclasses.replace(attempt, changes=changes[row]))
        return attempts

    def _judge(
        self,
        hypotheses: list[_search.Hypothesis],
        starts: np.ndarray,
        features: np.ndarray,
        language: str,
        is_silent: bool,
        bias: biasing.Bias | None,
    ) -> _Attempt:
        """Makes timed words of the best hypothesis, drops hallucinations, and notes its faults.

        Args:
            hypotheses: of one piece, best first.
            starts: the encoder frame at which each token of the best begins, and then its end.
            features: ``[2 frames, filters]`` of the piece, without the rest of its window.
            language: the code in which it was decoded.
            is_silent: whether Whisper predicts that there is no speech.
            bias: hotwords, which get the spelling of their list.
        """
        best, *others = hypotheses
        is_sound, is_loud = _timing.find_sound(features)
        words = self._place_words(best, starts, is_loud, language)
        most_frames = max(token_frames.sum() for token_frames in np.split(is_sound, starts[1:]))
        skips_speech = bool(words and most_frames * FRAME_SECONDS > _MAX_TOKEN_SECONDS)
        is_unlikely = bool(np.mean(best.log_probs) < _MIN_MEAN_LOG_PROB)

        repeats_itself = has_refrain(words)
        words, had_repeats = drop_repeats(words, loops=best.is_cut)
        if is_unlikely and is_silent:
            words = []
        if bias:
            words = bias.respell(words)

        transcripts = [of_words(words, best.score)]
        for other in others:
            transcripts.append(
                Transcript(self._tokens.decode(other.tokens).strip(), [], other.score)
            )
        is_broken = best.is_cut or skips_speech
        is_doubtful = is_broken or had_repeats or is_unlikely or not words
        return _Attempt(
            Result(transcripts, words, language), is_broken, is_doubtful, repeats_itself
        )

    def _place_words(
        self, hypothesis: _search.Hypothesis, starts: np.ndarray, is_loud: np.ndarray, language: str
    ) -> list[Word]:
        """Returns words with times.

        A confidence is the geometric mean over a word's tokens, without punctuation.
        """
        words = []
        spans = _unspaced.join_to_words(self._tokens.split_words(hypothesis.tokens), language)
        for text, first, spoken_end, end in spans:
            start, stop = _timing.trim(int(starts[first]), int(starts[end]), is_loud)
            confidence = math.exp(np.mean(hypothesis.log_probs[first:spoken_end]))
            words.append(Word(text, start * FRAME_SECONDS, stop * FRAME_SECONDS, confidence))
        return words
