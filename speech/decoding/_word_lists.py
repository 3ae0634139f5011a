"""Files of hotwords as people have them: lines, lists with commas, tables, or JSON.

A comma may separate two entries, two columns, or the parts of a phrase, so the whole file decides.
It is a table if it has known headings or a column of numbers. Otherwise it has a phrase on each
line if commas are few, and is a list if they are many. A doubtful reading gives a warning.
Titles above the headings of a table are left out.
"""

import csv
import json
import re
from pathlib import Path
from typing import NamedTuple

from ...core.files import table_file
from ...core.guards import user_warnings

_COMMENT = re.compile(r"^\s*(#|//).*|\s#(\s.*)?$")  # but not the sign in "C#" or "Room #5"
_KEPT_COMMA = "\0"  # stands for a comma within an entry while a line is split
_NUMBER = rf"[-+]?(?:\d+(?:[.,{_KEPT_COMMA}]\d+|\.)?|\.\d+)(?:[eE][-+]\d+)?"
# A number at the end, after a tab, a comma, a semicolon or a colon. Between two digits, as in
# "1,000" and "10:30", a comma or a colon belongs to the entry.
_WEIGHT = re.compile(rf"(?:[\t;]|(?<!\d)[,:]|[,:](?=\s))\s*({_NUMBER})\s*$")
_COMMA_IN_NUMBER = re.compile(r"(?<=\d),(?=\d)")
# What follows is no entry by itself: the end of a name, or the year of a date.
_COMMA_IN_NAME = re.compile(r",(?= (?:D\.C|Inc|Ltd|LLC|Jr|Sr|Ph\.D)\b)|(?<=\d),(?= \d{4}\b)")
# The default limit of `csv`, which any reader of tables may have raised for the whole process.
_MAX_CELL_CHARACTERS = 2**17
_SEPARATOR_HINT = re.compile(r'\s*"?sep=."?[,;\t]*\s*', re.IGNORECASE)  # a first line for Excel
_MAX_TITLE_LINES = 5  # exports have a few; further down, a word such as "term" is a hotword
_QUOTED = re.compile('"[^"]*"')

# Headings of the column of hotwords. Those of the second set may be hotwords themselves.
_SURE_HEADINGS = frozenset(("hotword", "keyword", "phrase", "term"))
_WORD_HEADINGS = _SURE_HEADINGS | {"word", "name", "text", "entry"}
_WEIGHT_HEADINGS = frozenset(("weight", "boost", "score", "bias"))
_INDEX_HEADINGS = frozenset(("", "id", "index"))  # pandas leaves that of its index empty


class _Table(NamedTuple):
    """The cells of a table, by column."""

    headings: list[str] | None
    columns: list[tuple[str, ...]]


def read(path: str | Path) -> list[str]:
    """Reads the entries of a file; warns if it has weights, which are not used.

    Raises:
        ValueError: if a weight asks to suppress a word, a table does not show which cells are the
            hotwords, or the file is JSON but no list of texts.
    """
    text = table_file.read_text(path).replace(_KEPT_COMMA, "")
    if re.match(r'\s*(\[\s*[{"\[\]]|\{)', text):
        return _read_json(path, text)
    lines = [_COMMENT.sub("", line) for line in _COMMA_IN_NAME.sub(_KEPT_COMMA, text).splitlines()]
    try:
        lines = _without_titles(path, lines)
        table = _find_table(path, lines)
        entries, weights = _read_list(path, lines) if table is None else _read_table(path, table)
    except csv.Error:  # a cell beyond `_MAX_CELL_CHARACTERS`
        raise ValueError(
            f"{path}: has a line that is too long for a hotword; write a name or term on each "
            "line, or give running text as `--domain`."
        ) from None
    _check_weights(path, weights)
    return [_restore_commas(entry) for entry in entries]


def _without_titles(path: str | Path, lines: list[str]) -> list[str]:
    """Returns the lines that have words, from the headings on if titles stand above a table."""
    numbers = [number for number, line in enumerate(lines) if re.search(r"\w", line)]
    if numbers and _SEPARATOR_HINT.fullmatch(lines[numbers[0]]):
        numbers = numbers[1:]
    filled = [lines[number] for number in numbers]
    for count in range(1, min(_MAX_TITLE_LINES + 1, len(filled) - 1)):
        is_set_apart = numbers[count] > numbers[count - 1] + 1
        if _are_titles(path, filled[:count], filled[count:], is_set_apart=is_set_apart):
            _warn(path, f"left out above the headings: {_restore_commas(filled[0])!r:.60}.")
            return filled[count:]
    return filled


