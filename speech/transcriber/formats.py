"""Transcript formats, written incrementally.

Each format is a function that takes a recording and yields text as soon as it is known.  Formats
with times merge the channels of a call; the others give one channel after the other.
"""

import heapq
import html
import math
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ...core.guards import texts
from .. import _cues
from ..transcript import Transcript, Word, join_pieces, join_texts
from . import terminal

PAUSE = 0.6  # s without a word that end a segment
LONGEST = 80  # characters of a segment


class Part(NamedTuple):
    """The results between two pauses of a channel."""

    channel: int  # from 1
    start: float  # s
    transcripts: list[Transcript]  # the best first
    words: list[Word]  # of the best


class _SpokenPart(Part):
    """One whose recognizer may have detected its language; `Part` has no room for that."""

    language: str | None = None


class Recording(NamedTuple):
    """A recording that is being transcribed."""

    path: Path
    name: str  # for tables of many recordings
    channels: list[Iterator[Part]]


class Segment(NamedTuple):
    """Some words of one channel without a pause between them."""

    channel: int  # from 1
    start: float  # s
    words: list[Word]

    @property
    def end(self) -> float:
        """When the last word ends, in seconds."""
        return self.words[-1].end

    @property
    def text(self) -> str:
        """The words with spaces."""
        return join_texts(word.text for word in self.words)


def segments(recording: Recording) -> Iterator[Segment]:
    """The segments of all channels, in time order."""
    merged = heapq.merge(*map(_split, recording.channels), key=_start)
    return (segment for segment in merged if segment.words)


def plain(recording: Recording, *, is_named: bool = False) -> Iterator[str]:
    """A line of text for each channel, after the path if `is_named`."""
    before = head = f"{texts.one_line(recording.path)}\t" if is_named else ""
    for part in _in_order(recording):
        if part is None:
            yield f"{before}\n" if before == head else "\n"
            before = head
        elif part.transcripts[0].text:
            yield before + part.transcripts[0].text
            before = " "


def listed(
    recording: Recording, *, times: bool, nbest: int, is_named: bool = False
) -> Iterator[str]:
    """See `terminal.format_line`; as many lines for each channel as there are hypotheses."""
    parts: list[list[Transcript]] = []
    channel = None
    for part in _in_order(recording):
        if part is not None:
            parts.append(part.transcripts)
            channel = part.channel if len(recording.channels) > 1 else None
            continue
        for transcript in join_pieces(parts, nbest):
            options = {"times": times, "scored": nbest > 1, "named": is_named}
            line = terminal.format_line(recording.path, transcript, **options, channel=channel)
            yield f"{line}\n"
        parts = []


def srt(
    recording: Recording, *, line_length: int = 42, lines: int = 2, wrap: bool = True
) -> Iterator[str]:
    """SubRip subtitles, of at most `lines` lines of `line_length` characters.

    Without `wrap`, each subtitle is a whole segment on one line.
    """
    cues = _subtitles(recording, "Channel {}:", line_length, lines, wrap=wrap)
    for number, (segment, text) in enumerate(cues, start=1):
        times = f"{_clock(segment.start, ',')} --> {_clock(segment.end, ',')}"
        yield f"{number}\n{times}\n{text.replace('-->', '->')}\n\n"  # SubRip has no escapes


def vtt(
    recording: Recording, *, line_length: int = 42, lines: int = 2, wrap: bool = True
) -> Iterator[str]:
    """WebVTT subtitles, with a voice for each of several channels.

    Each has at most `lines` lines of `line_length` characters; without `wrap`, it is a whole
    segment on one line.
    """
    for segment, text in _subtitles(recording, "", line_length, lines, wrap=wrap):
        voice = f"<v Channel {segment.channel}>" if len(recording.channels) > 1 else ""
        times = f"{_clock(segment.start)} --> {_clock(segment.end)}"
        yield f"{times}\n{voice}{html.escape(text, quote=False)}\n\n"


def tsv(recording: Recording) -> Iterator[str]:
    """Segments with times in milliseconds."""
    for segment in segments(recording):
        times = round(1000 * segment.start), round(1000 * segment.end)
        yield texts.format_tsv([(*times, segment.text, segment.channel, str(recording.path))])


def jsonl(recording: Recording) -> Iterator[str]:
    """An object for the recording, with its segments and words."""
    found, language = _collect(recording)
    line = {
        "audio": str(recording.path),
        "text": join_texts(segment.text for segment in found),
        **({"language": language} if language else {}),
        **_confidence([word for segment in found for word in segment.words]),
        "segments": [
            {
                "channel": segment.channel,
                **_times(segment),
                "text": segment.text,
                "words": [
                    {"word": word.text, **_times(word), **_confidence([word])}
                    for word in segment.words
                ],
            }
            for segment in found
        ],
    }
    yield texts.as_json(line) + "\n"


