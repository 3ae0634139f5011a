"""Tables with named columns, as spreadsheets, pandas and people save them.

The header is the first line that names the required columns, in any letter case; titles and
comments may stand above it. The separator is whichever of tab, comma and semicolon yields those
names. Cells may be quoted, as by the module `csv`; between tabs, a quote that does not close at the
end of its cell is literal. An apostrophe that escapes a leading ``=``, ``+``, ``-`` or ``@`` is
dropped. `table_source` has the formats, `text_file` the encodings.

Texts may begin with ``#``, so below the header a comment begins with ``#`` and a space, and has no
separators but the commas of a sentence. Every line that is left out is named on standard error.

`rules` selects the parsing behavior of a release, so that a resumed training run reads the same
data; see `TableRules`. `required` has the accepted names of each required column, normalized by
`fold_name`. A `_Candidate` is a line that may be the header, `top` lists the candidates, and a
`Row` is (line number, cells). `tell` prints a notice on standard error. `refuse` raises a
ValueError for a list of faults (line number, problem), unless the list is empty.
"""

import csv
import dataclasses
import io
import itertools
import os
import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ..guards import limits, texts
from . import table_source
from .table_rules import CURRENT_RULES, TableRules
from .table_source import Row
from .text_file import name_lines, tell
from .text_file import read_text as read_text
from .text_file import refuse as refuse

SEPARATORS = ("\t", ",", ";")
# Lines that are searched for the header. Exports have a few above it; further down, a line with
# the names of columns is more likely a text.
_HEADER_LINES = 50
_COMMENT = re.compile(r"#+(\s|$)")  # unlike a hashtag or "#1"

Names = Sequence[Collection[str]]  # for each required column the names that it may have, folded


class Line(NamedTuple):
    """A line of a table."""

    number: int  # in the file, from 1
    cells: dict[str, str]  # by the lower-case name of the column; empty cells are left out


@dataclasses.dataclass(frozen=True)
class Table:
    """The header of a table and the rows below it."""

    header: list[str]  # as written
    rows: list[Row]  # each as long as the header


@dataclasses.dataclass(frozen=True)
class _Candidate:
    """A line near the top of a file, which may be its header."""

    number: int
    cells: list[str]
    text: str = ""  # as written, in a file of text
    separator: str = ""


def read(
    path: str | os.PathLike[str],
    columns: Collection[str],
    *,
    aliases: Mapping[str, str] | None = None,
    any_of: Collection[str] = (),
    rules: TableRules = CURRENT_RULES,
) -> list[Line]:
    """Parses the non-blank lines of a table.

    Args:
        path: the file.
        columns: names in lower case, all of which the header must have.
        aliases: alternative column names, used where the usual one is absent.
        any_of: further names, of which the header must have at least one.
        rules: those of the release that began a run on the table.

    Raises:
        ValueError: if the file is no such table; the message names the cause, and the lines.

    Example:
        >>> from gossamer.core.files.table_file import read
        >>> read("reviews.csv", ["text", "label"])[0].cells["label"]
        'positive'
    """
    aliases = aliases or {}
    choices = [[column] for column in columns]
    if any_of:
        choices.append(list(any_of))
    # For each column that the header needs, all names that it may have, aliases included.
    required = [
        {*names, *(alias for alias, usual in aliases.items() if usual in names)}
        for names in choices
    ]
    table = read_table(path, required, rules=rules)
    header = _resolve_aliases(table.header, aliases)
    if missing := [name for name in columns if name not in header]:
        has_no_name = header and not {*columns, *any_of} & {*header}
        remedy = " If that is a row, the table needs a header above it." if has_no_name else ""
        raise ValueError(
            f"{path}: the header must name the columns {', '.join(columns)}, separated by "
            f"tabs, commas or semicolons; {', '.join(missing)} is not among {header!s:.80}.{remedy}"
        )
    if any_of and set(any_of).isdisjoint(header):
        wanted = " or ".join(f"`{name}`" for name in any_of)
        raise ValueError(f"{path}: the header must name a column {wanted}, got {header!s:.80}.")
    return [
        Line(number, {name: cell for name, cell in zip(header, cells, strict=True) if cell})
        for number, cells in table.rows
    ]


