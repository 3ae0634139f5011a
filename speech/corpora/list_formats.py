"""Manifest formats of common corpora and toolkits.

    tables           with a header row: our own, Common Voice, Hugging Face
    JSON Lines       our own, NeMo, lhotse (see `lhotse_cuts`)
    LJSpeech         ``metadata.csv``, beside its folder ``wavs``
    Kaldi            a folder with ``wav.scp``, ``text`` and, if any, ``segments``
    LibriSpeech      a folder with ``*.trans.txt`` anywhere below

Each is converted to the same columns, see `manifest_file`.

A list is a manifest. `TableRules` is the version of the parsing rules, which a run keeps from its
start; its properties say which behaviors that version has. Reports go to standard error.
"""

import contextlib
import contextvars
import functools
import html
import json
import os
import pathlib
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from ...core.files import folder_walk, table_file, table_source, text_file
from ...core.files.table_rules import CURRENT_RULES, TableRules, fold_split
from .. import suffixes
from . import kaldi_commands, lhotse_cuts

Columns = dict[str, Any]  # by name, without empty ones
Lines = Iterable[tuple[int, Columns | ValueError]]  # by number in the file, from 1

COLUMNS = (
    "audio",
    "name",
    "text",
    "split",
    "start",
    "end",
    "channel",
    "speaker",
    "duration",
    "language",
)
ALIASES = {
    "audio_filepath": "audio",
    "file_name": "audio",
    "path": "audio",
    "wav": "audio",
    "sentence": "text",
    "transcript": "text",
    "transcription": "text",
    "offset": "start",
    "client_id": "speaker",
    "speaker_id": "speaker",
}
JSON = (".jsonl", ".json", ".jsonl.gz")
_PEEKED_BYTES = 1 << 16  # hundreds of lines, which suffice to tell the format of a list
_TITLE_LINES = 20  # of titles and comments that may stand above a header
_TIMES = ("start", "end", "duration")
# Columns that are normalized to Unicode NFC. Paths must keep the form that they have on the disk.
_WORDS = ("text", "speaker")
_ENTITY = re.compile(r"&#?\w{1,32};")  # of HTML, which subtitles leave in a transcript
# 01:02:03.5 or 02:03.5; with a comma in subtitles, and with days from a workbook.
_CLOCK_TIME = re.compile(
    r"(?:(?P<days>\d{1,3}) days?, )?(?:(?P<hours>\d{1,3}):(?=[0-5]?\d:))?(?P<minutes>\d{1,4}):"
    r"(?P<seconds>[0-5]\d)(?:[.,](?P<fraction>\d{1,9}))?"
)
_OTHER_COMMAND = (
    "is made by a command in wav.scp, which is never run; name a file, or only decode one with "
    "sph2pipe, flac or sox."
)
_lookups: contextvars.ContextVar[set[str] | None] = contextvars.ContextVar("lookups", default=None)


@contextlib.contextmanager
def record_lookups() -> Iterator[set[str]]:
    """Yields a set that collects the paths which `open_list` looks for within the `with` block.

    These lie outside the manifest itself, such as a folder ``clips`` beside it. A cache of the
    parsed manifest depends on them too.
    """
    paths: set[str] = set()
    token = _lookups.set(paths)
    try:
        yield paths
    finally:
        _lookups.reset(token)


def _note_lookup(path: str | os.PathLike[str]) -> str:
    """Records that parsing depends on `path`, for `record_lookups`; returns it as a string."""
    if (paths := _lookups.get()) is not None:
        paths.add(os.fspath(path))
    return os.fspath(path)


