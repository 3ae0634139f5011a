"""Finds the rows of numbers in a file of lines, spectra or a map, and the titles above them.

Instruments write anything around their numbers, so the rows are told by their likeness. Each line
becomes a string of the kinds of its cells (`_cells.classify`), such as "snn" for ``1s,1.72,0.5``.
The most common such pattern is that of the table, and the separator is the one by which most lines
fit it. A line that does not fit is refused if it stands among the rows or begins like one.
"""

import dataclasses
import itertools
import os
import re
import statistics
import unicodedata
from collections import Counter
from collections.abc import Callable, Sequence

from ....core.files import table_source, text_file
from ....core.guards import limits
from . import _cells
from ._column_titles import field_of, is_unit, kind_of, names_axis

SEPARATORS: dict[str, Callable[[str], list[str]]] = {
    "tabs": lambda line: table_source.split_line(line, "\t"),
    "semicolons": lambda line: table_source.split_line(line, ";"),
    "commas": lambda line: table_source.split_line(line, ","),
    "spaces": str.split,
    # The others split only titles, whose names may have spaces in them.
    "wide spaces": lambda line: re.split(r"\s{2,}|\t", line),
    "spaces before units": lambda line: re.sub(
        r" ?([(\[/]) ?", r"\1", " ".join(line.split())
    ).split(),
    "spaces but in quantities": lambda line: re.sub(
        r" (?=[(\[]|(?:m?eV|mV|nm)\b)|(?<=\d) (?=V\b(?!\s*[(\[=]))", "", line
    ).split(),
}
_OF_ROWS = ("tabs", "semicolons", "commas", "spaces")
COMMENTS = "#%!*'/"
_ROUGH_NUMBER = re.compile(r"[~≈<>(]?[\d.,]+[)?*]?")  # as people qualify one
_NUMERIC = ("error", "field", "energy", "wavelength")  # kinds of columns that cannot be remarks
_LONGEST_TITLE = 300  # characters: a longer cell is prose, and names no column
_LONGEST_UNIT = 6  # characters, as in "counts"
_STATE_WEIGHT = 10  # tables of lines are short, and a state is a surer sign of data than numbers
_SAMPLED_LINES = 100  # spread over a file, they tell its width in a few milliseconds
_REMEDY = "remove or mend them"
# The minus of typesetting, and the full-width characters that Chinese and Japanese keyboards give.
_ASCII_FORMS = {ord("\N{MINUS SIGN}"): "-"} | {
    ord(unicodedata.lookup(f"FULLWIDTH {unicodedata.name(plain)}")): plain
    for plain in "0123456789+-.()[]"
}


@dataclasses.dataclass(frozen=True)
class NumberTable:
    """The columns of a file that hold numbers or states."""

    path: str | os.PathLike[str]
    header: list[str]  # the name of each column with its unit; empty if no line names them
    titles: list[list[str]]  # all lines above the rows, in cells
    rows: list[list[str]]  # equally long
    numbers: list[int]  # of the rows' lines in the file, from 1
    columns: list[int]  # index of each column in the file
    notes: list[str]  # what was left out
    is_spaced: bool  # whether spaces separate the cells, so that an empty one cannot be placed


@dataclasses.dataclass(frozen=True)
class _Line:
    """A line that is not blank."""

    number: int
    text: str
    cells: list[str]
    kinds: str  # a letter of `_cells.classify` for each cell
    is_comment: bool


@dataclasses.dataclass(frozen=True)
class _Layout:
    """The lines of a file as one separator splits them."""

    separator: str  # a key of `SEPARATORS`; "" if the format or the file itself names it
    lines: list[_Line]
    pattern: str  # the kinds of the most common row, up to its last number or state
    rows: list[_Line]  # the lines that fit it


def find_table(path: str | os.PathLike[str], *, states: bool, when_empty: str) -> NumberTable:
    """Reads the rows of numbers of a file in any format of `table_source`.

    Args:
        path: the file.
        states: whether a column may name states, such as 1s.
        when_empty: the message for a file without such rows, with what it should hold.

    Raises:
        ValueError: if there are none, or one is damaged; the message names its line and cell.
    """
    layout = _open_layout(path, states)
    if not layout.rows:
        raise ValueError(f"{path}: {when_empty}")
    _refuse_damaged(path, layout)
    rows = [_join_remark(line, layout) for line in layout.rows]
    width = max(index + 1 for row in rows for index, cell in enumerate(row) if cell)
    limits.check_cells(path, len(rows), width)
    above = (line for line in layout.lines if line.number < layout.rows[0].number)
    titles = [_split_title(line, layout.separator, width) for line in above]
    table = NumberTable(
        path,
        _find_header(titles, width),
        titles,
        [_pad(row, width) for row in rows],
        [line.number for line in layout.rows],
        list(range(width)),
        _note_left_out(layout, states),
        is_spaced=layout.separator == "spaces",
    )
    return _drop_remarks(table, layout.pattern)


