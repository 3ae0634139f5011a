"""The language in which each piece is decoded, and where a piece changes its language."""

import itertools
from collections.abc import Sequence

import numpy as np

from ...features.whisper_mel import RATE
from ...pipeline.engine import Context, Piece
from ._search import Decoder
from .programs import FRAME_SECONDS
from .tokens import WhisperTokens

# The probability of another language above which a recording changes to it: for a few words, which
# are often mistaken, and for speech of so many seconds. Rules of thumb, which no benchmark varies.
_SWITCH_PROBABILITY, _LONG_SWITCH_PROBABILITY, _LONG_SECONDS = 0.9, 0.7, 4.0
_MIN_PART_SECONDS = 2.0  # between pauses, for its language to be told

Changes = list[tuple[float, str]]  # the second from which each further language is heard


class LanguageChoice:
    """Detects languages, among those that a recording allows, unless one is requested.

    Args:
        tokens: the vocabulary.
        requested: the code of the language of all recordings that name none of their own.
    """

    def __init__(self, tokens: WhisperTokens, requested: str | None):
        self._tokens, self._requested = tokens, requested

    def choose(self, piece: Piece, log_probs: np.ndarray) -> str:
        """Chooses the language of a piece, given the log probabilities after the start token."""
        context = piece.context
        candidates = self._find_candidates(context)
        if len(candidates) == 1:
            return candidates[0]
        language, is_sure = self._detect(log_probs, len(piece.waveform) / RATE, candidates)
        if context.detected_language is None or is_sure:
            context.detected_language = language
        return context.detected_language

    def find_changes(self, decoder: Decoder, pieces: Sequence[Piece]) -> list[Changes]:
        """Finds for each piece the pauses at which its language changes, with the new language.

        The decoder listens to each part between pauses by itself, which needs no further encoding.
        """
        candidates = [self._find_candidates(piece.context) for piece in pieces]
        parts = [
            _split(piece) if len(codes) > 1 else []
            for piece, codes in zip(pieces, candidates, strict=True)
        ]
        changes: list[Changes] = [[] for _ in pieces]
        current: list[str | None] = [None] * len(pieces)
        # The first parts of all pieces are one batch, then the second ones, and so on.
        for frames in itertools.zip_longest(*parts, fillvalue=range(0)):
            log_probs = decoder.listen(self._tokens.start, frames)
            for row, heard in enumerate(frames):
                if not heard:
                    continue
                seconds = len(heard) * FRAME_SECONDS
                language, is_sure = self._detect(log_probs[row], seconds, candidates[row])
                if is_sure:
                    if current[row] not in (None, language):
                        changes[row].append((heard.start * FRAME_SECONDS, language))
                    current[row] = language
        return changes

    def _find_candidates(self, context: Context) -> list[str]:
        """Lists the languages that a recording may have; its own wishes precede the model's."""
        if context.language:
            return [context.language]
        if context.languages:
            return list(dict.fromkeys(context.languages))
        return [self._requested] if self._requested else list(self._tokens.languages)

    def _detect(
        self, log_probs: np.ndarray, seconds: float, candidates: Sequence[str]
    ) -> tuple[str, bool]:
        """Finds the likeliest of some languages, and whether it is sure enough to change to it."""
        tokens = [self._tokens.languages[code] for code in candidates]
        of_languages = log_probs[tokens].astype(float)
        # Of the likeliest language, by a softmax over the candidates alone.
        probability = 1 / np.exp(of_languages - of_languages.max()).sum()
        threshold = _LONG_SWITCH_PROBABILITY if seconds >= _LONG_SECONDS else _SWITCH_PROBABILITY
        return candidates[int(of_languages.argmax())], bool(probability > threshold)


def find_cuts(piece: Piece, min_seconds: float) -> list[float]:
    """Finds the pauses that divide a piece into parts of at least `min_seconds`."""
    starts, seconds = [0.0], len(piece.waveform) / RATE
    for pause in piece.pauses:
        if min(pause - starts[-1], seconds - pause) >= min_seconds:
            starts.append(pause)
    return starts[1:]


def _split(piece: Piece) -> list[range]:
    """Returns the encoder's frames of each part whose language can be told; none for one part."""
    cuts = find_cuts(piece, _MIN_PART_SECONDS)
    bounds = [round(x / FRAME_SECONDS) for x in (0, *cuts, len(piece.waveform) / RATE)]
    return [*itertools.starmap(range, itertools.pairwise(bounds))] if cuts else []
