"""Tables with named columns, as spreadsheets, pandas and people save them.

The header is the first line that names the required columns, in any letter case; titles and
comments may stand above it. The separator is whichever of tab, comma and semicolon yields those
names. Cells may be quoted, as by the module `csv`; between tabs, a quote that does not close at the
end of its cell is literal, and a file that can be read both ways is refused. An apostrophe that
escapes a leading ``=``, ``+``, ``-`` or ``@`` is dropped. `table_source` has the formats,
`text_file` the encodings.

Texts may begin with ``#``, so below the header a comment begins with ``#`` and a space, and has no
separators but the commas of a sentence. Every line that is left out is named on standard error.

`rules` selects the parsing behavior of a release, so that a resumed training run reads the same
data; see `TableRules`. `required` has the accepted names of each required column, normalized by
`fold_name`. A `_Candidate` is a line that may be the header, `top` lists the candidates, and a
`Row` is (line number, cells). `tell` prints a notice on standard error. `refuse` raises a
ValueError for a list of faults (line number, problem), unless the list is empty.
"""

import dataclasses
import io
import itertools
import os
import unicodedata
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ..guards import limits, texts
from . import _table_records, table_source
from ._table_records import COMMENT
from .table_rules import CURRENT_RULES, TableRules
from .table_source import Row
from .text_file import name_lines, tell
from .text_file import read_text as read_text
from .text_file import refuse as refuse

SEPARATORS = ("\t", ",", ";")
# Lines that are searched for the header. Exports have a few above it; further down, a line with
# the names of columns is more likely a text.
_HEADER_LINES = 50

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
        aliases: maps alternative column names to the usual ones, as in ``{"sentence": "text"}``. An
            alias is used only where the usual name is absent.
        any_of: further names, of which the header must have at least one.
        rules: the version of the parsing rules; a resumed training run keeps its original one.

    Raises:
        ValueError: if the file is no such table; the message names the cause, and the lines.

    Example:
        >>> from gossamer.core.files.table_file import read
        >>> read("reviews.csv", ["text", "label"])[0].cells["label"]
        'positive'
    """
    aliases = aliases or {}
    table = read_table(path, _list_accepted_names(columns, any_of, aliases), rules=rules)
    header = _resolve_aliases(table.header, aliases)
    if missing := [name for name in columns if name not in header]:
        may_be_data = header and {*columns, *any_of}.isdisjoint(header)
        remedy = " If that is a row, the table needs a header above it." if may_be_data else ""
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
        required: the accepted lower-case names of each column that the header must have, such as
            ``[{"text", "sentence"}, {"label"}]``.
        titles: whether other lines may stand above the header.
        rules: the version of the parsing rules; a resumed training run keeps its original one.

    Returns:
        The table. If no line has all required names, the line that comes nearest and no rows, so
        that the caller can say what is missing.

    Raises:
        ValueError: if the file is damaged or rows do not fit the header; it names the lines.
    """
    max_lines = _HEADER_LINES if titles else 1

    def score_sheet(rows: list[Row]) -> int:
        """Scores a workbook's sheet by the most required columns that one of its top rows names."""
        # Under the rules of early releases, only the first row counts.
        num_rows = max_lines if rules.prefers_shown_sheet else 1
        return max(_count_required(cells, required) for _, cells in rows[:num_rows])

    source = table_source.open_source(path, score_sheet, rules=rules)
    if isinstance(source, table_source.Cells):  # a workbook, Parquet or JSON: already split
        top = [_Candidate(number, cells) for number, cells in source.rows[:max_lines]]
        # Parquet and JSON name their columns, as row 0, so no other row can be the header.
        if top and top[0].number == 0:
            top = top[:1]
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


def _list_accepted_names(
    columns: Collection[str], any_of: Collection[str], aliases: Mapping[str, str]
) -> list[set[str]]:
    """Returns the accepted names of each of `columns`, and of one more column among `any_of`.

    The columns "text" and "label" with the aliases ``{"sentence": "text"}`` give
    ``[{"text", "sentence"}, {"label"}]``.
    """
    usual_names = [{column} for column in columns]
    if any_of:
        usual_names.append(set(any_of))
    accepted = []
    for names in usual_names:
        their_aliases = {alias for alias, usual in aliases.items() if usual in names}
        accepted.append(names | their_aliases)
    return accepted


