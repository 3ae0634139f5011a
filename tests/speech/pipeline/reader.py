"""A language whose words are levels of sound, and a recognizer that reads them."""

import numpy as np

from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.transcript import Word, of_words

RATE = 1000
WORD, GAP = 300, 200  # samples


def one_by_one(transcribe):
    """Makes `Engine.transcribe` from a function of one waveform and the length of n-best lists."""
    return lambda pieces, nbest: [transcribe(piece.waveform, nbest) for piece in pieces]


def speak(number):
    """The samples and the words "w0", "w1", ...; word n has the level (n + 500) / 1000."""
    levels = (np.arange(number, dtype=np.float32) + 500) / 1000
    samples = np.outer(levels, np.arange(WORD + GAP) < WORD).ravel()
    starts = np.arange(number) * (WORD + GAP) / RATE
    return samples, [Word(f"w{n}", start, start + WORD / RATE) for n, start in enumerate(starts)]


def read(samples, confidence=1.0):
    """Takes any piece for a sentence, as real recognizers do."""
    edges = np.flatnonzero(np.diff(samples > 0.4, prepend=False, append=False)).reshape(-1, 2)
    words = [
        Word(f"w{round(samples[first] * 1000) - 500}", first / RATE, end / RATE, confidence)
        for first, end in edges
    ]
    if words:
        words[0] = words[0]._replace(text=words[0].text.upper())
        words[-1] = words[-1]._replace(text=f"{words[-1].text}.")
    return Result([of_words(words, 0.0)], words)


def make_engine(pieces, decode=read, **fields):
    """An engine that notes in `pieces` all that it is given."""

    def transcribe(samples, _nbest):
        pieces.append(samples)
        return decode(samples)

    return Engine(RATE, 10.0, one_by_one(transcribe), **fields)