def find_marks(table: NumberTable) -> list[str]:
    """Finds the decimal marks with which all numbers of a table can be read: ".", "," or both."""
    fields = (field_of(title)[0] for title in table.header)
    cells = {*itertools.chain(*table.rows), *fields}
    if not any("," in cell for cell in cells):
        return ["."]
    numbers = [cell for cell in cells if _cells.classify(cell, states=True) not in "sa-"]
    marks = [mark for mark in ".," if all(_cells.is_number(cell, mark) for cell in numbers)]
    if not marks:
        raise ValueError(f"{table.path}: has decimal points and decimal commas; use one of them.")
    return marks


def refuse_failed(table: NumberTable, column: int) -> None:
    """Refuses ``n/a`` and its like in a column that the other cells of a row depend on."""
    faults = [
        (number, _describe_misplaced(row[column], "n"))
        for number, row in zip(table.numbers, table.rows, strict=True)
        if row[column].lower() in _cells.FAILED
    ]
    text_file.refuse(table.path, faults, _REMEDY)


def _open_layout(path: str | os.PathLike[str], states: bool) -> _Layout:
    """Reads a file, splits its lines into cells, and finds which of them are rows of numbers.

    Unless the format or the file settles the separator, it is the one that gives most rows.
    `states` says whether cells may name states, such as 1s.
    """

    def of_cells(rows: list[table_source.Row]) -> _Layout:
        lines = [
            _make_line(number, "\t".join(cells), list(map(_to_ascii, cells)), states)
            for number, cells in rows
        ]
        return _find_layout("", lines)

    # Of a workbook, a sheet that has rows of numbers is preferred.
    source = table_source.open_source(path, lambda rows: bool(of_cells(rows).rows))
    if isinstance(source, table_source.Cells):
        return of_cells(source.rows)
    if "\0" in source.text:
        raise ValueError(f"{path}: is no text in UTF-8; export the data as text, such as CSV.")
    _check_size(path, source)
    limits.check_digits(path, source.text)
    written = re.split(r"\r\n?|\n", _to_ascii(source.text))
    texts = [(number, text.strip(" ")) for number, text in enumerate(written, start=1)]

    def split_by(name: str, split: Callable[[str], list[str]]) -> _Layout:
        lines = [_make_line(number, text, _unquote(split(text)), states) for number, text in texts]
        return _find_layout(name, lines)

    if (declared := source.separator) is not None and declared not in "\t;, ":
        return split_by("", lambda text: table_source.split_line(text, declared))
    layouts = (split_by(name, SEPARATORS[name]) for name in _OF_ROWS)
    return max(layouts, key=lambda layout: len(layout.rows))


