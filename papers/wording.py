"""Verdicts in words: for a terminal, for the manual, and as plain JSON values."""

import collections
import itertools
import re
import textwrap
from collections.abc import Mapping, Sequence

from .claims import Claim, Row, Verdict

_WIDTH = 100  # of a line in the terminal
_GAP = "   "  # between its columns
_AS_ABOVE = "as above"


def summarize(claims: Sequence[Claim]) -> str:
    """Says how many parts of the claims got each verdict."""
    counts = collections.Counter(claim.verdict for claim in claims)
    return " ".join(f"{x.capitalize()}: {counts[x]}." for x in Verdict if counts[x])


def as_json(claims: Sequence[Claim]) -> list[dict[str, str]]:
    """Returns each claim's text, result and verdict."""
    return [{"claim": x.text, "result": x.result, "verdict": x.verdict} for x in claims]


def remarks(claim: Claim, long_form: Mapping[str, str]) -> list[str]:
    """Returns what stands beside a verdict; `long_form` has verdicts by the texts of claims."""
    named = {
        "Control": claim.control_result,
        "Paper's result": claim.published,
        "Our full experiment": long_form.get(claim.text) if claim.rule else None,
    }
    return [f"{name}: {words}" for name, words in named.items() if words]


def beside_paper(
    rows: Sequence[Row], long_form: Mapping[str, str] | None = None
) -> list[list[str]]:
    """Returns the table "the paper / ours", the header first.

    Args:
        rows: the figures of a run.
        long_form: the manual's figures by their quantities, for a further column.
    """
    if long_form is None:
        return [["", "The paper", "Ours"], *map(list, rows)]
    header = ["", "The paper", "This run", "Our full experiment"]
    return [header, *([*row, long_form.get(row.quantity, "")] for row in rows)]


def as_text(table: Sequence[Sequence[str]], form: str, claims: Sequence[Claim]) -> str:
    """Formats a run for a terminal: a table, a sentence on its `form`, and the verdicts' counts."""
    return "\n\n".join([_text_table(table), textwrap.fill(form, _WIDTH), summarize(claims)])


def _text_table(rows: Sequence[Sequence[str]]) -> str:
    """Aligns the columns, and wraps the widest ones until the table fits the terminal."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    while sum(widths) + len(_GAP) * (len(widths) - 1) > _WIDTH:
        widths[widths.index(max(widths))] -= 1
    lines = []
    for row in rows:
        cells = [
            textwrap.wrap(cell, width, subsequent_indent=" ")
            for cell, width in zip(row, widths, strict=True)
        ]
        for parts in itertools.zip_longest(*cells, fillvalue=""):
            lines.append(_GAP.join(map(str.ljust, parts, widths)).rstrip())
    return "\n".join(lines)


def as_markdown(claims: Sequence[Claim]) -> str:
    """Formats the verdicts as a table for the manual, without its empty columns."""
    controls = [x.control_result for x in claims]
    columns = {
        "Claim": [f"({x.letter}) {x.text}" for x in claims],
        "Paper's result": _without_repeats([x.published for x in claims]),
        "Our result": _without_repeated_quantities(claims),
        "Criterion": _without_repeats([x.criterion for x in claims]),
        "Control (must not meet the threshold)": _without_repeats(controls),
        "Verdict": [f"**{x.verdict}**" for x in claims],
    }
    filled = {name: cells for name, cells in columns.items() if any(cells)}
    return _with_footnote(markdown_table([list(filled), *zip(*filled.values(), strict=True)]))


def _without_repeated_quantities(claims: Sequence[Claim]) -> list[str]:
    """Returns the claims' results, which name a quantity only if it differs from the one above."""
    results = [claim.result for claim in claims[:1]]
    for above, claim in itertools.pairwise(claims):
        is_repeated = claim.estimate is not None and claim.quantity == above.quantity
        quantity = "The same quantity" if is_repeated else claim.quantity
        results.append(quantity + claim.result.removeprefix(claim.quantity))
    return results


def _with_footnote(table: str) -> str:
    """Moves a table's correction for multiple comparisons below it, unless it has several."""
    corrections = set(re.findall(r", (corrected for \d+ comparisons)\)", table))
    if len(corrections) != 1:
        return table
    (correction,) = corrections
    return table.replace(f", {correction})", ")†") + f"\n\n† This interval is {correction}."


def _without_repeats(cells: Sequence[str]) -> list[str]:
    """Writes "as above" for each cell of a column that repeats the cell above it."""
    shortened = []
    for above, cell in zip(["", *cells], cells, strict=False):
        is_longer = len(cell) > len(_AS_ABOVE)
        shortened.append(_AS_ABOVE if cell == above and is_longer else cell)
    return shortened


def markdown_table(rows: Sequence[Sequence[str]]) -> str:
    """Formats rows of cells, of which the first is the header."""
    header, *body = (f"| {' | '.join(cells)} |" for cells in rows)
    return "\n".join([header, "|" + "---|" * len(rows[0]), *body])