def _are_titles(
    path: str | Path, above: list[str], below: list[str], *, is_set_apart: bool
) -> bool:
    """Tells whether the lines `below` are a table with headings, and those `above` its titles.

    `is_set_apart` says whether an empty line stands between them.
    """
    delimiter = _find_delimiter(below)
    first = _split(below[0], delimiter)
    folded = set(map(_fold_heading, first))
    if folded & _WORD_HEADINGS and folded & _WEIGHT_HEADINGS:
        rows_above = [line for line in above if _WEIGHT.search(line)]  # as after sorting
        if rows_above and not is_set_apart:
            raise ValueError(
                f"{path}: {_restore_commas(rows_above[0])!r:.60} looks like a row; move the "
                "headings to the top, or put an empty line above them."
            )
        return True
    if any(sum(map(bool, _split(line, delimiter))) > 1 for line in above):
        return False
    if len(first) == 1:  # a list may have the hotword "term"
        return is_set_apart and _are_headings(first)
    rows = [_split_row(line, delimiter, len(first)) for line in below[1:]]
    if _are_headings(first):
        return all(len(row) <= len(first) for row in rows)
    if not all(first) or any(len(row) != len(first) for row in rows):
        return False
    # Headings of another language, or of the user's own, are told by the numbers below them.
    columns = zip(*rows, strict=True)
    has_numbers = any(map(_is_numeric, columns))
    return has_numbers and not any(re.fullmatch(_NUMBER, cell) for cell in first)


def _find_delimiter(lines: list[str]) -> str:
    """Finds the mark between the cells of the first line; a tab if it has none."""
    marks = _COMMA_IN_NUMBER.sub("", "\n".join(lines))
    return next((mark for mark in "\t;|," if mark in lines[0] and mark in marks), "\t")


def _find_table(path: str | Path, lines: list[str]) -> _Table | None:
    """Finds the table that the lines make; None if they are a list."""
    if len(lines) < 2:
        return None
    delimiter = _find_delimiter(lines)
    first = _split(lines[0], delimiter)
    rows = [_split_row(line, delimiter, len(first)) for line in lines[1:]]
    if _are_headings(first):
        if longer := [row for row in rows if any(row[len(first) :])]:
            raise ValueError(
                f"{path}: the row {longer[0]!r:.80} has more cells than the table has headings; "
                "put its phrase in double quotes."
            )
        filled = [row + [""] * len(first) for row in rows]
        return _Table(first, [tuple(row[index] for row in filled) for index in range(len(first))])

    if len(first) < 2 or any(len(row) != len(first) for row in rows):
        return None
    columns = list(zip(*rows, strict=True))
    above_numbers = [cell for cell, below in zip(first, columns, strict=True) if _is_numeric(below)]
    if not above_numbers:
        # Lists have such lines too, but they are not saved as tables.
        if Path(path).suffix.lower() in (".csv", ".tsv") or delimiter == "\t":
            _warn(
                path,
                "each of its cells is read as a hotword; if it is a table, it needs a header, with "
                "`word` above the hotwords.",
            )
        return None
    if any(cell and not re.fullmatch(_NUMBER, cell) for cell in above_numbers):
        return _Table(first, columns)  # headings of another language, or of the user's own
    return _Table(None, list(zip(first, *rows, strict=True)))


def _are_headings(cells: list[str]) -> bool:
    """Tells the first row of a table by its words; "Word, Excel" begins a list of products."""
    headings = set(map(_fold_heading, cells))
    is_weighted = bool(headings & _WORD_HEADINGS and headings & _WEIGHT_HEADINGS)
    return is_weighted or bool(headings & _SURE_HEADINGS or {"word", "words"} & set(cells))


def _read_table(path: str | Path, table: _Table) -> tuple[list[str], list[tuple[str, str]]]:
    """Returns the hotwords of a table, and those that have a weight together with it."""
    headings = list(map(_fold_heading, table.headings or ["?"] * len(table.columns)))
    filled = [index for index, column in enumerate(table.columns) if any(column)]
    numeric = [index for index in filled if _is_numeric(table.columns[index])]
    named = [index for index in filled if headings[index] in _WORD_HEADINGS]
    candidates = named or [index for index in filled if index not in numeric]
    if len(candidates) != 1 and table.headings is None:
        raise ValueError(
            f"{path}: is a table without a header, and needs one to show which column has the "
            "hotwords; add a first line with `word` above them, or write one on each line."
        )
    if len(candidates) != 1:
        raise ValueError(
            f"{path}: is a table that does not show which column has the hotwords; give that one "
            "alone the heading `word`, or write a name or term on each line."
        )
    words = table.columns[candidates[0]]

    others = [index for index in numeric if index not in candidates]
    weighing = [index for index in others if headings[index] in _WEIGHT_HEADINGS]
    weighing = weighing or [index for index in others if headings[index] not in _INDEX_HEADINGS]
    if weighing:
        pairs = zip(words, table.columns[weighing[-1]], strict=True)
        return list(words), [(word, weight) for word, weight in pairs if weight]
    if table.headings:
        heading = table.headings[candidates[0]]
        _warn(path, f"is read as a table, whose hotwords stand below the heading {heading!r}.")
    return list(words), []


