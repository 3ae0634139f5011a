"""Manifests: lists of recordings with transcripts.

Columns: ``audio`` (or ``name``, from which a suffix makes the path), ``text``, and optionally
``name``, ``split``, ``start`` and ``end`` in seconds or as ``00:01:02.5``, and ``channel``, from 0;
`list_formats` loads those of other toolkits.  Every line is checked before any recording is opened.
Lines without a text are left out with a note.

Lines without a split are divided by speakers where there are three or more, else by files, else one
by one: a fifth is held out for dev and test, and the largest group goes to train. Runs of release
0.1.0 divide by a hash of the text.

`Columns` are the raw cells of one line by name, and a `Row` is that line once checked. `TableRules`
is the version of the parsing rules, which a run keeps from its start. English rules are the text
normalization for English, which keeps only the letters a to z. Marks are non-speech annotations
such as ``[noise]``.
"""

import collections
import contextlib
import hashlib
import io
import os
import pathlib
import re
from collections.abc import Sequence
from typing import Any, Literal

from ...core.files.table_rules import CURRENT_RULES, TableRules
from ...core.files.text_file import NAMED, name_lines, tell
from .. import _written
from ..languages import find_code
from ..text import INVISIBLE, Vocabulary, has_numerals, normalize, remove_marks
from . import english_rules
from .list_formats import Columns, Lines, open_list
from .records import SPLITS, Row

SplitBy = Literal["speakers", "texts"]
MIXED = "mul"  # the code of ISO 639-2 for several languages
_MARKS_UP_TO_0_12 = re.compile(r"\[[^]]{0,500}+\]|<[^>]{0,500}+>|\{[^}]{0,500}+\}|\(\w+\)")


class ManifestError(ValueError):
    """An unusable manifest or line; the message names both and the remedy."""


def read(
    path: str | os.PathLike[str],
    *,
    language: str | None,
    split_seed: int,
    vocabulary: Vocabulary | None = None,
    audio_suffix: str | None = None,
    skipped: list[str] | None = None,
    split_by: SplitBy = "texts",
    unsplit: list[str] | None = None,
    speakers: dict[str, str] | None = None,
    written: dict[str, Columns] | None = None,
    rules: TableRules = CURRENT_RULES,
) -> list[Row]:
    """Loads a manifest.

    Args:
        path: a file or folder in any format of `list_formats`.
        language: of all lines, see ``text.normalize``; with `MIXED` each line has its own. None
            follows the column ``language``, and without one stands for English.
        split_seed: seed of the hash that splits lines without a ``split``.
        vocabulary: characters that texts may have; any if ``None``.
        audio_suffix: makes a path of a name when there is no column ``audio``.
        skipped: collects the errors of unusable lines, which are dropped; ``None`` raises.
        split_by: keeps speakers (or recordings) or equal texts together, where ``split`` is absent.
        unsplit: collects the names of the lines without a ``split``.
        speakers: collects the manifest's speakers, by utterance name.
        written: collects the columns as the manifest has them, by utterance name.
        rules: the version of the manifest parsing rules; a run keeps the one it began with.

    Returns:
        One row per usable line. A repeated name gets its start time, line number or both appended.

    Raises:
        ManifestError: if the file is missing, empty or of unknown format, or a line is unusable.
    """
    path = pathlib.Path(path)
    language = language or find_language(path, rules) or "en"
    rows: list[Row] = []
    # By the index of each row without a split: its speaker, file and name, for `_hold_out`.
    groups: dict[int, tuple[str, str, str]] = {}
    names: set[str] = set()
    faults: list[str] = []
    untranscribed: list[int] = []
    changed_texts: dict[int, str] = {}  # by line number; English rules may have damaged them
    for number, columns in open_lines(path, rules):
        if lacks_text(columns):
            untranscribed.append(number)
        try:
            if isinstance(columns, ValueError):
                raise columns
            if audio_suffix is not None:
                columns.setdefault("audio", f"{columns['name']}{audio_suffix}")
            row_language = choose_language(columns, language)
            row = make_row(path, number, columns, row_language, rules)
            if vocabulary is not None:
                check_letters(row.text, vocabulary)
        except ValueError as error:
            faults.append(f"line {number}: {error}")
            continue
        if row_language == "en" and _may_be_damaged(columns["text"], read_language(columns)):
            changed_texts[number] = remove_marks(columns["text"])
        if row.name in names:
            row = _rename_duplicate(row, number, names)
        names.add(row.name)
        if speakers is not None and columns.get("speaker"):
            speakers[row.name] = str(columns["speaker"])
        if written is not None:
            written[row.name] = columns
        if not row.split:
            audio = columns["audio"]
            groups[len(rows)] = (str(columns.get("speaker") or audio), audio, row.name)
        rows.append(row)

    _report_faults(path, faults, untranscribed, skipped, has_rows=bool(rows))
    english_rules.log_changes(path, changed_texts)

    if split_by == "texts":
        splits = [_choose_split(rows[index].text, split_seed) for index in groups]
    else:
        splits = _hold_out(list(groups.values()), split_seed)
    for index, split in zip(groups, splits, strict=True):
        rows[index] = rows[index]._replace(split=split)
    if unsplit is not None:
        unsplit += [rows[index].name for index in groups]
    return rows


