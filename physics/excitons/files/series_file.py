"""Reads a series: spectra in files or columns, each with its temperature, power or gate voltage."""

import functools
import os
import re
from collections.abc import Sequence
from pathlib import Path

from ..measured.series import Series
from . import measured_file
from ._column_titles import field_of
from ._number_table import find_table
from .spectra_file import read_with_reference

_TEMPERATURE, _POWER, _VOLTAGE = ("temperature", "K"), ("power", "uW"), ("voltage", "V")
_UNITS = {  # the quantity with its unit here, and the factor to that
    "K": (_TEMPERATURE, 1.0),
    "mK": (_TEMPERATURE, 1e-3),
    **{f"{prefix}W": (_POWER, 1e6 * 1e-3**power) for power, prefix in enumerate(["", *"munp"])},
    "V": (_VOLTAGE, 1.0),
    "mV": (_VOLTAGE, 1e-3),
}
_SPELLINGS = {unit.lower(): unit for unit in _UNITS} | {"\N{GREEK SMALL LETTER MU}w": "uW"}
# In names of files, 1p5 is 1.5 and m2V is -2 V. A hyphen after a word or a number only separates.
_CONDITION = re.compile(
    r"(?P<minus>(?:(?<![^\W_])|(?<=vg)|(?<=\bv)|(?<=_v))[-m\N{MINUS SIGN}])?"
    r"(?<![\d.])(?P<number>\d+(?:[.,p]\d+)?(?:e[-+]?\d+)?)[ _]?"
    rf"(?P<unit>{'|'.join(_SPELLINGS)})(?![^\W\d_]|/\w?m)"
)
Conditions = dict[tuple[str, str], set[float]]


def find_conditions(text: str) -> Conditions:
    """The values that a title or a file's name has of each quantity, as in ``flake_4K_20nW``."""
    found: Conditions = {}
    for match in _CONDITION.finditer(text.casefold()):
        quantity, factor = _UNITS[_SPELLINGS[match["unit"]]]
        sign = -1 if match["minus"] and quantity == _VOLTAGE else 1
        value = sign * float(re.sub("[,p]", ".", match["number"])) * factor
        found.setdefault(quantity, set()).add(float(f"{value:.12g}"))
    return found


def has_series(path: str | os.PathLike[str]) -> bool:
    """Whether a file's columns are named by temperatures, powers or voltages, not by fields."""
    header = find_table(path, states=True, when_empty=measured_file.NO_NUMBERS).header
    named = [title for title in header if find_conditions(title)]
    return len(named) > 1 and not any(field_of(title)[0] for title in header)


def read_series(
    paths: Sequence[Path],
    at: Sequence[str] = (),
    *,
    unit: str | None = None,
    decimal: str | None = None,
    column: str | None = None,
    reference: str | None = None,
) -> Series:
    """Reads all spectra of some files, in the ascending order of the one quantity that varies.

    That is taken from `at`, such as "4K" for each spectrum; else from the titles of the columns,
    the names of the files, or the lines above their numbers. See `read_spectra` for the rest.
    """
    read = functools.partial(measured_file.read, unit=unit, decimal=decimal, has_fields=False)
    spectra, origins, notes = [], [], []
    for path in paths:
        measured = read_with_reference(read, path, None, column, None)
        if measured.lines:
            raise ValueError(f"{path}: holds lines, and a series is of spectra; fit it by itself.")
        origins += [(path, spectrum.name) for spectrum in measured.spectra]
        if reference is not None:
            measured = read_with_reference(read, path, None, column, reference)
        spectra += measured.spectra
        notes += [f"{path.name}: {note}" for note in measured.notes]
    labels = [x.name if len(spectra) == len(paths) else f"{x.name}, {y}" for x, y in origins]
    if len(spectra) < 2:
        raise ValueError(f"{paths[0]}: a series needs several spectra; give more files or columns.")
    (quantity, its_unit), values = _read_given(at, len(spectra)) if at else _find_varied(origins)
    order = sorted(range(len(spectra)), key=values.__getitem__)
    spectra, labels = [spectra[i] for i in order], [labels[i] for i in order]
    return Series(quantity, its_unit, sorted(values), spectra, labels, notes)


def _read_given(at: Sequence[str], number: int) -> tuple[tuple[str, str], list[float]]:
    varied = _choose(at)
    if len(at) != number or len(varied) != 1:
        raise ValueError(
            f"`--at` takes a temperature, a power or a voltage for each of the {number} spectra, "
            f"in their order, as `4K 50K`, `20nW 1uW` or `m2V 0V`; got {' '.join(at)!r:.200}."
        )
    return varied[0]


def _find_varied(origins: Sequence[tuple[Path, str]]) -> tuple[tuple[str, str], list[float]]:
    """The quantity and its values, from the first kind of text in which one varies."""

    def read_preamble(path: Path) -> str:
        table = find_table(path, states=False, when_empty=measured_file.NO_NUMBERS)
        return "\n".join(" ".join(cells) for cells in table.titles)

    for describe in (lambda _, x: x, lambda x, _: x.stem, lambda x, _: read_preamble(x)):
        varied = _choose([describe(*origin) for origin in origins])
        if len(varied) > 1:
            raise ValueError(
                f"both the {varied[0][0][0]} and the {varied[1][0][0]} vary among these spectra; "
                "give those of one series, or the values of one quantity by `--at`."
            )
        if varied:
            return varied[0]
    path, title = next(
        (x for x in origins if not find_conditions(f"{x[0].stem} {x[1]}")), origins[0]
    )
    raise ValueError(
        f"{path}: column {title!r:.60} has no temperature, power or voltage of its own in its "
        "title, the file's name or its header; leave it out, choose a `--column`, or give all by "
        "`--at 4K 50K`."
    )


def _choose(texts: Sequence[str]) -> list[tuple[tuple[str, str], list[float]]]:
    """The quantities of which each text has one value, and not all the same, with these values."""
    found = [*map(find_conditions, texts)]
    complete = [x for x in found[0] if all(len(each.get(x, ())) == 1 for each in found)]
    pairs = [(x, [min(each[x]) for each in found]) for x in complete]
    return [(quantity, values) for quantity, values in pairs if len(set(values)) > 1]