def ctm(recording: Recording) -> Iterator[str]:
    """Words as sclite reads them: recording, channel, start, duration, text, confidence."""
    name = texts.one_word(recording.name)
    for part in filter(None, _in_order(recording)):
        for word in part.words:
            confidence = "" if word.confidence is None else f" {word.confidence:.3f}"
            times = f"{word.start:.3f} {word.end - word.start:.3f}"
            yield f"{name} {part.channel} {times} {word.text}{confidence}\n"


FORMATS: dict[str, Callable[..., Iterator[str]]] = {
    "srt": srt,
    "vtt": vtt,
    "tsv": tsv,
    "jsonl": jsonl,
    "ctm": ctm,
}
HEADS = {"vtt": "WEBVTT\n\n", "tsv": "start\tend\ttext\tchannel\taudio\n"}  # once for each file
SUBTITLES = ("srt", "vtt")  # of one recording


def _collect(recording: Recording) -> tuple[list[Segment], str | None]:
    """All segments, and the language of most words if the recognizer detects it."""
    parts = [*heapq.merge(*recording.channels, key=_start)]
    languages = Counter(getattr(part, "language", None) for part in parts for _ in part.words)
    found = sorted((x for x in _split(iter(parts)) if x.words), key=_start)
    return found, max(languages, key=languages.__getitem__, default=None)


def _subtitles(
    recording: Recording, label: str, line_length: int, lines: int, *, wrap: bool
) -> Iterator[tuple[Segment, str]]:
    """The cues of all channels with their lines; `label` names a channel, if there are several."""

    def cut(parts: Iterator[Part]) -> Iterator[tuple[Segment, str]]:
        for sentence in _split(parts, math.inf):
            head = label.format(sentence.channel) if len(recording.channels) > 1 else ""
            for words, text in _cues.cut(sentence.words, head, line_length, lines):
                yield (
                    Segment(sentence.channel, words[0].start if words else sentence.start, words),
                    text,
                )

    def keep_whole(parts: Iterator[Part]) -> Iterator[tuple[Segment, str]]:
        for segment in _split(parts):
            head = label.format(segment.channel) if len(recording.channels) > 1 else ""
            yield segment, f"{head} {segment.text}" if head else segment.text

    make_cues = cut if wrap else keep_whole
    merged = heapq.merge(*map(make_cues, recording.channels), key=lambda cue: cue[0].start)
    return (cue for cue in merged if cue[0].words)


def _in_order(recording: Recording) -> Iterator[Part | None]:
    """The parts of one channel after the other, with None after each.

    Channels are decoded together: the first one's parts are yielded at once, the others buffered.
    """
    waiting: dict[int, list[Part]] = {}
    first = None
    for part in heapq.merge(*recording.channels, key=_start):
        first = first or part.channel
        if part.channel == first:
            yield part
        else:
            waiting.setdefault(part.channel, []).append(part)
    yield None
    for _, parts in sorted(waiting.items()):
        yield from parts
        yield None


def _split(parts: Iterator[Part], longest: float = LONGEST) -> Iterator[Segment]:
    for part in parts:
        yield Segment(part.channel, part.start, [])  # lets the merge advance the other channels
        words: list[Word] = []
        for word in part.words:
            length = sum(len(each.text) + 1 for each in words) + len(word.text)
            if words and (_cues.ends(words, word, PAUSE) or length > longest):
                yield Segment(part.channel, words[0].start, words)
                words = []
            words.append(word)
        if words:
            yield Segment(part.channel, words[0].start, words)


def _start(one: Part | Segment) -> float:
    return one.start


def _clock(seconds: float, point: str = ".") -> str:
    minutes, milliseconds = divmod(round(1000 * seconds), 60_000)
    hours, minutes = divmod(minutes, 60)
    whole, milliseconds = divmod(milliseconds, 1000)
    return f"{hours:02}:{minutes:02}:{whole:02}{point}{milliseconds:03}"


def _times(one: Segment | Word) -> dict[str, float]:
    return {"start": round(one.start, 3), "end": round(one.end, 3)}


def _confidence(words: list[Word]) -> dict[str, Any]:
    """The mean word confidence, if the search reports any."""
    known = [word.confidence for word in words if word.confidence is not None]
    return {"confidence": round(sum(known) / len(known), 3)} if known else {}