def check_letters(text: str, vocabulary: Vocabulary) -> None:
    """Raises `ValueError` if a normalized text has a character that the model cannot output."""
    if not (unknown := vocabulary.unknown(text)):
        return
    word = next((word for word in text.split() if vocabulary.unknown(word)), text)
    remedy = "write it in words, as it was spoken" if has_numerals(word) else "correct it"
    raise ValueError(
        f"`text` has {unknown!r}, which is none of the letters {''.join(vocabulary.characters)!r} "
        f"of the model's `vocabulary`, as in {word!r:.40}; {remedy}, or leave the row out."
    )


def _rename_duplicate(row: Row, line_number: int, taken_names: set[str]) -> Row:
    """Makes a row's name unique, by appending its start time and, if need be, its line number.

    Segments of one file have the same default name. A second "a.wav" that starts at 2.5 s becomes
    "a.wav@2.5"; without a start, in line 7, it becomes "a.wav:7".
    """
    name = row.name
    if row.start is not None:
        name = f"{name}@{row.start:g}"
    while name in taken_names:
        name = f"{name}:{line_number}"
    return row._replace(name=name)


def _report_faults(
    path: pathlib.Path,
    faults: Sequence[str],
    untranscribed: Sequence[int],
    skipped: list[str] | None,
    *,
    has_rows: bool,
) -> None:
    """Raises `ManifestError` for a manifest's unusable lines, or adds them to `skipped`.

    Args:
        path: the manifest.
        faults: a message for each unusable line, including those without a text.
        untranscribed: the numbers of the lines without a text. These alone only cause a notice.
        skipped: receives the messages, if the caller skips unusable lines; otherwise None.
        has_rows: whether any line is usable. If none is, that is always an error.
    """
    if not has_rows and not faults:
        raise ManifestError(f"{path}: holds no usable line; add an audio path and a text.")
    if skipped is not None:
        skipped += [f"{path}, {fault}" for fault in faults]
        if not has_rows:
            raise ManifestError(f"{_join_faults(path, faults)} The list holds no usable line.")
        return
    has_other_faults = len(faults) > len(untranscribed)
    if not has_rows or has_other_faults:
        raise ManifestError(_join_faults(path, faults))
    report_untranscribed(path, untranscribed)


def find_language(path: str | os.PathLike[str], rules: TableRules = CURRENT_RULES) -> str | None:
    """Returns the code in a manifest's column ``language``, `MIXED` for several, or None for none.

    An unreadable manifest has none. Its faults and notices are left to `read`.
    """
    try:
        with contextlib.redirect_stderr(io.StringIO()):  # discards the parser's notices
            lines = open_lines(pathlib.Path(path), rules)
            codes = {read_language(columns) for _, columns in lines if isinstance(columns, dict)}
    except (ValueError, OSError):
        return None
    codes.discard("")
    return MIXED if len(codes) > 1 else next(iter(codes), None)