def _resolve_aliases(cells: Sequence[str], aliases: Mapping[str, str]) -> list[str]:
    """Returns the header's normalized names, with aliases replaced by the usual names.

    With ``{"sentence": "text"}``, the column "Sentence" becomes "text", unless the table has a
    column "text" as well.
    """
    names = [fold_name(cell) for cell in cells]
    present = set(names)
    resolved = []
    for name in names:
        is_needed_alias = name in aliases and aliases[name] not in present
        resolved.append(aliases[name] if is_needed_alias else name)
    return resolved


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
    """Yields each non-blank line of a text table, split into cells as if it were the header.

    The separator is not known yet, so each line is split in every way, and the best split is kept.
    If "text" and "label" are required, ``text;label;a,b`` is split at its semicolons.
    `source.separator` is the one that a first line such as ``sep=;`` declares, or None.
    """
    separators = SEPARATORS if source.separator is None else (source.separator, *SEPARATORS)

    def score(candidate: _Candidate) -> tuple[int, bool, int]:
        """Prefers more required names, then the declared separator, then more cells."""
        is_declared = candidate.separator == source.separator
        return _count_required(candidate.cells, required), is_declared, len(candidate.cells)

    is_first = True
    for number, line in enumerate(io.StringIO(source.text), start=1):
        if not line.strip(" \t,;\r\n"):
            continue
        line = line.rstrip("\r\n")
        if is_first:
            # Too many columns in the first line are an error; later lines like it are skipped.
            max_columns = 1 + max(line.count(separator) for separator in separators)
            limits.check_cells(path, rows=1, columns=max_columns)
        is_first = False
        # NumPy writes the header as a comment, "# a,b". The first variant wins a tie, so the order
        # decides whether that column is "a" or, as in early releases, "# a".
        uncommented = line.lstrip("# ")
        variants = (uncommented, line) if rules.knows_comments else (line, uncommented)
        candidates = [
            _Candidate(number, table_source.split_line(variant, separator), line, separator)
            for variant in variants
            for separator in separators
            if variant.count(separator) < limits.COLUMNS
        ]
        if candidates:
            yield max(candidates, key=score)


def _find_header(
    path: str | os.PathLike[str], top: Sequence[_Candidate], required: Names
) -> _Candidate | None:
    """Returns the first line of `top` that names all required columns, or None.

    Titles and comments above it are dropped, with a notice. Data rows directly above it, as after
    sorting a sheet together with its header, raise a ValueError, so that they are not lost.
    """
    matches = [line for line in top if _count_required(line.cells, required) == len(required)]
    if not matches:
        return None
    header = matches[0]
    if COMMENT.match(header.text):
        # "# text,label" may merely describe the columns. Prefer a real header after the comments.
        first_uncommented = next((line for line in top if not line.text.startswith("#")), None)
        if first_uncommented in matches:
            header = first_uncommented
    above = top[: top.index(header)]
    if rows_above := _find_rows_above(above, header):
        if _count_filled(header.cells) == 1:
            return None  # A list without a header, in which one item happens to be, say, "text".
        faults = [(line.number, "looks like a row") for line in rows_above]
        remedy = f"move the header, line {header.number}, to the top, or put a blank line above it"
        refuse(path, faults, remedy)
    if above:
        numbers = name_lines([line.number for line in above])
        tell(path, f"left out above the header: {numbers}.")
    return header