def open_list(path: pathlib.Path, rules: TableRules = CURRENT_RULES) -> Lines:
    """Parses a manifest of any known format: a file or, for Kaldi and LibriSpeech, a folder.

    Args:
        path: the manifest.
        rules: the version of the manifest parsing rules; a run keeps the one it began with.

    Returns:
        The columns of each line, or its error.

    Raises:
        ValueError: if the format is unknown; the message names the cause.
    """
    if path.is_dir():
        return _open_folder(path, rules)
    if path.name.endswith(JSON):
        lines = _json_lines(path, rules)
    elif _is_ljspeech(path):
        return _ljspeech(path, rules)
    else:
        lines = table_file.read(
            path, ["text"], aliases=ALIASES, any_of=("audio", "name"), rules=rules
        )
    lines = [(number, _clean(columns, rules)) for number, columns in lines]
    parsed = [columns for _, columns in lines if isinstance(columns, dict)]
    if not path.name.endswith(JSON):
        # A spreadsheet may write times with a decimal comma.
        _convert_decimal_commas(parsed)
    # The steps below change `parsed` in place, and thus `lines`.
    if rules.follows_toolkits:
        clips = path.parent / "clips"  # where Common Voice keeps its recordings
        has_clips = os.path.isdir(_note_lookup(clips))
        for columns in parsed:
            _apply_toolkit_conventions(columns, clips if has_clips else None)
    # In a list of segments, a `duration` without a `start` counts from the recording's beginning.
    if rules.reads_lone_durations and any("start" in columns for columns in parsed):
        for columns in parsed:
            _start_at_zero(columns)
    lines = [(number, _with_end(columns)) for number, columns in lines]
    return _report_unused_columns(path, lines)


def is_list(path: pathlib.Path, lines: Sequence[str]) -> bool:
    """Tells a list of recordings from prose, by its name or by the header among its lines."""
    if path.is_dir() or path.name.endswith(JSON) or (path.suffix == ".csv" and _is_ljspeech(path)):
        return True
    for line in lines[:_TITLE_LINES]:
        # The delimiter is not known yet, so split at any of the usual ones.
        cells = (cell.strip(' "').lower().replace(" ", "_") for cell in re.split(r"[\t,;|]", line))
        columns = {ALIASES.get(cell, cell) for cell in cells}
        if "text" in columns and columns & {"audio", "name"}:
            return True
    return False


def _open_folder(path: pathlib.Path, rules: TableRules) -> Lines:
    """The lines of a folder in the format of Kaldi or LibriSpeech, or with a ``metadata.csv``."""
    if (path / "wav.scp").is_file():
        return _kaldi(path, rules)
    files = folder_walk.list_files(path)
    if transcripts := [file for file in files if file.name.endswith(".trans.txt")]:
        # `list_files` follows symbolic links to folders, and `rglob` does not. A resumed run must
        # find the rows that it began with, so linked folders count only if there is nothing else.
        outside_links = sorted(set(transcripts) & set(path.rglob("*.trans.txt")))
        lines = _librispeech(path, outside_links or transcripts, rules)
        listed = {path / columns["audio"] for _, columns in lines}
        unlisted = [file for file in files if _is_recording(file) and file not in listed]
        reason = "for no text, or as they lie in a linked folder"
        _report_left_out(path, [str(file.relative_to(path)) for file in unlisted], reason)
        return lines
    if (path / "metadata.csv").is_file():
        return open_list(path / "metadata.csv", rules)
    raise ValueError(
        f"{path}: a folder of recordings must hold Kaldi's `wav.scp` and `text`, LibriSpeech's "
        "`*.trans.txt` or a `metadata.csv`; or give a list of audio files and texts."
    )


def _is_recording(file: pathlib.Path) -> bool:
    return file.suffix.lower() in suffixes.RECORDINGS


def _report_left_out(path: pathlib.Path, names: Sequence[str], reason: str) -> None:
    """Reports how many recordings or utterances are left out, and why, if there are any."""
    if names:
        text_file.tell(path, f"{len(names)} left out {reason}, such as {names[0]:.200}.")