def read_language(columns: Columns) -> str:
    """Returns the code of the language that a line states; empty if it states none."""
    return find_code(str(columns.get("language") or ""))


def choose_language(columns: Columns, language: str) -> str:
    """Returns a line's language: the manifest's `language`, or its own if that is `MIXED`."""
    if language != MIXED:
        return language
    return read_language(columns) or MIXED


def _may_be_damaged(text: str, stated_language: str) -> bool:
    """Whether English normalization may corrupt a text that is not labeled as English.

    `stated_language` is the code in the line's column ``language``, or empty. With a code, any
    difference from that language's normalization counts, such as digits spelled in English. Without
    one, only changed letters count, as in "schön" to "schon".
    """
    if stated_language == "en":
        return False
    text = remove_marks(text)
    if stated_language:
        return normalize(text) != normalize(text, language=stated_language)
    return english_rules.loses_letters(text)


def lacks_text(columns: Columns | ValueError) -> bool:
    """Whether a line of `list_formats.open_list` has no text, or an empty one."""
    return isinstance(columns, dict) and columns.get("text", "") == ""


def report_untranscribed(path: str | os.PathLike[str], numbers: Sequence[int]) -> None:
    """Prints to standard error the lines that are left out for lack of a text, if any."""
    if numbers:
        tell(path, f"left out for no text: {name_lines(numbers)}.")


def _join_faults(path: pathlib.Path, faults: Sequence[str]) -> str:
    """One message of the first few faulty lines, which counts the others."""
    more = f"; and {len(faults) - NAMED} more lines." if len(faults) > NAMED else "."
    named = "; ".join(fault.removesuffix(".") for fault in faults[:NAMED])
    return f"{path}, {named}{more}"


def open_lines(path: pathlib.Path, rules: TableRules = CURRENT_RULES) -> Lines:
    """The lines of a manifest of any format."""
    if not path.exists():
        raise ManifestError(
            f"{path}: there is no such file; correct the path (`--data` of a command), or make "
            "it with `gossamer corpus` (see docs/data.md)."
        )
    try:
        return open_list(path, rules)
    except ValueError as error:
        raise ManifestError(str(error)) from None


def make_row(
    path: pathlib.Path,
    number: int,
    columns: Columns,
    language: str,
    rules: TableRules = CURRENT_RULES,
) -> Row:
    """Checks the columns of line `number` of the manifest at `path`, and makes a `Row` of them.

    The text is normalized for `language`, and a relative audio path starts at the manifest's
    folder. The split is "" if the line names none. Raises `ValueError` for an unusable column.
    """
    for column in ("audio", "text"):
        if not isinstance(columns.get(column), str):
            cell = columns.get(column)
            raise ValueError(f"`{column}` must be text, got {cell!r:.80}; fill it in.")
    text = make_target(columns["text"], language, rules)
    if not text:
        cell = columns["text"]
        if english_rules.loses_letters(remove_marks(cell)):
            raise ValueError(
                f"`text` must hold words, but English rules keep nothing of {cell!r:.80}; "
                f"{english_rules.REMEDY}."
            )
        raise ValueError(f"`text` must hold words, got {cell!r:.80}; leave the line out.")
    split = columns.get("split") or ""
    if split and split not in SPLITS:
        raise ValueError(f"`split` must be one of {', '.join(SPLITS)}, got {split!r:.80}.")
    return Row(
        name=str(columns.get("name") or columns["audio"]),
        split=split,
        path=(path if path.is_dir() else path.parent) / columns["audio"],
        start=_parse_seconds(columns, "start"),
        end=_parse_seconds(columns, "end"),
        text=text,
        source=f"{path}, line {number}",
        channel=_parse_channel(columns.get("channel")),
    )


def make_target(text: str, language: str, rules: TableRules) -> str:
    """Returns a transcript's training target by `rules`, so that a resumed run keeps its texts."""
    if rules.keeps_numerals:
        return _written.make_target(text, language)
    return normalize_as_before(remove_marks_by_rules(text, rules), language, rules)