def read_table(
    path: str | os.PathLike[str],
    required: Names,
    *,
    titles: bool = True,
    rules: TableRules = CURRENT_RULES,
) -> Table:
    """Finds the header of a table, and reads the rows below it.

    Args:
        path: the file.
        required: for each column that the header must have, its possible names, as of `fold_name`.
        titles: whether other lines may stand above the header.
        rules: those of the release that began a run on the table.

    Returns:
        The table. If no line has all required names, the line that comes nearest and no rows, so
        that the caller can say what is missing.

    Raises:
        ValueError: if the file is damaged or rows do not fit the header; it names the lines.
    """
    max_lines = _HEADER_LINES if titles else 1

    def score_sheet(rows: list[Row]) -> int:
        # Scores a workbook's sheet by the required columns that one row names. Earlier releases
        # looked only at the first row.
        top_rows = rows[: max_lines if rules.prefers_shown_sheet else 1]
        return max(_count_required(cells, required) for _, cells in top_rows)

    source = table_source.open_source(path, score_sheet, rules=rules)
    if isinstance(source, table_source.Cells):
        # Parquet and JSON name their columns, as row 0, so no other row can be the header.
        has_own_names = bool(source.rows) and source.rows[0][0] == 0
        top = [_Candidate(*row) for row in source.rows[: 1 if has_own_names else max_lines]]
    else:
        top = list(itertools.islice(_list_candidates(path, source, required, rules), max_lines))
    header = _find_header(path, top, required)
    if header is None:
        return Table(_nearest_to_header(top, required), [])
    if isinstance(source, table_source.Cells):
        rows = [(number, cells) for number, cells in source.rows if number > header.number]
    else:
        rows = _read_rows(path, source.text, header, rules)
    if rules.drops_repeated_headers:
        rows = _without_repeated_headers(path, rows, header.cells)
    return Table(header.cells, rows)


def fold_name(name: str) -> str:
    """The name of a column as it is compared: in lower case, with its accents composed."""
    return unicodedata.normalize("NFC", name.strip().lower())


def _resolve_aliases(cells: Sequence[str], aliases: Mapping[str, str]) -> list[str]:
    """Returns the header's normalized names, with aliases replaced by the usual names."""
    names = [fold_name(cell) for cell in cells]
    present = set(names)
    # An alias gets the usual name, unless the table has a column of that name as well.
    return [name if aliases.get(name, name) in present else aliases[name] for name in names]


def _count_required(cells: Iterable[str], required: Names) -> int:
    """How many of the required columns some cells name."""
    names = set(map(fold_name, cells))
    return sum(not names.isdisjoint(alternatives) for alternatives in required)


def _count_filled(cells: Sequence[str]) -> int:
    return sum(map(bool, cells))


def _is_prose(line: str, separator: str) -> bool:
    """Whether all separators in a line are punctuation, which a space follows."""
    return line.count(separator) == line.count(f"{separator} ")


def _list_candidates(
    path: str | os.PathLike[str], source: table_source.Delimited, required: Names, rules: TableRules
) -> Iterator[_Candidate]:
    """The non-blank lines, each split by the separator that gives most of the required names."""
    separators = SEPARATORS if source.separator is None else (source.separator, *SEPARATORS)

    def score(candidate: _Candidate) -> tuple[int, bool, int]:
        is_declared = candidate.separator == source.separator
        return _count_required(candidate.cells, required), is_declared, len(candidate.cells)

    is_first = True
    for number, line in enumerate(io.StringIO(source.text), start=1):
        if not line.strip(" \t,;\r\n"):
            continue
        line = line.rstrip("\r\n")
        if is_first:
            # Too many columns in the first line are an error; later lines like it are skipped.
            limits.check_cells(path, 1, 1 + max(map(line.count, separators)))
        is_first = False
        uncommented = line.lstrip("# ")  # NumPy writes the header as a comment
        # The order decides a tie: whether "#" marks a comment, or belongs to the first name.
        variants = (uncommented, line) if rules.knows_comments else (line, uncommented)
        candidates = [
            _Candidate(number, table_source.split_line(written, separator), line, separator)
            for written in variants
            for separator in separators
            if written.count(separator) < limits.COLUMNS
        ]
        if candidates:
            yield max(candidates, key=score)  # the first of equals