def _json_lines(path: pathlib.Path, rules: TableRules) -> list[tuple[int, Columns | ValueError]]:
    """The number of each line of a JSON Lines manifest, with its columns or its error.

    Errors are returned, not raised, so that the caller can skip a line or report several at once.
    """
    lines: list[tuple[int, Columns | ValueError]] = []
    cuts = []
    for number, line in enumerate(table_file.read_text(path).split("\n"), start=1):
        if not line.strip():
            continue
        try:
            record = _parse_object(line)
            if lhotse_cuts.is_cut(record, rules):  # a cut is lhotse's segment of a recording
                columns = _rename(lhotse_cuts.convert(record, rules))
                columns["audio"] = _locate(columns["audio"], path.parent)
                cuts.append(columns)
            else:
                columns = _rename(record)
                # A start that is written as null, unlike a missing one, marks a segment.
                has_null_start = any(
                    name in record and record[name] is None for name in ("offset", "start")
                )
                if has_null_start and rules.reads_lone_durations:
                    _start_at_zero(columns)
            lines.append((number, columns))
        except ValueError as error:
            lines.append((number, error))
    # Speakers who share a cut get one name, in place, so that no split separates them.
    lhotse_cuts.name_speakers(cuts)
    return lines


def _parse_object(line: str) -> Columns:
    """Parses one line of JSON Lines; raises `ValueError` unless it is a JSON object."""
    try:
        record = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"must be one JSON object ({str(error).partition(':')[0]}).") from None
    if not isinstance(record, dict):
        raise ValueError(f"must be a JSON object, got {type(record).__name__}.")
    return record


def _rename(record: Columns) -> Columns:
    """Renames other toolkits' columns to ours, such as "sentence" to "text"; drops null values.

    A column keeps its name if the line already has one with the new name.
    """
    renamed = {}
    for name, value in record.items():
        if value is None:
            continue
        our_name = ALIASES.get(name, name)
        if our_name in record:
            renamed[name] = value
        else:
            renamed[our_name] = value
    return renamed


def _apply_toolkit_conventions(columns: Columns, clips: pathlib.Path | None) -> None:
    """Maps split names to ours, unescapes HTML and reads Common Voice's columns, in place.

    `clips` is the folder of that name beside the list, if any. Common Voice keeps its recordings
    there, and lists only their names.
    """
    if isinstance(columns.get("split"), str):
        columns["split"] = fold_split(columns["split"])
    if isinstance(columns.get("text"), str):
        columns["text"] = _ENTITY.sub(lambda entity: html.unescape(entity[0]), columns["text"])
    if "locale" in columns and "language" not in columns:
        columns["language"] = columns.pop("locale")
    audio = columns.get("audio")
    if clips is None or not isinstance(audio, str) or os.path.dirname(audio):
        return
    # A bare file name lies in `clips`, unless the file is beside the manifest.
    if not os.path.exists(_note_lookup(os.path.join(clips.parent, audio))):
        columns["audio"] = f"{clips.name}/{audio}"


def _locate(audio: str, *folders: pathlib.Path) -> str:
    """Finds the audio file that a Kaldi or lhotse manifest names.

    Those toolkits resolve a path in the working directory, so that is tried first, and then each of
    `folders`. The first of these is the manifest's own, against which callers resolve the result.

    Returns:
        `audio` unchanged if the file is found in the manifest's folder or nowhere, and otherwise
        its absolute path.
    """
    beside_manifest = os.path.join(folders[0], audio)
    for folder in ("", *folders):
        candidate = _note_lookup(os.path.join(folder, audio))
        if os.path.isfile(candidate):
            return audio if candidate == beside_manifest else os.path.abspath(candidate)
    return audio


def _clean(columns: Columns | ValueError, rules: TableRules) -> Columns | ValueError:
    """Normalizes the cells of one line; an error in place of the line is passed on.

    The text and the speaker are converted to Unicode NFC, and dropped if they hold a spreadsheet's
    error such as ``#N/A``. A clock time such as "01:02.5" becomes 62.5 seconds.
    """
    if isinstance(columns, ValueError):
        return columns
    cleaned = {}
    for name, value in columns.items():
        if isinstance(value, str) and value and name in _WORDS:
            value = rules.clean(value) or None
        elif isinstance(value, str) and name in _TIMES and rules.reads_clock_times:
            clock_time = _CLOCK_TIME.fullmatch(value)
            value = _to_seconds(clock_time) if clock_time else value
        if value is not None:
            cleaned[name] = value
    return cleaned