def _find_rows_above(above: Sequence[_Candidate], header: _Candidate) -> list[_Candidate]:
    """Returns the lines directly above the header that look like data rows, rather than titles.

    Such a line fills as many columns as the header, and is neither a comment nor a sentence. Above
    the header ``text,label``, the line ``good,1`` is a row, and ``Reviews, 2024`` is a title.
    """
    rows = []
    for distance, line in enumerate(reversed(above), start=1):  # upward from the header
        if line.number != header.number - distance:  # a blank line sets titles apart
            break
        if line.text:
            # The line was split by the separator that suited it best; use the header's instead.
            cells = table_source.split_line(line.text, header.separator)
            # A space after each separator marks a sentence, unless the header is written so too.
            is_sentence = (
                len(cells) > 1
                and _is_prose(line.text, header.separator)
                and not _is_prose(header.text, header.separator)
            )
        else:  # A workbook's row has only cells.
            cells, is_sentence = line.cells, False
        is_title = is_sentence or COMMENT.match(cells[0])
        if not is_title and _count_filled(cells) >= _count_filled(header.cells):
            rows.append(line)
    return rows[::-1]


def _nearest_to_header(top: Sequence[_Candidate], required: Names) -> list[str]:
    """Returns the cells of the line that comes closest to a header, for an error message.

    That is the line that names the most required columns, though not all. Among equals, it is the
    first with several cells, since a line with only one is probably a title.
    """

    def score(line: _Candidate) -> tuple[int, bool]:
        return _count_required(line.cells, required), _count_filled(line.cells) > 1

    incomplete = (line for line in top if _count_required(line.cells, required) < len(required))
    return max(incomplete, key=score, default=_Candidate(0, [])).cells


def _read_rows(
    path: str | os.PathLike[str], text: str, header: _Candidate, rules: TableRules
) -> list[Row]:
    """Parses the lines of `text` below the header into (line number, cells), without comments.

    Raises a ValueError that lists the lines whose number of cells does not fit the header.
    """
    width = len(header.cells)
    after_header = text.split("\n", maxsplit=header.number)[header.number :]
    body = after_header[0] if after_header else ""
    rows, comment_lines, ambiguous_lines, faults = [], [], [], []
    # Where the header has a space after each separator, a row looks like a sentence too.
    sentences_stand_out = rules.knows_comments and not _is_prose(header.text, header.separator)
    is_quoted = header.text.startswith('"')
    layout = _table_records.Layout(header.number + 1, header.separator, width, is_quoted)
    for number, raw_cells in _table_records.split_body(path, body, layout, rules):
        cells = [cell.strip() for cell in raw_cells]
        if not any(cells):
            continue
        fits = _table_records.fits(cells, width)
        if _is_comment(raw_cells, fits=fits, sentences_stand_out=sentences_stand_out):
            comment_lines.append(number)
        elif fits:
            if COMMENT.match(cells[0]) and any(cells[1:]):  # such as "# 1 hit,positive"
                ambiguous_lines.append(number)
            if rules.drops_apostrophes:  # "'=1" becomes "=1".
                cells = [texts.read_cell(cell) for cell in cells]
            rows.append((number, cells[:width]))
        else:
            faults.append((number, f"has {len(cells)} cells, the header {width}"))
    refuse(path, faults)
    if comment_lines:
        tell(path, f"left out as comments: {name_lines(comment_lines)}.")
    if ambiguous_lines:
        numbers = name_lines(ambiguous_lines)
        tell(path, f"read as rows, not as comments, since they fill columns: {numbers}.")
    return rows


def _is_comment(raw_cells: list[str], *, fits: bool, sentences_stand_out: bool) -> bool:
    """Whether a line below the header is a comment, rather than a row whose text begins with "# ".

    Below ``text,label``, ``# day two, late`` is a comment, and ``# 1 hit,positive`` is a row.

    Args:
        raw_cells: the line's cells, with their surrounding spaces.
        fits: whether the line has as many cells as the header.
        sentences_stand_out: whether a space after each separator shows that a line is no row.
    """
    first_cell, later_cells = raw_cells[0], raw_cells[1:]
    if not COMMENT.match(first_cell.strip()):
        return False
    # A space follows the commas of a sentence, but seldom those between cells.
    is_sentence = all(not cell or cell.startswith(" ") for cell in later_cells)
    if not is_sentence:
        return False
    if not fits:
        return True
    # The sentence's own commas may have made it fit.
    return sentences_stand_out and any(cell.strip() for cell in later_cells)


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
