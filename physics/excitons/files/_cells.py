"""What a cell of a table of measurements holds: a number, a state, a gap or words."""

import math
import re

from ....core.files.table_rules import ERROR_CELLS

STATE = re.compile(r"[1-9][a-z]", re.IGNORECASE)
NUMBER = {  # by its decimal mark; the other one may separate thousands
    ".": re.compile(r"[+-]?(\d+|[1-9]\d{0,2}(,\d{3})+)?(\.\d*)?(e[+-]?\d+)?", re.IGNORECASE),
    ",": re.compile(r"[+-]?(\d+|[1-9]\d{0,2}(\.\d{3})+)?(,\d*)?(e[+-]?\d+)?", re.IGNORECASE),
}
MISSING = ("", "nan", "-", "--")  # where nothing was measured
FAILED = frozenset(  # where a measurement or a formula gave no value
    ("n/a", "na", "-nan", "inf", "+inf", "-inf", *(cell.lower() for cell in ERROR_CELLS))
)
ASIDE = re.compile(  # in the column of states: lines that say nothing of the A exciton's series
    r"'?-+|\?|nan|none|trions?|t\d?|[ax][-+*]|xx-?|biexciton|b([ :_-]?([1-9]s|exciton))?",
    re.IGNORECASE,
)
_UNSPLIT = re.compile(r"(?=.*\d[\s;,]+[+-]?\d)[\d\s.,;e+-]{1,300}", re.IGNORECASE)


def classify(cell: str, *, states: bool) -> str:
    """Gives a cell a letter for what it holds, so that rows can be compared as strings.

    Args:
        cell: its text.
        states: whether the table may name states; otherwise such a name is a word.

    Returns:
        "n" for a number, "-" for a gap, "s" for a state such as 1s, "a" for a line that is set
        aside such as a trion, "x" for numbers that a wrong separator left together, "w" for words.
    """
    if is_gap(cell):
        return "-"
    if is_number(cell, ".") or is_number(cell, ","):
        return "n"
    if states and STATE.fullmatch(cell):
        return "s"
    if states and ASIDE.fullmatch(cell):
        return "a"
    return "x" if _UNSPLIT.fullmatch(cell) else "w"


def is_gap(cell: str) -> bool:
    """Tells whether a cell is empty, or says that it has no value."""
    return cell.lower() in MISSING or cell.lower() in FAILED


def is_number(cell: str, mark: str) -> bool:
    """Tells whether a cell is a number with a decimal mark, "." or ","."""
    has_digits = any(map(str.isdigit, cell.lower().partition("e")[0]))  # "E1" is a name
    return has_digits and bool(NUMBER[mark].fullmatch(cell))


def to_number(cell: str, mark: str) -> float:
    """Reads the number of a cell with a decimal mark, "." or ","; NaN for a gap."""
    if is_gap(cell):
        return math.nan
    if not is_number(cell, mark):
        raise ValueError(
            f"{cell!r} is no number with a decimal {'point' if mark == '.' else 'comma'}."
        )
    thousands_mark = "," if mark == "." else "."
    return float(cell.replace(thousands_mark, "").replace(mark, "."))