def _check_size(path: str | os.PathLike[str], source: table_source.Delimited) -> None:
    """Refuses a table beyond the limits before its cells are parsed, which takes far longer.

    The width is that of a typical line, so that a long title or remark does not count.
    """
    lines = [line for line in source.text.split("\n") if line.strip()]
    sample = lines[:: 1 + len(lines) // _SAMPLED_LINES] or [""]
    # With None, `split` takes runs of spaces.
    separators = (source.separator,) if source.separator else ("\t", ";", ",", None)
    width = max(
        statistics.median_low(len(line.split(separator)) for line in sample)
        for separator in separators
    )
    limits.check_cells(path, len(lines), width)


def _to_ascii(text: str) -> str:
    """Returns a text with the ASCII forms of digits, signs and brackets."""
    return text.translate(_ASCII_FORMS)


def _unquote(cells: list[str]) -> list[str]:
    return [cell.strip().strip('"').strip() for cell in cells]


def _pad(cells: list[str], width: int) -> list[str]:
    return (cells + [""] * width)[:width]


def _make_line(number: int, text: str, cells: list[str], states: bool) -> _Line:
    kinds = "".join(_cells.classify(cell, states=states) for cell in cells)
    # #N/A is a cell, and '- a dash as it is written for spreadsheets.
    is_comment = text.startswith(tuple(COMMENTS)) and kinds[0] != "-" and not text.startswith("'-")
    return _Line(number, text, cells, kinds, is_comment)


def _find_layout(separator: str, lines: Sequence[_Line]) -> _Layout:
    """Finds the most common pattern of cells among the lines, and the rows that fit it.

    A pattern has a letter for each cell: n for a number, s a state, w words, - a gap, and x numbers
    that a wrong separator left together.
    """
    filled = [line for line in lines if line.text.strip("\t,; ") and line.kinds.strip("-")]
    plain = [line for line in filled if not line.is_comment]
    # A row has a number, and a second one or a state. Remarks and gaps at its end do not count.
    counts = Counter(
        line.kinds.rstrip("w-")
        for line in plain
        if "x" not in line.kinds
        and "n" in line.kinds
        and line.kinds.count("n") + line.kinds.count("s") > 1
    )

    def rate(pattern: str) -> tuple[int, int, int]:
        # The most frequent pattern wins; of equals, that with fewer words, then more numbers.
        weight = _STATE_WEIGHT if "s" in pattern else 1
        return weight * counts[pattern], -pattern.count("w"), pattern.count("n")

    pattern = max(counts, key=rate, default="")
    return _Layout(
        separator, filled, pattern, [line for line in plain if _fits(line.kinds, pattern)]
    )


def _fits(kinds: str, pattern: str) -> bool:
    """Tells whether a line has numbers or gaps, not only gaps, where the pattern has numbers."""
    pairs = list(zip(pattern, kinds.ljust(len(pattern), "-"), strict=False))
    allowed = {"n": "n-", "s": "sa-"}  # other columns may hold anything
    is_alike = all(kind in allowed.get(usual, kind) for usual, kind in pairs)
    return is_alike and ("n", "n") in pairs and len(kinds) > 1


def _join_remark(line: _Line, layout: _Layout) -> list[str]:
    """Returns the cells of a row; between spaces, the words after the numbers are one cell."""
    if layout.separator != "spaces":
        return line.cells
    end = max(len(layout.pattern), len(line.kinds.partition("w")[0]))
    return [*line.cells[:end], " ".join(line.cells[end:])]


def _refuse_damaged(path: str | os.PathLike[str], layout: _Layout) -> None:
    """Raises a ValueError that lists the lines which should be rows of numbers but are not.

    These are all other lines between the first and the last row, except comments, and the lines
    directly above or below the table that resemble a row.
    """
    pattern, first, last = layout.pattern, layout.rows[0].number, layout.rows[-1].number
    row_numbers = {line.number for line in layout.rows}
    others = [line for line in layout.lines if line.number not in row_numbers]
    plain = [line for line in others if not line.is_comment]

    def is_akin(line: _Line) -> bool:
        """Tells whether a line has a state or a number, if only a rough one, where rows do."""
        if "s" in pattern:
            return bool({("s", "s"), ("n", "n")} & set(zip(pattern, line.kinds, strict=False)))
        leading = pattern.index("n")
        return len(line.cells) > leading and bool(_ROUGH_NUMBER.fullmatch(line.cells[leading]))

    upward = [line for line in reversed(plain) if line.number < first]
    akin = [
        *itertools.takewhile(is_akin, upward),
        *itertools.takewhile(is_akin, (line for line in plain if line.number > last)),
        *_find_rows_below_header([line for line in others if line.number < first], pattern),
    ]
    among = [line for line in plain if first < line.number < last]
    faults = {}
    for line in (*akin, *among):
        # Where a line is nearly a row, the message names its first wrong cell.
        misplaced = [
            _describe_misplaced(cell, usual)
            for usual, kind, cell in zip(pattern, line.kinds, line.cells, strict=False)
            if usual in "ns" and kind != usual and cell.lower() not in _cells.MISSING
        ]
        is_row = is_akin(line) or _has_values(line, pattern)
        no_row = f"is no row of numbers: {line.text!r:.40}"
        faults[line.number] = misplaced[0] if misplaced and is_row else no_row
    text_file.refuse(path, sorted(faults.items()), _REMEDY)


def _has_values(line: _Line, pattern: str) -> bool:
    """Tells whether a line would be a row but for the cell in the first column of numbers."""
    leading = pattern.index("n")
    return _fits(f"{line.kinds[:leading]}-{line.kinds[leading + 1 :]}", pattern)


def _find_rows_below_header(above: list[_Line], pattern: str) -> list[_Line]:
    """Finds first rows that begin with a word, as ``overflow,0.1``, and look like the header.

    A header can look so too, as ``energy,0,10`` of a matrix. But it names an axis, or no other line
    above it does.
    """
    leading = pattern.index("n")

    def is_doubtful(line: _Line) -> bool:
        is_plain_row = not line.is_comment and _has_values(line, pattern)
        return is_plain_row and not names_axis(line.cells[leading])

    doubtful = list(itertools.takewhile(is_doubtful, reversed(above)))
    earlier = above[: len(above) - len(doubtful)]
    is_header = bool(earlier) and _count_filled(earlier[-1].cells) >= len(pattern)
    return doubtful if is_header and any(map(names_axis, earlier[-1].cells)) else []


def _count_filled(cells: Sequence[str]) -> int:
    return sum(map(bool, cells))


def _describe_misplaced(cell: str, usual: str) -> str:
    wanted = "a number" if usual == "n" else "a state such as 1s, or `trion` or `B`,"
    return f"has {cell!r:.40} where {wanted} belongs"


def _note_left_out(layout: _Layout, states: bool) -> list[str]:
    """Makes notes on skipped lines: rows that are commented out, and footers such as sums."""
    pattern = layout.pattern

    def is_commented_row(line: _Line) -> bool:
        cells = [line.cells[0].lstrip(COMMENTS + " "), *line.cells[1:]]
        if layout.separator == "spaces" and not cells[0]:
            del cells[0]
        kinds = "".join(_cells.classify(cell, states=states) for cell in cells)
        return kinds.rstrip("w-") == pattern

    commented = [line.number for line in layout.lines if line.is_comment and is_commented_row(line)]
    below = (line for line in layout.lines if line.number > layout.rows[-1].number)
    footers = [line.number for line in below if not line.is_comment and _has_values(line, pattern)]
    reasons = {"as comments": commented, "for beginning with a word": footers}
    return [
        f"left out {reason}: {text_file.name_lines(numbers)}"
        for reason, numbers in reasons.items()
        if numbers
    ]


def _split_title(line: _Line, separator: str, width: int) -> list[str]:
    """Splits a line above the rows into a cell for each column, if any separator gives that."""
    text = line.text.lstrip(COMMENTS + " ")
    if separator:
        cells = _unquote(SEPARATORS[separator](text))
    else:
        cells = [line.cells[0].lstrip(COMMENTS + " "), *line.cells[1:]]
    is_header = any(map(names_axis, cells[:width])) and _count_filled(cells) > 1
    if separator != "spaces" and is_header:
        # The last columns may be empty, or remarks may have no title.
        return _pad(cells, width) if not any(cells[width:]) or _is_named(cells) else cells
    # Numbers and their titles need not have the same separator.
    ways = [cells, *(_unquote(split(text)) for split in SEPARATORS.values() if separator)]
    for way in ways:
        if len(way) >= width and not any(way[width:]):
            return way[:width]
    return ways[-1] if separator == "spaces" else cells


def _is_named(cells: Sequence[str]) -> bool:
    """Tells whether a title line holds names, as opposed to the values of an axis."""
    return not any(_cells.classify(cell, states=False) == "n" for cell in cells)


def _find_header(titles: list[list[str]], width: int) -> list[str]:
    """Finds the last title line that names each column; one of units joins the line above it."""
    full = [
        cells
        for cells in titles[-2:]
        if len(cells) == width and max(map(len, cells)) <= _LONGEST_TITLE
    ]
    if len(full) < 2:
        return full[0] if full else []
    names, last = full
    are_short = max(map(len, last)) <= _LONGEST_UNIT
    if not last[0] or is_unit(last[0]) or (are_short and any(map(is_unit, last))):
        return [f"{name} {unit}".strip() for name, unit in zip(names, last, strict=True)]
    return last


def _drop_remarks(table: NumberTable, pattern: str) -> NumberTable:
    """Leaves out the columns that are empty or of words; words under a numeric name are refused."""
    kept, notes = [], [*table.notes]
    for index, cells in enumerate(zip(*table.rows, strict=True)):
        title = (table.header[index] if table.header else "") or f"number {index + 1}"
        # The kinds of cells and of `pattern`: n is a number, s a state, and - a gap.
        kinds = [_cells.classify(cell, states=False) for cell in cells]
        faults = [
            (number, _describe_misplaced(cell, "n"))
            for number, cell, kind in zip(table.numbers, cells, kinds, strict=True)
            if kind not in "n-"
        ]
        has_values = "n" in kinds or (index < len(pattern) and any(cells))
        if pattern[index : index + 1] == "s" or (has_values and not faults):
            kept.append(index)
        elif faults and (kind_of(title) in _NUMERIC or field_of(title)[0]):
            text_file.refuse(table.path, faults, _REMEDY)
        elif faults:
            notes.append(f"column {title!r} holds words and is not used")

    def select(cells: list[str]) -> list[str]:
        # A title line with another number of cells is not aligned with the columns.
        is_in_columns = len(cells) == len(table.rows[0])
        return [cells[index] for index in kept] if is_in_columns else cells

    return dataclasses.replace(
        table,
        header=select(table.header),
        titles=list(map(select, table.titles)),
        rows=list(map(select, table.rows)),
        columns=kept,
        notes=notes,
    )
