"""Word error rates of time-marked hypotheses by set, as NIST's sclite and hubscr.pl give them.

Words are assigned to segments by time, references and hypotheses are normalized by the rules of a
``.glm`` file, hyphens inside words become spaces, and each segment is aligned (see `alternations`).
Without rules the figures equal the output of

    sclite -r reference.stm stm -h hypothesis.ctm ctm -F -D

and with rules the output of

    hubscr.pl -l english -h hub5 -g rules.glm -r reference.stm hypothesis.ctm

References:
    NIST, Scoring Toolkit (SCTK) 2.4.
"""

import bisect
import collections
import os
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ..corpora.sclite import Reference, Segment, TimedWord
from . import word_mapping
from .alternations import Counts, count_errors, total

OVERALL = "Overall"
_PREFIXES = {"sw_": "SWB", "en_": "CH"}  # of recordings in Hub5'00: Switchboard and CallHome
_HUB5 = re.compile(r"(sw|en)_\d{4}")


class SetScore(NamedTuple):
    """The errors of a set of segments."""

    title: str
    segments: int
    counts: Counts


def score(
    reference: Reference,
    hypothesis: Sequence[TimedWord],
    *,
    rules: str | os.PathLike[str] | None = None,
) -> list[SetScore]:
    """Counts the word errors of time-marked words as NIST's sclite does, overall and by test set.

    Args:
        reference: segments; those marked as ignored are skipped, with their hypothesis words.
        hypothesis: words, in any order.
        rules: a ``.glm`` file.

    Returns:
        All segments first, then the sets: those for whose labels the reference has titles, or, if
        it has none, SWB and CH by the names of recordings in Hub5'00.

    Raises:
        ValueError: if a text has unbalanced braces or parentheses, or the rules cannot be read.

    Example:
        >>> from gossamer.speech.corpora.sclite import Reference, Segment, TimedWord
        >>> from gossamer.speech.scoring import score
        >>> said = Segment("call", "A", "anna", 0.0, 2.0, (), "{ OK / OKAY } (UH) THANKS")
        >>> heard = [TimedWord("call", "A", 0, 1, "okay"), TimedWord("call", "A", 1, 1, "tanks")]
        >>> (overall,) = score(Reference([said], titles={}), heard)
        >>> overall.counts
        Counts(words=3, substitutions=1, deletions=0, insertions=0)
    """
    prepare = _preparation("reference", rules), _preparation("hypothesis", rules)
    counts: list[tuple[Segment, Counts]] = []
    for segment, words in assign_words(reference.segments, hypothesis):
        text = " ".join(prepare[1](word.text) for word in words)
        try:
            counts.append((segment, count_errors(prepare[0](segment.text), text)))
        except ValueError as error:
            raise ValueError(
                f"reference of {segment.recording} {segment.channel}, {segment.start:g} s: {error}"
            ) from None
    sets: dict[str, list[Counts]] = collections.defaultdict(list)
    prefixes = _PREFIXES if is_hub5(reference) else {}
    for segment, count in counts:
        for title in _titles(segment, reference.titles, prefixes):
            sets[title].append(count)
    order = [OVERALL, *_PREFIXES.values(), *reference.titles.values()]
    return [
        SetScore(title, len(sets[title]), total(sets[title]))
        for title in dict.fromkeys(order)
        if title in sets
    ]


def is_hub5(reference: Reference) -> bool:
    """Whether a reference is that of Hub5'00, by the names of its recordings."""
    return all(_HUB5.fullmatch(segment.recording) for segment in reference.segments)


def assign_words(
    segments: Sequence[Segment], words: Sequence[TimedWord]
) -> list[tuple[Segment, list[TimedWord]]]:
    """Assigns each word to the first segment of its channel that ends after the word's midpoint.

    Words after the last segment go to that one; ignored segments are dropped with their words.

    Args:
        segments: of any number of recordings.
        words: the hypothesis; words of recordings or channels without segments are left out.

    Returns:
        The scored segments with their words, sorted by recording, channel and time.
    """
    channels: dict[tuple[str, str], list[Segment]] = collections.defaultdict(list)
    for segment in segments:
        channels[channel_of(segment)].append(segment)
    words_by_channel: dict[tuple[str, str], list[TimedWord]] = collections.defaultdict(list)
    for word in words:
        words_by_channel[channel_of(word)].append(word)
    result = []
    for channel in sorted(channels):
        ordered = sorted(channels[channel], key=lambda segment: segment.start)
        ends = [segment.end for segment in ordered]
        groups: list[list[TimedWord]] = [[] for _ in ordered]
        place = 0
        for word in sorted(words_by_channel[channel], key=lambda word: word.start):
            following = bisect.bisect_right(ends, word.start + word.duration / 2)
            place = min(max(place, following), len(ordered) - 1)  # none goes back
            groups[place].append(word)
        result += zip(ordered, groups, strict=True)
    return [(segment, group) for segment, group in result if not segment.is_ignored]


def channel_of(of: Segment | TimedWord) -> tuple[str, str]:
    """The recording and channel, in lower case."""
    return of.recording.lower(), of.channel.lower()


def _titles(segment: Segment, titles: dict[str, str], prefixes: dict[str, str]) -> list[str]:
    """The sets of a segment, each once."""
    if titles:
        # As in sclite, case is no matter: Hub5'00 declares SW, and its segments say sw.
        by_label = {label.lower(): title for label, title in titles.items()}
        names = [by_label[x] for x in map(str.lower, segment.labels) if x in by_label]
    else:
        names = [name for start, name in prefixes.items() if segment.recording.startswith(start)]
    return list(dict.fromkeys([OVERALL, *names]))


def _preparation(kind: str, rules: str | os.PathLike[str] | None) -> Callable[[str], str]:
    """The normalization of texts before alignment."""
    if rules is None:
        return lambda text: text
    rewrite = word_mapping.compile_rules(word_mapping.read(rules, kind))

    def prepare(text: str) -> str:
        text = rewrite(re.sub(r"([()])", r" \1 ", text))
        return re.sub(r"(?<=[^( ])-(?=[^) ])", " ", text)

    return prepare