def remove_marks_by_rules(text: str, rules: TableRules) -> str:
    """Removes what the release of `rules` took for non-speech annotations."""
    return remove_marks(text) if rules.keeps_numerals else _MARKS_UP_TO_0_12.sub(" ", text)


def normalize_as_before(text: str, language: str, rules: TableRules) -> str:
    """Normalizes a text for a run of release 0.12.0 or earlier, which spelled out all numerals."""
    # Under older rules, an invisible character such as a soft hyphen splits its word.
    if not rules.ignores_soft_hyphens:
        text = INVISIBLE.sub(" ", text)
    if not rules.reads_numerals:  # "25" is "two five"
        return normalize(text, language=language)
    units = _written.split(text, language, reads_symbols=False)
    return " ".join(readings[0] for _, readings in units)


def _parse_seconds(columns: Columns, column: str) -> float | None:
    """The time in a column, None if it is empty; raises `ValueError` if it is no time."""
    value = columns.get(column)
    if value is None:
        return None
    try:
        seconds = float(value)
    except (TypeError, ValueError, OverflowError):
        seconds = -1.0  # fails the range check below
    if not 0 <= seconds < float("inf"):
        raise ValueError(
            f"`{column}` must be a number of seconds >= 0, or a time as 00:01:02.5, got "
            f"{value!r:.80}."
        )
    return seconds


def _parse_channel(value: Any) -> int | None:
    """Returns the index in a ``channel`` cell, or None; raises `ValueError` if it is no index."""
    if value is None:
        return None
    if not re.fullmatch("[0-9]{1,9}", str(value)):
        raise ValueError(f"`channel` must be a whole number >= 0, got {value!r:.80}.")
    return int(value)


def _choose_split(text: str, seed: int) -> str:
    """Train, dev or test with probability 0.8, 0.1, 0.1, by a hash of the text."""
    tenth = 10 * _hash(seed, text) // 2**64  # the hash has 64 bits, so this is uniform in 0..9
    return {0: "test", 1: "dev"}.get(tenth, "train")


def _hold_out(lines: Sequence[tuple[str, ...]], seed: int) -> list[str]:
    """Returns the split of each line; about a fifth is held out, half for test and half for dev.

    Each line is given as (speaker, file, utterance name). Lines are grouped by the first of these
    fields that has at least three distinct values. Whole groups are held out, the smallest first,
    so that no held-out speaker or file occurs in training. The largest group is always trained on.
    Of three speakers with 6, 2 and 2 lines, one of the last two gives the test and the dev line.
    """
    splits = ["train"] * len(lines)
    if len(lines) < 3:
        return splits
    fields = zip(*lines, strict=True)  # all speakers, all files, all utterance names
    group_of_line = next(values for values in fields if len(set(values)) >= 3)
    group_sizes = collections.Counter(group_of_line)

    def sort_key(index: int) -> tuple[int, int, int]:
        """Puts small groups first; hashes shuffle groups of equal size, and each group's lines."""
        group, utterance_name = group_of_line[index], lines[index][-1]
        return group_sizes[group], _hash(seed, group), _hash(seed, utterance_name)

    order = sorted(range(len(lines)), key=sort_key)
    sorted_groups = [group_of_line[index] for index in order]

    num_held_out = max(2, len(lines) // 5)  # at least one line each for dev and test
    # Extend the held-out part to the end of its last group, but never into the largest group.
    while (
        sorted_groups[num_held_out] == sorted_groups[num_held_out - 1]
        and num_held_out < len(lines) - 1
    ):
        num_held_out += 1
    largest_group = sorted_groups[-1]
    num_held_out = min(num_held_out, len(lines) - group_sizes[largest_group])
    for rank, index in enumerate(order[:num_held_out]):
        splits[index] = "test" if rank < num_held_out // 2 else "dev"
    return splits


def _hash(seed: int, name: str) -> int:
    """A 64-bit hash."""
    digest = hashlib.sha256(f"{seed}:{name}".encode(errors="surrogatepass")).digest()
    return int.from_bytes(digest[:8], "big")
