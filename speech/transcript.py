"""Transcripts of recordings, their words with times, and the joining of their pieces.

`labels` are a transcript's characters, each with the time in seconds at which it was emitted.
"""

import heapq
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

_UNSPACED = re.compile(
    "[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3001-\u30ff\u3400-\u9fff\uff00-\uff9f]"
)


class Transcript(NamedTuple):
    """A hypothesis for one recording."""

    text: str
    labels: list[tuple[str, float]]  # each character with its emission time, in s
    score: float  # log probability: of the path if greedy, of all alignments found by a beam

    def after(self, seconds: float) -> "Transcript":
        """The transcript with its times shifted by `seconds`."""
        return self._replace(labels=[(label, seconds + second) for label, second in self.labels])


class EmittedWord(NamedTuple):
    """A word of a hypothesis."""

    text: str
    start: float  # s, when its first character was emitted
    end: float  # s, when its last one was


class Word(NamedTuple):
    """A word that was recognized or aligned, with its times in the recording."""

    text: str
    start: float  # s
    end: float  # s
    confidence: float | None = None  # from 0 to 1, as its model estimates it; None if unknown


def join_pieces(pieces: list[list[Transcript]], nbest: int) -> list[Transcript]:
    """Concatenates n-best lists into one, best first; duplicate texts keep their best score.

    Args:
        pieces: the n-best list of each piece of a recording, in order.
        nbest: maximum number of transcripts returned.

    Example:
        >>> from gossamer.speech.transcript import Transcript, join_pieces
        >>> pieces = [[Transcript("a", [], -1.0)], [Transcript("b", [], -2.0)]]
        >>> join_pieces(pieces, nbest=1)
        [Transcript(text='a b', labels=[], score=-3.0)]
    """
    best = [Transcript("", [], 0.0)]
    # Extend each of the best transcripts so far by each hypothesis of the next piece.
    for piece in pieces:
        extended = [_concatenate(left, right) for left in best for right in piece]
        ranked = sorted(extended, key=lambda transcript: -transcript.score)
        # In reverse, so that the best of several equal texts overwrites the others.
        distinct = {transcript.text: transcript for transcript in reversed(ranked)}
        best = heapq.nlargest(nbest, distinct.values(), key=lambda transcript: transcript.score)
    return best


def _concatenate(left: Transcript, right: Transcript) -> Transcript:
    """Joins the transcripts of two consecutive pieces by a space; their log scores add up."""
    # The space is a timed character too; it takes the time of the character after it.
    timed_space = [(" ", right.labels[0][1])] if left.labels and right.labels else []
    return Transcript(
        " ".join(text for text in (left.text, right.text) if text),
        left.labels + timed_space + right.labels,
        left.score + right.score,
    )


def join_characters(labels: Iterable[tuple[str, float]]) -> list[EmittedWord]:
    """Groups (character, emission time in seconds) pairs into words, splitting at white space.

    Example:
        >>> from gossamer.speech.transcript import join_characters
        >>> join_characters([("h", 0.1), ("i", 0.2), (" ", 0.3), ("a", 0.4)])
        [EmittedWord(text='hi', start=0.1, end=0.2), EmittedWord(text='a', start=0.4, end=0.4)]
    """
    labels = list(labels)
    return [
        EmittedWord(
            "".join(character for character, _ in labels[span]),
            labels[span.start][1],
            labels[span.stop - 1][1],
        )
        for span in _find_words(labels)
    ]


def join_words(
    labels: Sequence[tuple[str, float]],
    frame_seconds: float,
    log_probs: Sequence[float] | None = None,
) -> list[Word]:
    """Groups emitted characters into words, each ending with the frame of its last character.

    Args:
        labels: each character with its emission time in seconds.
        frame_seconds: duration of an encoder frame.
        log_probs: of each character given its prefix; their sum is the word's.
    """
    return [
        Word(
            word.text,
            word.start,
            word.end + frame_seconds,
            None if log_probs is None else math.exp(sum(log_probs[span])),
        )
        for word, span in zip(join_characters(labels), _find_words(labels), strict=True)
    ]


def of_words(words: Sequence[Word], score: float) -> Transcript:
    """A transcript in which each character has the start of its word as its time."""
    labels = [(character, word.start) for word in words for character in f" {word.text}"]
    labels = labels[1:]  # a space precedes each word but the first
    return Transcript(join_texts(word.text for word in words), labels, score)


def is_unspaced(character: str) -> bool:
    """Whether a character's script has no spaces: Chinese, Japanese, Thai, Lao, Khmer, Burmese."""
    return bool(_UNSPACED.match(character))


def join_texts(words: Iterable[str]) -> str:
    """Joins words by spaces, except between characters of scripts without any, such as Chinese."""
    space_within_unspaced_script = f"(?<={_UNSPACED.pattern}) (?={_UNSPACED.pattern})"
    return re.sub(space_within_unspaced_script, "", " ".join(words))


def _find_words(labels: Sequence[tuple[str, float]]) -> Iterator[slice]:
    """Yields the slice of `labels` for each word: 0:2 and 3:4 for the characters of "hi a"."""
    runs = itertools.groupby(range(len(labels)), lambda index: labels[index][0].isspace())
    for is_space, run in runs:
        if not is_space:
            indices = list(run)
            yield slice(indices[0], indices[-1] + 1)
