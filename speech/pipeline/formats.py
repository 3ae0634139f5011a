"""Transcript formats, written incrementally.

Each format is a function that takes a recording and yields text as soon as it is known. Formats
with times merge the channels of a call; the others give one channel after the other.

A `Result` holds the words and n-best list of one *piece*, a chunk of a channel's audio. A *segment*
is a run of one channel's words without a pause, and a *cue* is one subtitle. A *provisional* result
of a live stream is replaced by the next result.
"""

import heapq
import html
import math
import operator
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ...core.guards import texts
from ..transcript import Transcript, Word, join_pieces, join_texts
from . import _cues, terminal
from .engine import Result
from .options import Options

PAUSE = 0.6  # s without a word that end a segment
LONGEST = 80  # characters of a segment, at most

# The silence that ends a sentence without its mark, in seconds; rules of thumb.
_SENTENCE_PAUSE = 1.0  # of a recognizer that writes no punctuation
_PUNCTUATED_SENTENCE_PAUSE = 5.0  # of one that does, and would have written a mark
_PUNCTUATION = re.compile(r"[,.?!\u3001\u3002\uff01\uff0c\uff1f]$")

# Subtitles stay so long where there is room. Broadcasters ask for about this.
_MIN_CUE_SECONDS, _READ_CHARACTERS_PER_SECOND = 1.0, 20

_start = operator.attrgetter("start")


class Recording(NamedTuple):
    """A recording that is being transcribed."""

    path: Path
    name: str  # tells it from others in tables of many recordings
    channels: Sequence[Iterable[Result]]
    """The results of each channel, by time; reading them decodes them. A live stream has a single
    series, with the results of all channels in the order in which they are finished."""


class Segment(NamedTuple):
    """Some words of one channel without a pause between them."""

    channel: int  # counted from 1
    start: float  # s
    words: list[Word]

    @property
    def end(self) -> float:
        """When the last word ends, in seconds."""
        return self.words[-1].end

    @property
    def text(self) -> str:
        """The words, with spaces between them where their script has any."""
        return join_texts(word.text for word in self.words)

    @property
    def is_provisional(self) -> bool:
        """Whether the next segment of its stream replaces it."""
        return False


class ProvisionalSegment(Segment):
    """All words of a live stream that are not final yet."""

    __slots__ = ()

    @property
    def is_provisional(self) -> bool:
        """Always true."""
        return True


class _Cue(NamedTuple):
    """A subtitle. One without a text only marks how far its channel has been decoded."""

    channel: int
    start: float  # s
    end: float  # s
    text: str
    names_channel: bool = False  # whether there are others from which it must be told


def render(recording: Recording, options: Options, *, is_named: bool = False) -> Iterator[str]:
    """Writes a recording in the format that `options` ask for, without the header of its file.

    Args:
        recording: what to write.
        options: the format and its sizes.
        is_named: whether lines of plain text begin with the recording's path.
    """
    if options.is_listed:  # label times or an n-best list were asked for
        return listed(recording, times=options.times, nbest=options.nbest, is_named=is_named)
    if options.format == "txt" and options.stream and not options.one_line:
        return _line_per_utterance(recording, is_named=is_named)
    if options.format == "txt":
        return plain(recording, is_named=is_named)
    write = FORMATS[options.format]
    if options.format in SUBTITLES:
        sizes = {"line_length": options.line_length, "lines": options.lines, "wrap": options.wrap}
        return write(recording, **sizes, is_live=options.stream)
    return write(recording)


def complete(recording: Recording) -> Recording:
    """Decodes all channels into lists, which can be read again.

    The channels advance together, since audio that one of them has yet to read stays in memory.
    """
    channels: dict[int, list[Result]] = {}
    for result in heapq.merge(*recording.channels, key=_start):
        channels.setdefault(result.channel, []).append(result)
    return recording._replace(channels=list(channels.values()))


def collect(recording: Recording) -> tuple[list[Segment], str | None]:
    """Returns all segments in time order, and the language of most words if that is detected."""
    results = list(heapq.merge(*recording.channels, key=_start))
    votes = Counter(result.language for result in results for _ in result.words)  # one per word
    spoken = [segment for segment in _split(results) if segment.words]
    language = max(votes, key=lambda code: votes[code], default=None)
    return sorted(spoken, key=_start), language