def _to_seconds(clock_time: re.Match[str]) -> float:
    """The seconds of a match of `_CLOCK_TIME`."""
    parts = clock_time.groupdict(default="0")
    hours = 24 * int(parts["days"]) + int(parts["hours"])
    whole_seconds = 3600 * hours + 60 * int(parts["minutes"]) + int(parts["seconds"])
    # Parsed as one number, it is rounded just as the same time written in seconds.
    return float(f"{whole_seconds}.{parts['fraction']}")


def _convert_decimal_commas(lines: list[Columns]) -> None:
    """Converts decimal commas in times to points, unless some time already has a point."""
    times = [(line, name) for line in lines for name in _TIMES if isinstance(line.get(name), str)]
    if not any("." in line[name] for line, name in times):
        for line, name in times:
            line[name] = line[name].replace(",", ".")


def _start_at_zero(columns: Columns) -> None:
    """Sets a missing ``start`` to 0 in place, so that the line's ``duration`` takes effect.

    A manifest without any ``start`` lists whole recordings, with durations in any unit. In NeMo,
    a duration of 0 also means the whole recording.
    """
    if "end" not in columns and columns.get("duration", 0) not in (0, "0", "0.0"):
        columns.setdefault("start", 0.0)


def _with_end(columns: Columns | ValueError) -> Columns | ValueError:
    """Adds a missing ``end`` as ``start + duration``; errors are returned, not raised."""
    if isinstance(columns, ValueError) or "end" in columns:
        return columns
    if "start" not in columns or "duration" not in columns:
        return columns
    try:
        return columns | {"end": float(columns["start"]) + float(columns["duration"])}
    except (TypeError, ValueError, OverflowError):
        return ValueError("`start` and `duration` must be numbers of seconds.")


def _report_unused_columns(
    path: pathlib.Path, lines: list[tuple[int, Columns | ValueError]]
) -> Lines:
    """Returns `lines`, after reporting unused columns, which might hold segment boundaries."""
    names = dict.fromkeys(name for _, line in lines if isinstance(line, dict) for name in line)
    if unused := [name for name in names if name not in COLUMNS and name]:
        text_file.tell(path, f"not used: {', '.join(unused):.200}.")
    return lines


def _is_ljspeech(path: pathlib.Path) -> bool:
    """Whether a file has LJSpeech's three columns, ``name|text|normalized text``."""
    with path.open("rb") as file:
        first, following = file.readline(_PEEKED_BYTES), file.read(_PEEKED_BYTES)
    # A workbook or Parquet file is a table, and so is a file with a header such as
    # "audio|text|...".
    if table_source.is_binary(first) or first.lower().startswith(b"audio"):
        return False
    # A first line such as "Calls | March | final" is a table's title if no later line has a bar.
    is_title = bool(following.strip()) and b"|" not in following
    return first.count(b"|") == 2 and not is_title


def _ljspeech(path: pathlib.Path, rules: TableRules) -> Lines:
    """The lines of LJSpeech's ``metadata.csv``, with the last column as the text.

    Each line is ``name|text|normalized text``; one without a bar has no text. Returns the line
    numbers, each with the columns name, audio and text.
    """
    has_wavs = os.path.isdir(_note_lookup(path.parent / "wavs"))
    folder = pathlib.Path(_note_lookup(path.parent / ("wavs" if has_wavs else ".")))
    lines = table_file.read_text(path).replace("\r\n", "\n").split("\n")
    cells = [
        (number, line.split("|")) for number, line in enumerate(lines, start=1) if line.strip()
    ]
    # The list names its files without a suffix. Audio files are sorted last, so that "a.wav"
    # replaces "a.txt" in this dictionary.
    files_by_stem = {file.stem: file for file in sorted(folder.iterdir(), key=_is_recording)}
    parsed = []
    for number, (name, *texts) in cells:
        file = files_by_stem.get(name, folder / name)
        # Break hints are soft hyphens and non-breaking spaces.
        text = rules.drop_break_hints(texts[-1]) if texts else ""
        parsed.append((number, {"name": str(file), "audio": os.path.abspath(file), "text": text}))
    return parsed


