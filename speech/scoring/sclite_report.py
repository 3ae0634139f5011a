"""Hypotheses and references for NIST's scoring tools, with word error rates counted alike.

    reference.stm    the references, see `sclite`
    hypothesis.ctm   the time-marked hypotheses
    rules.glm        word mapping rules, if the corpus has any
    scores.tsv       errors overall and by set, see `by_set`

A manifest ``calls.tsv`` may have beside it ``calls.stm``, the reference of its test split with
alternatives and sets, and ``calls.glm``. `gossamer corpus switchboard` puts those of Hub5'00 there,
and hypotheses are then respelled to match. Otherwise the manifest's texts are the reference.

sclite folds the case of ASCII letters only, so all others are written in lower case.
"""

import collections
import os
import pathlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from ...core.files import whole_file
from ...core.guards.texts import format_tsv, one_word
from ..corpora import hub5, sclite
from ..corpora.conversations import SIDES
from ..corpora.corpus import Utterances
from ..corpora.records import Row
from ..transcript import Transcript, join_characters
from . import by_set
from .by_set import SetScore

FRAME_SECONDS = 0.04  # assumed duration of a word's last character


class Report(NamedTuple):
    """The scores of a hypothesis, and how to get them from NIST's tools."""

    scores: list[SetScore]
    command: str  # of NIST's tools, which computes these scores from the written files
    unread: int  # segments of the reference that the corpus lacks


def write(
    folder: str | os.PathLike[str],
    utterances: Utterances,
    transcripts: Sequence[Transcript],
    rows: Sequence[Row],
    *,
    source: str | os.PathLike[str] | None = None,
) -> Report:
    """Writes the files and scores.

    Args:
        folder: output folder, created if missing.
        utterances: the recordings that were transcribed.
        transcripts: their hypotheses, in the same order.
        rows: the corpus's manifest, with a row of the same name for each utterance.
        source: the manifest, which may have a reference beside it.

    Returns:
        The scores and the command of NIST's tools that gives the same.

    Raises:
        ValueError: if the reference or the rules cannot be read.
    """
    folder = pathlib.Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    segments = list_segments(utterances, rows)
    given = None if source is None else pathlib.Path(source).with_suffix(".stm")
    outputs = [folder / name for name in ("reference.stm", "rules.glm", "scores.tsv")]
    whole_file.check_not_input(outputs, [source, given, given and given.with_suffix(".glm")])
    words: list[sclite.TimedWord] = []
    rules: pathlib.Path | None = None
    if given is not None and given.is_file():
        reference = sclite.read_stm(given)
        segments = _name_channels(segments, reference, given)
        if given.with_suffix(".glm").is_file():
            rules = folder / "rules.glm"
            whole_file.write_text(rules, _lower(sclite.read_text(given.with_suffix(".glm"))))
    else:
        reference, given = sclite.Reference(segments, {}), None
    respells = given is not None and by_set.is_hub5(reference)
    for segment, transcript in zip(segments, transcripts, strict=True):
        heard = join_characters(transcript.labels)
        texts = [word.text for word in heard]
        texts = hub5.respell(texts) if respells else texts
        timed = [
            (text, word.start, word.end + FRAME_SECONDS)
            for text, word in zip(texts, heard, strict=True)
        ]
        words += sclite.place_words(timed, segment)
    written = [segment._replace(text=_lower(segment.text)) for segment in reference.segments]
    sclite.write_stm(folder / "reference.stm", reference._replace(segments=written))
    sclite.write_ctm(folder / "hypothesis.ctm", words)
    scores = by_set.score(reference, words, rules=rules)
    _write_scores(folder / "scores.tsv", scores)
    command = (
        f"sctk sclite -r {folder}/reference.stm stm -h {folder}/hypothesis.ctm ctm -F -D"
        if rules is None
        else f"sctk hubscr.pl -V -l english -h hub5 -g {rules} "
        f"-r {folder}/reference.stm {folder}/hypothesis.ctm"
    )
    return Report(scores, command, _count_unread(reference, segments))


def list_segments(utterances: Utterances, rows: Sequence[Row]) -> list[sclite.Segment]:
    """One segment per utterance, in order, named after the audio file of its row.

    A segment is a line of a reference for NIST's sclite, with times in seconds within the file.
    Channels 0 and 1 are named A and B, and each channel of a file counts as one speaker.
    """
    by_name = {row.name: row for row in rows}
    utterance_rows = [by_name[utterance.name] for utterance in utterances]
    names = _name_recordings([row.path for row in utterance_rows])
    segments = []
    for row, text, seconds in zip(
        utterance_rows, utterances.texts, utterances.seconds, strict=True
    ):
        number = row.channel or 0
        channel = SIDES[number] if number < len(SIDES) else str(number)
        start = row.start or 0.0
        name = names[row.path]
        segments.append(
            sclite.Segment(name, channel, f"{name}_{channel}", start, start + seconds, (), text)
        )
    return segments


def _name_channels(
    segments: Sequence[sclite.Segment], reference: sclite.Reference, path: pathlib.Path
) -> list[sclite.Segment]:
    """Renames the segments' channels A and B to 1 and 2, if the reference has neither letter.

    Raises `ValueError`, naming the reference's `path`, if no segment then belongs to a recording
    and channel of the reference.
    """
    if not {segment.channel.upper() for segment in reference.segments} & {*SIDES}:
        numbers = {side: str(number) for number, side in enumerate(SIDES, start=1)}
        segments = [
            segment._replace(channel=numbers.get(segment.channel, segment.channel))
            for segment in segments
        ]
    known = {by_set.channel_of(segment) for segment in reference.segments}
    if known.isdisjoint(map(by_set.channel_of, segments)):
        raise ValueError(
            f"{path}: must name recordings as their files without the ending, and channels A and B "
            f"or 1 and 2, as {segments[0].recording} {segments[0].channel}; it names none of the "
            "transcribed ones."
        )
    return list(segments)


def _count_unread(reference: sclite.Reference, segments: Sequence[sclite.Segment]) -> int:
    """Counts the scored reference segments that no transcribed utterance overlaps."""
    read = collections.defaultdict(list)
    for segment in segments:
        read[by_set.channel_of(segment)].append(segment)
    return sum(
        not any(
            other.start < segment.end and segment.start < other.end
            for other in read[by_set.channel_of(segment)]
        )
        for segment in reference.segments
        if segment.text and not segment.is_ignored
    )


def _lower(text: str) -> str:
    """A text whose letters outside of ASCII are in lower case."""
    return (
        text if text.isascii() else re.sub(r"[^\x00-\x7f]+", lambda match: match[0].lower(), text)
    )


def _name_recordings(paths: Sequence[pathlib.Path]) -> dict[pathlib.Path, str]:
    """File stems, or relative paths where stems collide, without spaces."""
    different = list(dict.fromkeys(paths))
    names = {path: one_word(path.stem) for path in different}
    if len(set(names.values())) == len(names):
        return names
    parent = os.path.commonpath([path.parent for path in different])
    parts = {path: path.relative_to(parent).as_posix() for path in different}
    return {path: one_word(name.replace("/", "_")) for path, name in parts.items()}


def _write_scores(path: pathlib.Path, scores: Sequence[SetScore]) -> None:
    """Writes a TSV table with the counts and the word error rate, a fraction, of each set."""
    header = ("set", "segments", "words", "substitutions", "deletions", "insertions", "wer")
    lines = [header]
    lines += [
        (score.title, str(score.segments), *map(str, score.counts), f"{score.counts.rate:.4f}")
        for score in scores
    ]
    whole_file.write_text(path, format_tsv(lines))