def segments(recording: Recording) -> Iterator[Segment]:
    """Yields the segments of all channels in time order, each as soon as it is known."""
    merged = heapq.merge(*map(_split, recording.channels), key=_start)
    return (segment for segment in merged if segment.words)


def live_segments(results: Iterable[Result]) -> Iterator[Segment]:
    """Yields the segments of a live stream; a provisional result is a single one."""
    for result in results:
        if not result.is_provisional:
            yield from (segment for segment in _split([result]) if segment.words)
        elif result.words:
            yield ProvisionalSegment(result.channel, result.words[0].start, result.words)


def in_reading_order(by_time: Sequence[Segment]) -> list[Segment]:
    """Reorders the segments of several channels so that none interrupts another's sentence.

    Sentences follow each other by their start. Segments of one channel keep their order. If channel
    2 says "Yes." between channel 1's "I would like" and "a refund.", it is moved after both.
    """
    # Where the recognizer writes punctuation, only a long pause ends a sentence without a mark.
    is_punctuated = any(_PUNCTUATION.search(segment.text) for segment in by_time)
    pause = _PUNCTUATED_SENTENCE_PAUSE if is_punctuated else _SENTENCE_PAUSE
    sentences: list[list[Segment]] = []
    latest: dict[int, list[Segment]] = {}  # the last sentence of each channel
    for segment in (segment for segment in by_time if segment.words):
        sentence = latest.get(segment.channel)
        if sentence is None or _cues.ends(sentence[-1].words, segment.words[0], pause):
            sentence = []
            latest[segment.channel] = sentence
            sentences.append(sentence)
        sentence.append(segment)
    return [segment for sentence in sentences for segment in sentence]


def plain(recording: Recording, *, is_named: bool = False) -> Iterator[str]:
    """Writes a line of text for each channel, after the path and a tab if `is_named`."""
    path_prefix = f"{texts.one_line(recording.path)}\t" if is_named else ""
    has_text = False  # on the current line
    for result in _results_by_channel(recording):
        if result is None:  # the end of a channel
            yield "\n" if has_text else f"{path_prefix}\n"
            has_text = False
        elif text := result.transcripts[0].text:
            yield f" {text}" if has_text else path_prefix + text
            has_text = True


def _line_per_utterance(recording: Recording, *, is_named: bool) -> Iterator[str]:
    """Writes each result of a live stream as a line of its own, which a reader gets at once."""
    for result in recording.channels[0]:
        if result.transcripts[0].text:
            yield from plain(recording._replace(channels=[[result]]), is_named=is_named)


def listed(
    recording: Recording, *, times: bool, nbest: int, is_named: bool = False
) -> Iterator[str]:
    """Writes each channel's n-best list, with a line of `terminal.format_line` per hypothesis."""
    nbest_lists: list[list[Transcript]] = []  # of the pieces of the current channel
    channel = None
    for result in _results_by_channel(recording):
        if result is not None:
            nbest_lists.append(result.transcripts)
            channel = result.channel if len(recording.channels) > 1 else None
            continue
        # None has ended the channel: combine its pieces' lists into one.
        for transcript in join_pieces(nbest_lists, nbest):
            options = {"times": times, "scored": nbest > 1, "named": is_named}
            line = terminal.format_line(recording.path, transcript, **options, channel=channel)
            yield f"{line}\n"
        nbest_lists = []


def srt(
    recording: Recording,
    *,
    line_length: int = 42,
    lines: int = 2,
    wrap: bool = True,
    is_live: bool = False,
) -> Iterator[str]:
    """Writes SubRip subtitles, of at most `lines` lines of `line_length` characters.

    Without `wrap`, each subtitle is a whole segment on one line. With `is_live`, none waits for the
    next utterance.
    """
    cues = _subtitles(recording, "Channel {}:", line_length, lines, wrap=wrap, is_live=is_live)
    for number, cue in enumerate(cues, start=1):
        times = f"{_clock(cue.start, ',')} --> {_clock(cue.end, ',')}"
        yield f"{number}\n{times}\n{cue.text.replace('-->', '->')}\n\n"  # SubRip has no escapes