def _find_header(
    path: str | os.PathLike[str], top: Sequence[_Candidate], required: Names
) -> _Candidate | None:
    """Returns the first line that has all required names, or None; reports the lines above it."""
    complete = [line for line in top if _count_required(line.cells, required) == len(required)]
    if not complete:
        return None
    header = complete[0]
    if _COMMENT.match(header.text):  # it may only describe the columns, with the header below it
        first_plain = next((line for line in top if not line.text.startswith("#")), None)
        if first_plain in complete:
            header = first_plain
    above = top[: top.index(header)]
    # Data rows above the header, as after sorting a sheet, must not be dropped as titles.
    if rows_above := _find_rows_above(above, header):
        if _count_filled(header.cells) == 1:  # a list of texts, one of which is a column's name
            return None
        faults = [(line.number, "looks like a row") for line in rows_above]
        remedy = f"move the header, line {header.number}, to the top, or put a blank line above it"
        refuse(path, faults, remedy)
    if above:
        numbers = name_lines([line.number for line in above])
        tell(path, f"left out above the header: {numbers}.")
    return header


def _find_rows_above(above: Sequence[_Candidate], header: _Candidate) -> list[_Candidate]:
    """Lines that adjoin the header from above and fill all its columns, as after sorting."""
    rows = []
    for distance, line in enumerate(reversed(above), start=1):
        if line.number != header.number - distance:  # a blank line sets titles apart
            break
        # Text is split again, by the header's separator. A workbook's row has only cells.
        cells = table_source.split_line(line.text, header.separator) if line.text else line.cells
        # A title such as "Reviews, 2024" splits into cells too, but has a space after each
        # separator, unlike the header.
        is_sentence = (
            len(cells) > 1
            and bool(line.text)
            and _is_prose(line.text, header.separator)
            and not _is_prose(header.text, header.separator)
        )
        is_title = is_sentence or _COMMENT.match(cells[0])
        if not is_title and _count_filled(cells) >= _count_filled(header.cells):
            rows.append(line)
    return rows[::-1]


def _nearest_to_header(top: Sequence[_Candidate], required: Names) -> list[str]:
    """The cells of the first line with most required names; without any, of the first table row."""

    def score(line: _Candidate) -> tuple[int, bool]:
        return _count_required(line.cells, required), _count_filled(line.cells) > 1

    incomplete = (line for line in top if _count_required(line.cells, required) < len(required))
    return max(incomplete, key=score, default=_Candidate(0, [])).cells