def _kaldi(path: pathlib.Path, rules: TableRules) -> Lines:
    """The lines of a Kaldi folder: ``wav.scp``, ``text``, perhaps ``segments`` and ``utt2spk``."""
    recordings = _read_pairs(path / "wav.scp")
    segments = _read_pairs(path / "segments") if (path / "segments").is_file() else {}
    speakers = _read_pairs(path / "utt2spk") if (path / "utt2spk").is_file() else {}
    texts = _read_pairs(path / "text")
    untranscribed = [name for name in segments or recordings if name not in texts]
    _report_left_out(path, untranscribed, "for no text")
    parse_command = functools.cache(kaldi_commands.parse)  # A recording has many segments.
    lines = []
    for number, (name, text) in enumerate(texts.items(), start=1):
        # A line of `segments` is "recording start end [channel]". Without one, the utterance is the
        # whole recording of the same name.
        segment = segments.get(name) or name
        recording, *segment_fields = segment.split()
        source = recordings.get(recording, "")
        # Kaldi ends a shell command with "|"; such commands are not run.
        is_command = source.endswith("|")
        decoded = parse_command(source) if is_command and rules.reads_telephone_corpora else None
        if not source or (is_command and decoded is None):
            reason = "is missing in wav.scp; name a file." if not source else _OTHER_COMMAND
            lines.append((number, ValueError(f"{recording:.80} {reason}")))
            continue
        if name in segments and len(segment_fields) not in (2, 3):
            rule = "a recording, start, end and perhaps a channel"
            lines.append((number, ValueError(f"{name:.80} must have {rule} in `segments`.")))
            continue
        # Recipes keep their lists in data/NAME.
        audio = _locate(decoded.file if decoded else source, path, path / ".." / "..")
        text = rules.drop_break_hints(text)
        columns = {"name": name, "audio": audio, "text": text, "speaker": speakers.get(name, name)}
        columns |= zip(("start", "end", "channel"), segment_fields, strict=False)
        # In Kaldi, an end of -1 stands for the end of the recording.
        if re.fullmatch(r"-1(\.0*)?", columns.get("end", "")):
            del columns["end"]
        if decoded and decoded.is_mono:  # `segments` counts the channels of the command's output.
            if columns.pop("channel", "0") != "0":
                rule = "must have the channel 0 in `segments`, since its command gives only one"
                lines.append((number, ValueError(f"{name:.80} {rule}.")))
                continue
            if decoded.channel is not None:
                columns["channel"] = str(decoded.channel)
        lines.append((number, columns))
    return lines


def _librispeech(
    path: pathlib.Path, transcript_files: Iterable[pathlib.Path], rules: TableRules
) -> list[tuple[int, Columns]]:
    """The lines of LibriSpeech's ``*.trans.txt``; the speaker is the first part of a name."""
    lines = []
    for transcripts in transcript_files:
        for name, text in _read_pairs(transcripts).items():
            audio = (transcripts.parent / f"{name}.flac").relative_to(path)
            # A speaker's number precedes the chapter's and the utterance's, as in "103-1240-0000".
            speaker = re.split("[-_]", name)[0]
            text = rules.drop_break_hints(text)  # soft hyphens and non-breaking spaces
            columns = {"name": name, "audio": str(audio), "text": text, "speaker": speaker}
            lines.append((len(lines) + 1, columns))
    return lines


def _read_pairs(path: pathlib.Path) -> dict[str, str]:
    """Parses Kaldi's ``key value`` lines."""
    values, repeated = {}, []
    for line in filter(str.strip, table_file.read_text(path).split("\n")):
        key, *rest = line.split(maxsplit=1)
        if key in values:
            repeated.append(key)
        values[key] = "".join(rest).strip()
    _report_left_out(path, repeated, "for a later line of the same name")
    return values
