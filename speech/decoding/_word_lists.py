"""Files of hotwords as people have them: with commas, comments, weights, or as JSON."""

import csv
import json
import re
import warnings
from pathlib import Path

from ...core.files import table_file

_COMMENT = re.compile(r"^\s*(#|//).*|\s#(\s.*)?$")  # but not the sign in "C#" or "Room #5"
_NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)"
# A number at the end, after a tab, a comma, a semicolon or a colon. Between two digits, as in
# "1,000" and "10:30", these marks belong to the entry.
_WEIGHT = re.compile(rf"(?:\t|(?<!\d)[,;:]|[,;:](?=\s))\s*({_NUMBER})\s*$")
_THOUSANDS = re.compile(r"(?<=\d),(?=\d)")
_KEPT_COMMA = "\0"  # stands for such a comma while a line is split


def read(path: str | Path) -> list[str]:
    """Reads the entries of a file; warns if it has weights, which are not used.

    Raises:
        ValueError: if a weight asks to suppress a word, or the file is JSON but no list of texts.
    """
    text = table_file.read_text(path).replace(_KEPT_COMMA, "")
    if re.match(r'\s*(\[\s*[{"\[\]]|\{)', text):
        return _read_json(path, text)
    lines = [line for raw in text.splitlines() if (line := _COMMENT.sub("", raw).strip())]
    weights = [_WEIGHT.search(line) for line in lines]
    if len(lines) > 1 and not weights[0] and all(weights[1:]) and len(_split(lines[0])) == 2:
        del lines[0], weights[0]  # the head of a table, such as "word,weight"

    entries, has_weights = [], False
    for line in lines:
        has_weights |= _has_weight(path, line)
        for cell in _split(_WEIGHT.sub("", line)):
            has_weights |= _has_weight(path, cell)  # as in "Acme:2, Kubernetes:3"
            entries.append(_WEIGHT.sub("", cell))
    if has_weights:
        warnings.warn(
            f"{path}: its weights are not used, since each program has a scale of its own; "
            "`--boost` sets the strength of all words.",
            stacklevel=2,
        )
    return entries


def _has_weight(path: str | Path, entry: str) -> bool:
    """Tells whether an entry ends in a weight; refuses one that is not positive."""
    weight = _WEIGHT.search(entry)
    if weight and float(weight[1]) <= 0:
        raise ValueError(
            f"{path}: {entry!r:.60} asks to suppress a word, but hotwords can only be preferred; "
            "remove it."
        )
    return bool(weight)


def _split(line: str) -> list[str]:
    """Splits a line at commas, semicolons and tabs; an entry in double quotes may hold commas."""
    # The last two are the comma and the enumeration comma of Chinese and Japanese.
    line = re.sub("[;\t\uff0c\u3001]", ",", _THOUSANDS.sub(_KEPT_COMMA, line))
    cells = next(csv.reader([line], skipinitialspace=True), [])
    return [cell.replace(_KEPT_COMMA, ",") for cell in cells]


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
