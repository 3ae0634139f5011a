"""Cuts of the toolkit lhotse, as the columns of a manifest.

A cut is a part of a recording. Its supervisions are transcribed spans, each with its speaker and
language, and with times from the start of the cut. By default, lhotse keeps every supervision that
touches a cut, with its whole text.
"""

import os
from collections.abc import Sequence
from typing import Any

from ...core.files.table_rules import TableRules

Record = dict[str, Any]  # a JSON object

# By which times may differ and count as equal. Corpora round them to 10 ms; no word is this short.
_TOLERANCE_SECONDS = 0.025


def is_cut(record: Record, rules: TableRules) -> bool:
    """Tells whether a line of a manifest is a cut: of one recording, or mixed from several."""
    is_mixed = rules.follows_toolkits and record.get("type") == "MixedCut"
    return is_mixed or ("supervisions" in record and "recording" in record)


def convert(cut: Record, rules: TableRules) -> Record:
    """Returns the columns of a cut. Its ``speaker`` is a list, which `name_speakers` settles.

    Raises:
        ValueError: if the cut is malformed, or its file and times do not give just its words.
    """
    if "recording" not in cut:
        raise ValueError("it is mixed or padded; take the cuts before that.")
    try:
        transforms = {entry["name"] for entry in cut["recording"].get("transforms") or ()}
        if transforms & {"Speed", "Tempo"}:
            raise ValueError("its times are those of another speed; take the cuts before that.")
        source, channel = _find_source(cut)
        start = cut.get("start", 0.0)
        columns = {
            "name": cut["id"],
            "audio": os.fspath(source),  # which refuses any other type
            "start": start,
            "end": start + cut["duration"],
            "channel": channel,
        }
        supervisions = sorted(cut["supervisions"], key=lambda entry: entry.get("start", 0))
        if rules.follows_toolkits:
            supervisions = _choose_own(supervisions, cut["duration"])
            columns["speaker"] = _list_values(supervisions, "speaker") or None
            columns["language"] = next(iter(_list_values(supervisions, "language")), None)
        return columns | {"text": " ".join(entry.get("text") or "" for entry in supervisions)}
    except (KeyError, IndexError, TypeError, AttributeError, OverflowError) as error:
        fault = f"has no {error}" if isinstance(error, KeyError) else "has a field of another type"
        raise ValueError(f"must be a cut of lhotse, but {fault}; export it again.") from None


def name_speakers(cuts: Sequence[Record]) -> None:
    """Gives each converted cut one ``speaker``, in place.

    Speakers who share a cut count as one, under the first of their names. Otherwise a cut could
    bring a held-out speaker into training.
    """
    spoken = [cut for cut in cuts if cut.get("speaker")]
    groups: dict[str, set[str]] = {}  # by speaker; all members share one set
    for cut in spoken:
        largest, *others = sorted(
            (groups.setdefault(speaker, {speaker}) for speaker in cut["speaker"]),
            key=len,
            reverse=True,
        )
        for other in others:
            if other is not largest:
                largest |= other
                groups |= dict.fromkeys(other, largest)
    names: dict[str, str] = {}
    for speaker in sorted(groups):
        if speaker not in names:
            names |= dict.fromkeys(groups[speaker], speaker)
    for cut in spoken:
        cut["speaker"] = names[cut["speaker"][0]]


def _choose_own(supervisions: list[Record], duration: float) -> list[Record]:
    """The supervisions whose texts make the transcript of a cut of `duration` seconds.

    A cut that was trimmed to a supervision has that one alone; whoever else is heard has cuts of
    their own. Otherwise all count, and a `ValueError` refuses one that is partly outside.
    """
    filling, is_cut_off = [], False
    for supervision in (entry for entry in supervisions if entry.get("text")):
        start = supervision.get("start", 0)
        if "duration" not in supervision:  # not by lhotse itself
            return supervisions
        excess_before, excess_after = -start, start + supervision["duration"] - duration
        if max(abs(excess_before), abs(excess_after)) <= _TOLERANCE_SECONDS:
            filling.append(supervision)
        is_cut_off |= max(excess_before, excess_after) > _TOLERANCE_SECONDS
    if is_cut_off and not filling:
        raise ValueError(
            "a supervision reaches beyond the cut, so its text has words that are not in the "
            "audio; make the cuts by lhotse's `trim_to_supervisions(keep_overlapping=False)`."
        )
    return filling or supervisions


def _list_values(supervisions: Sequence[Record], key: str) -> list[str]:
    return [str(entry[key]) for entry in supervisions if entry.get(key) not in (None, "")]


def _find_source(cut: Record) -> tuple[str, int | None]:
    """The audio file of a lhotse cut, and the cut's channel within it; None if the file is mono.

    lhotse numbers channels across all files (sources) of a recording. Raises `ValueError` unless
    the cut has one channel, and that is in a file.
    """
    sources = cut["recording"]["sources"]
    channels = _as_set(cut.get("channel", sources[0].get("channels", 0)))
    # A cut of several channels is usable if all its transcribed spans are in the same one.
    if len(channels) > 1:
        channels = set().union(
            *(_as_set(supervision.get("channel", 0)) for supervision in cut["supervisions"])
        )
    if len(channels) != 1:
        raise ValueError("must be a cut of one channel; split it by lhotse's `to_mono`.")
    (channel,) = channels
    for source in sources:
        if channel in (source_channels := source.get("channels", [channel])):
            if (kind := source.get("type", "file")) != "file":
                raise ValueError(f"its sound must be in a file, got {kind!r:.40}; save it as one.")
            is_mono = len(source_channels) == 1
            return source["source"], None if is_mono else source_channels.index(channel)
    raise ValueError(f"no source has its channel {channel!r:.40}; export it again.")


def _as_set(channels: int | list[int]) -> set[int]:
    return set(channels) if isinstance(channels, list) else {channels}