def _read_list(path: str | Path, lines: list[str]) -> tuple[list[str], list[tuple[str, str]]]:
    """Returns the entries of lines, and those that have a weight together with it."""
    weights = []

    def drop_weight(entry: str) -> str:
        if weight := _WEIGHT.search(entry):
            entry = entry[: weight.start()]
            weights.append((entry, weight[1]))
        return entry

    lines = [drop_weight(line.strip()) for line in lines]
    if _has_phrases_with_commas(path, lines):
        lines = [line.replace(", ", f"{_KEPT_COMMA} ") for line in lines]
    entries = []
    for line in lines:
        # The last two are the comma and the enumeration comma of Chinese and Japanese.
        with_commas = re.sub("[;\t\uff0c\u3001]", ",", _COMMA_IN_NUMBER.sub(_KEPT_COMMA, line))
        entries += map(drop_weight, _split(with_commas, ","))  # as in "Acme:2, Kubernetes:3"
    return entries, weights


def _has_phrases_with_commas(path: str | Path, lines: list[str]) -> bool:
    """Tells whether a line such as "Paris, Texas" is one entry; warns where it may be either."""
    unquoted = [_QUOTED.sub('"', line) for line in lines]
    counts = [line.count(", ") for line in unquoted]
    # Only a list has a comma at the end of a line, beside a quoted entry, or after a weight.
    is_list = any(re.search(rf',$|",|, "|\D:\s*{_NUMBER}, ', line) for line in unquoted)
    if is_list or len(lines) == 1 or not any(counts):
        return False
    example = f"{_restore_commas(lines[counts.index(max(counts))])!r:.60}"
    if max(counts) == 1 or sum(counts) <= counts.count(0):
        _warn(path, f"{example} is read as one phrase; if it is several, give each a line.")
        return True
    if 0 in counts[:-1]:  # The last line of a list may well have a single entry.
        _warn(path, f"{example} is split at its commas; if it is one phrase, put it in quotes.")
    return False


def _check_weights(path: str | Path, weights: list[tuple[str, str]]) -> None:
    """Refuses an entry whose weight is not positive, and warns of any other weight."""
    for entry, weight in weights:
        if float(_restore_commas(weight).replace(",", ".")) <= 0:
            raise ValueError(
                f"{path}: the weight of {_restore_commas(entry)!r:.60} asks to suppress a word, "
                "but hotwords can only be preferred; remove it."
            )
    if weights:
        _warn(
            path,
            "its weights are not used, since each program has a scale of its own; `--boost` sets "
            "the strength of all words.",
        )


def _split_row(line: str, delimiter: str, width: int) -> list[str]:
    """Splits a row of a table; if that gives too many cells, "1,000" and "1,5" stay whole."""
    cells = _split(line, delimiter)
    if len(cells) > width:
        return _split(_COMMA_IN_NUMBER.sub(_KEPT_COMMA, line), delimiter)
    return cells


def _split(line: str, delimiter: str) -> list[str]:
    """Splits a line into cells; one in double quotes may hold the delimiter."""
    cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    if any(len(cell) > _MAX_CELL_CHARACTERS for cell in cells):
        raise csv.Error
    return [cell.strip() for cell in cells]


def _is_numeric(column: tuple[str, ...]) -> bool:
    return any(column) and all(re.fullmatch(_NUMBER, cell) for cell in column if cell)


def _fold_heading(cell: str) -> str:
    """Returns a heading in lower case, and in the singular if it is a known one."""
    singular = cell.lower().removesuffix("s")
    return singular if singular in _WORD_HEADINGS | _WEIGHT_HEADINGS else cell.lower()


def _restore_commas(text: str) -> str:
    return text.replace(_KEPT_COMMA, ",")


def _warn(path: str | Path, message: str) -> None:
    user_warnings.warn(f"{path}: {message}")


def _read_json(path: str | Path, text: str) -> list[str]:
    try:
        entries = json.loads(text)
    except ValueError:
        entries = None
    if not isinstance(entries, list) or not all(isinstance(entry, str) for entry in entries):
        raise ValueError(
            f"{path}: looks like JSON, but is no list of texts; write a name or term on each line."
        )
    return entries