def _read_rows(
    path: str | os.PathLike[str], text: str, header: _Candidate, rules: TableRules
) -> list[Row]:
    """The rows below the header of a file of text, without comments."""
    width = len(header.cells)
    # The text after the header's line; empty if there is none.
    body = "".join(text.split("\n", header.number)[header.number :])
    rows, comments, ambiguous, faults = [], [], [], []
    # Where the header has a space after each separator, a row looks like a sentence too.
    can_tell_sentences = rules.knows_comments and not _is_prose(header.text, header.separator)
    for number, written in _split_body(path, body, header, rules):
        cells = [cell.strip() for cell in written]
        if not any(cells):
            continue
        # Surplus cells are harmless if they are empty.
        fits = len(cells) >= width and not any(cells[width:])
        has_further_cells = any(cells[1:])
        has_hash = bool(_COMMENT.match(cells[0]))
        # A space follows the commas of a sentence, but seldom those between cells.
        is_sentence = all(cell[:1] in ("", " ") for cell in written[1:])
        # A sentence after "# " is a comment if it does not fit the columns, or if only its own
        # commas make it fit.
        if has_hash and is_sentence and (not fits or (can_tell_sentences and has_further_cells)):
            comments.append(number)
        elif fits:
            if rules.drops_apostrophes:
                cells = [texts.read_cell(cell) for cell in cells]
            rows.append((number, cells[:width]))
            if has_hash and has_further_cells:
                ambiguous.append(number)
        else:
            faults.append((number, f"has {len(cells)} cells, the header {width}"))
    refuse(path, faults)
    if comments:
        tell(path, f"left out as comments: {name_lines(comments)}.")
    if ambiguous:
        tell(
            path,
            f"read as rows, not as comments, since they fill columns: {name_lines(ambiguous)}.",
        )
    return rows


def _split_body(
    path: str | os.PathLike[str], body: str, header: _Candidate, rules: TableRules
) -> Iterable[Row]:
    """Splits `body`, the text below the header, into (line number, cells).

    A record with line breaks inside quotes has the number of its first line.
    """
    first, width = header.number + 1, len(header.cells)
    # Under the oldest rules, quotes are ordinary characters, and rows are padded or cut to fit.
    if header.separator == "\t" and not rules.reads_quotes:
        # Release 0.1.0 also took lines of any length.
        split = (line.split("\t") for line in body.split("\n"))
        return enumerate(((cells + [""] * width)[:width] for cells in split), start=first)
    if header.separator == "\t":  # TSV files seldom escape their quotes.
        lines = [table_source.split_at_every(line, "\t") for line in body.split("\n")]
        # Splitting at every tab is right unless some lines then have the wrong number of cells.
        # Those suggest tabs or line breaks within quotes, which need the CSV parser.
        misfit_lines = [cells for cells in lines if len(cells) != width and any(cells)]
        # If a quote is left open, what looks like a comment may be a line of a quoted text.
        has_open_quotes = any(cell.startswith('"') for cells in lines for cell in cells)
        are_comments = all(len(cells) == 1 and _COMMENT.match(cells[0]) for cells in misfit_lines)
        if not misfit_lines or (are_comments and not has_open_quotes):
            return enumerate(lines, start=first)
    return _split_quoted(path, body, header.separator, first)


def _split_quoted(
    path: str | os.PathLike[str], body: str, separator: str, first: int
) -> Iterator[Row]:
    """The records of CSV that begins in line `first` of its file."""
    csv.field_size_limit(max(csv.field_size_limit(), limits.CHARACTERS))  # of all readers
    records = csv.reader(io.StringIO(body, newline=""), delimiter=separator, strict=True)
    number = first
    try:
        for cells in records:
            yield number, cells
            number = first + records.line_num
    except csv.Error as error:
        if "field limit" in str(error):
            raise limits.long_line(path, number) from None
        raise ValueError(
            f"{path}, line {number}: has a quotation mark within a cell; write it twice there, and "
            "put the cell in quotes."
        ) from None


def _without_repeated_headers(
    path: str | os.PathLike[str], rows: list[Row], header: list[str]
) -> list[Row]:
    """Leaves out the headers of further files that were joined to the first."""
    if _count_filled(header) == 1:  # a single cell may well be a text
        return rows

    def strip_prefix(first_cell: str) -> str:
        return first_cell.lstrip("\ufeff# ")  # each file may have a byte-order mark

    def is_header(cells: list[str]) -> bool:
        return cells[1:] == header[1:] and strip_prefix(cells[0]) == strip_prefix(header[0])

    if repeated := [number for number, cells in rows if is_header(cells)]:
        tell(path, f"left out for repeating the header: {name_lines(repeated)}.")
    return [(number, cells) for number, cells in rows if not is_header(cells)]
