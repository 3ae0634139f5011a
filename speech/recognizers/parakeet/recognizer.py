"""Parakeet as an engine of the pipeline: its batches, its search, and its language models.

With a language model of the user's text, the search scores by the density ratio

    log P(y | x) + language_weight log P_user(y) - source_weight log P_source(y) + reward |y|.

The text that Parakeet was trained on is not available. So the transducer's own language model
stands in for it as the source: the joiner's output without any sound. See `InternalRatio`.

References:
    A. Fasoli et al., "Accelerating Inference and Language Model Fusion of Recurrent Neural Network
        Transducers via End-to-End 4-bit Quantization", 2022, arXiv:2206.07882.
"""

import functools
import itertools
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

import jax
import numpy as np

from ....core.guards import user_warnings
from ....core.guards.texts import show
from ...config import default_model
from ...decoding import biasing
from ...decoding.biasing import Bias
from ...decoding.options import ParakeetOptions
from ...hub import model_cache
from ...pipeline.engine import MAX_ROW_SECONDS, Engine, Piece, Result
from ...runtime.transcriber.networks import StepNetwork
from ...runtime.transcriber.numpy_beam import BeamSearch
from ...runtime.transcriber.numpy_greedy import GreedySearch
from ...runtime.transcriber.scorers import InternalRatio, TextBias
from ...transcript import Transcript, Word, of_words
from . import _language_models, _words, cached, quantized_weights
from .checkpoint import open_checkpoint
from .mel import RATE
from .programs import FRAME_SAMPLES, ParakeetPrograms, find_window

MAX_SECONDS = 30.0  # of a piece of a recording
_FRAME_SECONDS = FRAME_SAMPLES / RATE
_ACCELERATOR_BATCH = 16  # pieces; a CPU is busy with the frames of one
_KEPT_BIASES = 16  # of recordings that bring their own hotwords, and are decoded by turns

# Chosen on development recordings, see docs/experiments/parakeet.md.
_PRUNE = 4.5  # nats below the best hypothesis, at which the beam search drops others
_CONTEXT = 3  # equal last tokens, by which hypotheses recombine
_OVERLAP_SECONDS = 2.5  # of two pieces
_SURE_CONFIDENCE = 0.85  # mean over the words of a piece, below which it is tried again
_UNSURE_CONFIDENCE = 0.6  # mean over the words of a piece, below which its language is doubted
_UNSURE_WORDS = 8  # the mean of fewer says little


