"""Files for NIST's sclite: references (``.stm``) and time-marked hypotheses (``.ctm``).

    sw_4390 A sw_4390_A 12.50 15.25 <O,sw> { I'D / I WOULD } LIKE (%HESITATION) TO SEE TH-
    sw_4390 A 12.71 0.18 i'd

A line of ``.stm`` is a segment: recording, channel, speaker, start and end in seconds, the sets
that it belongs to, and the text, with alternatives in braces and optional words in parentheses. A
line of ``.ctm`` is a word: recording, channel, start and duration in seconds, text. Comment lines
``;; LABEL "sw" "Switchboard" ""`` give the sets their titles.

References:
    NIST, Scoring Toolkit (SCTK) 2.4, sclite: input file formats.
"""

import operator
import os
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ...core.files import table_file, whole_file

IGNORED = "IGNORE_TIME_SEGMENT_IN_SCORING"  # in place of a text

_IN_ORDER = operator.attrgetter("recording", "channel", "start")  # as sclite requires
_SEGMENT = re.compile(r"(\S+)\s+(\S+)\s+(\S+)\s+(\S+)\s+(\S+)(?:\s+(<[^<>\s]*>))?(?:\s+(.*))?")
_LABEL = re.compile(r';;\s*LABEL\s+"([^"]*)"\s+"([^"]*)"', re.IGNORECASE)


class Segment(NamedTuple):
    """A line of a reference."""

    recording: str
    channel: str
    speaker: str
    start: float  # s
    end: float  # s
    labels: tuple[str, ...]  # sets
    text: str

    @property
    def is_ignored(self) -> bool:
        """Whether its text, and hypothesis words in its time span, are excluded from scoring."""
        return IGNORED in self.text.upper()


class TimedWord(NamedTuple):
    """A line of a hypothesis."""

    recording: str
    channel: str
    start: float  # s
    duration: float  # s
    text: str


class Reference(NamedTuple):
    """A reference file."""

    segments: list[Segment]
    titles: dict[str, str]  # of sets, by label, in order


def read_stm(path: str | os.PathLike[str]) -> Reference:
    """Reads a ``.stm`` reference.

    Doubled parentheses and aside markers, which sclite does not accept either, are removed.

    Raises:
        ValueError: if the file cannot be read or a line is malformed.
    """
    segments: list[Segment] = []
    titles: dict[str, str] = {}
    for number, line in _read_lines(path):
        if line.startswith(";;"):
            if label := _LABEL.match(line):
                titles[label[1]] = label[2]
            continue
        match = _SEGMENT.fullmatch(line)
        try:
            if match is None:
                raise ValueError(line)
            labels = tuple(filter(None, (match[6] or "").strip("<>").split(",")))
            text = re.sub(r"<[BE]_ASIDE>", " ", match[7] or "", flags=re.IGNORECASE)
            text = " ".join(text.replace("((", "(").replace("))", ")").split())
            times = float(match[4]), float(match[5])
            segments.append(Segment(match[1], match[2], match[3], *times, labels, text))
        except ValueError:
            raise ValueError(
                f"{os.fspath(path)}, line {number}: must be `recording channel speaker start end "
                f"[<labels>] text`, got {line[:80]!r}."
            ) from None
    return Reference(segments, titles)


def write_stm(path: str | os.PathLike[str], reference: Reference) -> None:
    """Writes reference transcripts as a ``.stm`` file for NIST's scoring tool sclite.

    A comment line gives the title of each set. Then each segment has a line
    ``recording channel speaker start end <sets> text``, with times in seconds, sorted by recording,
    channel and start as sclite requires.
    """
    lines = [f';; LABEL "{label}" "{title}" "{title}"' for label, title in reference.titles.items()]
    for segment in sorted(reference.segments, key=_IN_ORDER):
        labels = f"<{','.join(segment.labels)}> " if segment.labels else ""
        head = f"{segment.recording} {segment.channel} {segment.speaker}"
        lines.append(f"{head} {segment.start:.3f} {segment.end:.3f} {labels}{segment.text}")
    _write(path, lines)


def write_ctm(path: str | os.PathLike[str], words: Iterable[TimedWord]) -> None:
    """Writes a hypothesis."""
    _write(path, format_ctm(words))


def format_ctm(words: Iterable[TimedWord]) -> list[str]:
    """The lines of a hypothesis, sorted as sclite requires."""
    ordered = sorted(words, key=_IN_ORDER)
    return [
        f"{word.recording} {word.channel} {word.start:.3f} {word.duration:.3f} {word.text}"
        for word in ordered
    ]


def place_words(words: Sequence[tuple[str, float, float]], segment: Segment) -> list[TimedWord]:
    """Adjusts word times so that sclite assigns the words to their segment, in order.

    sclite assigns a word by its midpoint. A transducer emits labels late, possibly past the end of
    the segment, and several in one frame; such words are shifted as little as possible.

    Args:
        words: text, start and end in seconds from the beginning of the segment.
        segment: the segment that they were decoded from.

    Returns:
        The words, each at least a millisecond long and none before another's start.
    """
    first, last = round(1000 * segment.start) + 1, round(1000 * segment.end) - 1
    starts: list[int] = []
    for index, (_, start, _) in enumerate(words):
        latest = last - 2 * (len(words) - index)
        earliest = starts[-1] + 2 if starts else first
        starts.append(max(earliest, min(first - 1 + round(1000 * start), latest)))
    placed = []
    for index, (text, start, end) in enumerate(words):
        following = starts[index + 1] if index + 1 < len(words) else last
        duration = max(1, min(round(1000 * (end - start)), following - starts[index]))
        placed.append(
            TimedWord(
                segment.recording, segment.channel, starts[index] / 1000, duration / 1000, text
            )
        )
    return placed


def read_text(path: str | os.PathLike[str]) -> str:
    """The text of a file in UTF-8, or else in Latin-1, in which NIST's files are written."""
    try:
        return table_file.read_text(path, otherwise="latin-1")
    except OSError as error:
        raise ValueError(f"{os.fspath(path)}: cannot be read ({error.strerror}).") from None


def _read_lines(path: str | os.PathLike[str]) -> list[tuple[int, str]]:
    """The non-empty lines, with their numbers."""
    lines = read_text(path).split("\n")
    return [(number, line.strip()) for number, line in enumerate(lines, start=1) if line.strip()]


def _write(path: str | os.PathLike[str], lines: Sequence[str]) -> None:
    whole_file.write_text(path, "".join(f"{line}\n" for line in lines))