def vtt(
    recording: Recording,
    *,
    line_length: int = 42,
    lines: int = 2,
    wrap: bool = True,
    is_live: bool = False,
) -> Iterator[str]:
    """Writes WebVTT subtitles, with a voice for each of several channels.

    Each has at most `lines` lines of `line_length` characters; without `wrap`, it is a whole
    segment on one line. With `is_live`, none waits for the next utterance.
    """
    for cue in _subtitles(recording, "", line_length, lines, wrap=wrap, is_live=is_live):
        voice = f"<v Channel {cue.channel}>" if cue.names_channel else ""
        times = f"{_clock(cue.start)} --> {_clock(cue.end)}"
        yield f"{times}\n{voice}{html.escape(cue.text, quote=False)}\n\n"


def tsv(recording: Recording) -> Iterator[str]:
    """Writes a row for each segment: start and end in milliseconds, text, channel and path."""
    for segment in segments(recording):
        times = round(1000 * segment.start), round(1000 * segment.end)
        yield texts.format_tsv([(*times, segment.text, segment.channel, str(recording.path))])


def jsonl(recording: Recording) -> Iterator[str]:
    """Writes a line of JSON for the recording, with its segments and words."""
    all_segments, language = collect(recording)
    line = {
        "audio": str(recording.path),
        "text": join_texts(segment.text for segment in in_reading_order(all_segments)),
        **({"language": language} if language else {}),
        **_confidence([word for segment in all_segments for word in segment.words]),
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
            for segment in all_segments
        ],
    }
    yield texts.as_json(line) + "\n"


def ctm(recording: Recording) -> Iterator[str]:
    """Writes words as sclite reads them: recording, channel, start, duration, text, confidence."""
    name = texts.one_word(recording.name)
    for result in filter(None, _results_by_channel(recording)):  # without the channels' end marks
        for word in result.words:
            confidence = "" if word.confidence is None else f" {word.confidence:.3f}"
            times = f"{word.start:.3f} {word.end - word.start:.3f}"
            yield f"{name} {result.channel} {times} {word.text}{confidence}\n"


FORMATS: dict[str, Callable[..., Iterator[str]]] = {
    "srt": srt,
    "vtt": vtt,
    "tsv": tsv,
    "jsonl": jsonl,
    "ctm": ctm,
}
HEADS = {"vtt": "WEBVTT\n\n", "tsv": "start\tend\ttext\tchannel\taudio\n"}  # begin a file
SUBTITLES = ("srt", "vtt")  # formats whose file holds only one recording


def _subtitles(
    recording: Recording, label: str, line_length: int, lines: int, *, wrap: bool, is_live: bool
) -> Iterator[_Cue]:
    """Returns the cues of all channels in time order.

    Args:
        recording: what to subtitle.
        label: begins each text if there are several channels; its ``{}`` becomes the number.
        line_length: most characters of a line.
        lines: most lines of a cue.
        wrap: whether to fit cues to these sizes, and show each long enough to be read. Otherwise
            a cue is a whole segment on one line.
        is_live: whether a cue must be returned without waiting for the next utterance.
    """
    channels_with_words: set[int] = set()  # a live stream may reveal a second one late

    def split_into_cues(results: Iterable[Result]) -> Iterator[_Cue]:
        """Yields the cues of one channel, each lasting from its first word to its last."""
        max_characters = math.inf if wrap else LONGEST  # with `wrap`, `_cues.cut` sets the limit
        for segment in _split(results, max_characters=max_characters):
            channel = segment.channel
            if not segment.words:
                # An empty cue lets the merge by time go on while this channel is silent.
                yield _Cue(channel, segment.start, segment.start, "")
                continue
            channels_with_words.add(channel)
            names_channel = len(recording.channels) > 1 or len(channels_with_words) > 1
            channel_prefix = label.format(channel) if names_channel else ""
            if wrap:
                for words, text in _cues.cut(segment.words, channel_prefix, line_length, lines):
                    yield _Cue(channel, words[0].start, words[-1].end, text, names_channel)
            else:
                text = f"{channel_prefix} {segment.text}".lstrip()
                yield _Cue(channel, segment.start, segment.end, text, names_channel)

    def cues_of(results: Iterable[Result]) -> Iterator[_Cue]:
        """Returns the cues of one channel; with `wrap`, short ones last long enough to be read."""
        if not wrap:
            return split_into_cues(results)
        if not is_live:
            return _extend_to_reading_time(split_into_cues(results), last_room=math.inf)
        # The next utterance may begin at any time, so the last cue of each stays as it is.
        return (
            cue
            for result in results
            for cue in _extend_to_reading_time(split_into_cues([result]), last_room=0.0)
        )

    merged = heapq.merge(*map(cues_of, recording.channels), key=_start)
    return (cue for cue in merged if cue.text)