class Parakeet:
    """A Parakeet checkpoint with its search; the first use of 4 or 8 bits quantizes it.

    Args:
        name: on the Hugging Face hub, a folder, or a file of `gossamer quantize`.
        options: bits, beam and language models.
        bias: hotwords that the search prefers.
    """

    def __init__(self, name: str | Path, options: ParakeetOptions, bias: Bias | None):
        options.check()
        with default_model.naming_alternative(name):
            self._checkpoint = checkpoint = open_checkpoint(name)
        self._options, self._bias, tokens = options, bias, checkpoint.tokens

        # Language models are read first: a wrong path shall not wait for the quantization.
        external = None
        if options.language_model is not None:
            external = _language_models.read(options.language_model, tokens)
        if options.domain is not None:
            external = _language_models.count(options.domain, tokens)

        bits = model_cache.choose_bits(str(name), options.bits)
        with default_model.naming_alternative(name):
            params = quantized_weights.load(checkpoint, bits)
        if options.activation_bits == 4:
            params = model_cache.with_four_bit_activations(params)
        folder = cached.cache_folder() / "programs"
        if not folder.exists():  # later lengths of recordings take a second or two, unannounced
            show(f"{checkpoint.files.name}: compiling for this machine, once.", file=sys.stderr)
        self._programs = ParakeetPrograms(checkpoint, params, bits, folder)
        self._predictor = StepNetwork(self._programs.predictor)
        self._ratio = None
        if external is not None:
            # Of an encoder whose output is zero, the joiner gets the bias of its projection.
            no_sound = np.asarray(params["encoder_projector.bias"], np.float32)
            reward = (
                options.FUSED_REWARD if options.length_reward is None else options.length_reward
            )
            weights = options.language_weight, options.source_weight
            self._ratio = InternalRatio(external, *weights, reward, no_sound)
        self._join_biases = functools.lru_cache(_KEPT_BIASES)(biasing.join)
        self._batch_size = 1 if jax.default_backend() == "cpu" else _ACCELERATOR_BATCH

    def engine(self) -> Engine:
        """Returns this recognizer as the pipeline takes it."""
        return Engine(
            RATE,
            MAX_SECONDS,
            self.transcribe,
            batch_size=self._batch_size,
            max_nbest=self._options.beam,
            compile_all=lambda: self._programs.compile_all(
                self._batch_size, 2 * self._options.beam
            ),
            takes_words=True,
            overlap_seconds=_OVERLAP_SECONDS,
            sure_confidence=_SURE_CONFIDENCE,
            review=_warn_if_unsure,
            max_row_seconds=MAX_ROW_SECONDS,
        )

    def transcribe(self, pieces: Sequence[Piece], nbest: int) -> list[Result]:
        """Decodes a batch of pieces; those of about the same length are encoded together."""

        def window_of(row: int) -> int:
            return find_window(len(pieces[row].waveform))

        results = {}
        for window, group in itertools.groupby(
            sorted(range(len(pieces)), key=window_of), window_of
        ):
            rows = list(group)
            waveforms = [pieces[row].waveform for row in rows]
            for row, encoded in zip(rows, self._programs.encode(waveforms, window), strict=True):
                results[row] = self._decode(encoded, pieces[row], nbest)
        return [results[row] for row in range(len(pieces))]

    def _decode(self, encoded: np.ndarray, piece: Piece, nbest: int) -> Result:
        """Searches the encoder's output ``[frames, size]`` for a piece."""
        tokens, seconds = self._checkpoint.tokens, len(piece.waveform) / RATE
        bias, beam = self._join_biases(self._bias, piece.context.bias), self._options.beam
        if bias is not None and beam == 1:  # the piece has brought the hotwords
            beam = ParakeetOptions.BIASED_BEAM
        search = self._start_search(beam, nbest, bias)
        search.feed(encoded, is_last=True)
        # Of speech that is hard to make out, each text may be less likely than no text at all.
        if beam > 1 and nbest == 1 and not search.emissions():
            search = self._start_search(1, nbest, None)
            search.feed(encoded, is_last=True)
        best, *others = search.best(nbest)
        texts = [tokens.texts[label] for label in best.labels]
        words = _words.join_labels(texts, search.emissions(), _FRAME_SECONDS, seconds)
        if bias is not None:
            words = bias.respell(words)
        alternatives = [
            Transcript(tokens.vocabulary.decode(other.labels), [], other.score) for other in others
        ]
        return Result([of_words(words, best.score), *alternatives], words)

    def _start_search(self, beam: int, nbest: int, bias: Bias | None) -> GreedySearch | BeamSearch:
        checkpoint, options, joiner = self._checkpoint, self._options, self._programs.joiner
        steps = {"max_symbols_per_frame": checkpoint.max_symbols, "durations": checkpoint.durations}
        if beam == 1:
            return GreedySearch(self._predictor, joiner, **steps)
        reward = options.PLAIN_REWARD if options.length_reward is None else options.length_reward
        return BeamSearch(
            self._predictor,
            joiner,
            beam=beam,
            nbest=nbest,
            # A density ratio brings its own reward.
            length_reward=0.0 if self._ratio else reward,
            prune=_PRUNE,
            context=_CONTEXT,
            all_durations=False,
            ratio=self._ratio,
            bias=bias and TextBias(bias.advance, checkpoint.tokens.texts),
            **steps,
        )


def _warn_if_unsure(words: Sequence[Word]) -> None:
    """Warns of unsure words, the only sign that Parakeet gives of a language that it lacks."""
    if len(words) < _UNSURE_WORDS:
        return
    if statistics.fmean(word.confidence or 0.0 for word in words) < _UNSURE_CONFIDENCE:
        user_warnings.warn(
            "Parakeet is unsure of some of this speech. If that is in a language which it "
            "lacks, the text is nonsense; Whisper knows 99 languages: `--model "
            "whisper-small`."
        )