def _extend_to_reading_time(cues: Iterable[_Cue], last_room: float) -> Iterator[_Cue]:
    """Extends each cue of a channel to its reading time, but not into the next cue.

    A cue from 0 to 0.4 s that takes 1 s to read ends at 1 s, or at 0.7 s if the next begins then.
    The last cue may stay for `last_room` seconds after its words. A cue without a text is no
    subtitle: it only shows that the channel has been decoded up to its start.
    """
    pending_cue: _Cue | None = None  # too short to read; waits for the start of the next cue
    wanted_end = 0.0
    try:
        for cue in cues:
            if pending_cue is not None:
                if not cue.text and cue.start < wanted_end:
                    continue  # a real cue may still begin before `wanted_end`
                extended_end = min(wanted_end, cue.start)
                yield pending_cue._replace(end=max(pending_cue.end, extended_end))
                pending_cue = None
            reading_seconds = len(cue.text) / _READ_CHARACTERS_PER_SECOND
            wanted_end = cue.start + max(_MIN_CUE_SECONDS, reading_seconds)
            if cue.text and cue.end < wanted_end:
                pending_cue = cue
            else:
                yield cue
    except (ValueError, OSError):  # the recording is damaged here, but what came before is written
        if pending_cue is not None:
            yield pending_cue
        raise
    if pending_cue is not None:
        yield pending_cue._replace(end=min(wanted_end, pending_cue.end + last_room))


def _results_by_channel(recording: Recording) -> Iterator[Result | None]:
    """Yields the results of one channel after the other, with None at the end of each channel.

    Channels are decoded together: results of the first are yielded at once, the others buffered.
    A live stream has all its channels in a single series. That is not reordered, since it may end
    at any time.
    """
    buffered: dict[int, list[Result]] = {}
    first_channel = None
    for result in heapq.merge(*recording.channels, key=_start):
        first_channel = first_channel or result.channel
        if result.channel == first_channel or len(recording.channels) == 1:
            yield result
        else:
            buffered.setdefault(result.channel, []).append(result)
    yield None
    for channel in sorted(buffered):
        yield from buffered[channel]
        yield None


def _split(results: Iterable[Result], max_characters: float = LONGEST) -> Iterator[Segment]:
    """Divides the words of each result into segments, at pauses, sentences and the length limit.

    An empty segment marks the start of each result. It lets a merge by time go on with the other
    channels while this one is silent.
    """
    for result in results:
        yield Segment(result.channel, result.start, [])
        words: list[Word] = []
        for word in result.words:
            characters = sum(len(earlier.text) + 1 for earlier in words) + len(word.text)
            if words and (_cues.ends(words, word, PAUSE) or characters > max_characters):
                yield Segment(result.channel, words[0].start, words)
                words = []
            words.append(word)
        if words:
            yield Segment(result.channel, words[0].start, words)


def _clock(seconds: float, point: str = ".") -> str:
    """Formats a time as ``HH:MM:SS.mmm``, with `point` before the milliseconds."""
    minutes, milliseconds = divmod(round(1000 * seconds), 60_000)
    hours, minutes = divmod(minutes, 60)
    whole_seconds, milliseconds = divmod(milliseconds, 1000)
    return f"{hours:02}:{minutes:02}:{whole_seconds:02}{point}{milliseconds:03}"


def _times(span: Segment | Word) -> dict[str, float]:
    return {"start": round(span.start, 3), "end": round(span.end, 3)}


def _confidence(words: list[Word]) -> dict[str, Any]:
    """Returns the mean word confidence, if the search reports any."""
    known = [word.confidence for word in words if word.confidence is not None]
    return {"confidence": round(sum(known) / len(known), 3)} if known else {}
