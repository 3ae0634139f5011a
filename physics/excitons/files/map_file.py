"""Reads a map over photon energy and bias, saved as a matrix or as a point in each row.

A matrix has one axis in its first row and the other in its first column, whichever way round.
Which axis holds the energies, and in what unit, is read from the labels; where they do not say, it
is the one reading that comes near the lines expected.  Ambiguous files are refused.
"""

import dataclasses
import itertools
import math
import os
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ....core.files.table_file import fold_name
from ...units import PLANCK
from ._cells import to_number
from ._number_table import NumberTable, find_marks, find_table
from .measured_file import PLAUSIBLE

_NUMBER = r"[+-]?(?:\d+[.,]?\d*|[.,]\d+)(?:e[+-]?\d+)?"
_TICK = re.compile(  # of an axis: 0.5, 0.5 V, Vsd=0.5, I (500 mV)
    rf"(?P<name>.*?[=:]\s*|.*?(?=[\d.,e+-]+ ?(?:m?e?V|nm)[)\]]?$))?(?P<number>{_NUMBER})"
    r" ?(?P<unit>m?e?V|nm)?[)\]]?",
    re.IGNORECASE,
)
_UNIT = re.compile(r"(?:^|(?<=[\s(\[/\\_,]))(m?eV|nm|m?V)[)\]\s]*$", re.IGNORECASE)
_LABEL = re.compile(r"\w+(?: ?[(\[]| in | ?/ ?|_)(?:m?eV|nm|m?V)\b[)\]]?", re.IGNORECASE)
_ENERGY = re.compile(r"energy|wave ?length|lambda|λ|ħω|^(e|h[vw]|wl)\b", re.IGNORECASE)
_BIAS = re.compile(r"bias|volt|field|^[uv]_?(sd|ds|b|d|g)?(\b|_)", re.IGNORECASE)
_CURRENT = re.compile(
    r"current|signal|photovolt|responsivity|eqe|^(i_?(p[ch])?|pc)\b", re.IGNORECASE
)
_TO_MEV = {"ev": lambda x: 1000 * x, "mev": lambda x: x, "nm": lambda x: PLANCK / x}
_NEAR = 300.0  # meV: how far from the lines expected an axis without a unit may end
_WIDEST_RANGE = 4.0  # ratio of photon energies: two octaves, more than one sweep of a laser
_NO_MAP = (
    "has no map; it must be a matrix with biases and photon energies in its first row and column, "
    "or have three columns such as `bias (V), energy (eV), photocurrent`."
)
_LEAST_MATRIX_WIDTH = 5  # the photon energies, and the four biases that a fit needs


@dataclasses.dataclass(frozen=True)
class PhotocurrentMap:
    """A measured map, with the arrays that `fit_photocurrent` takes."""

    photon_energy: np.ndarray  # [num], meV, ascending
    bias: np.ndarray  # [num_bias], V, ascending
    current: np.ndarray  # [num_bias, num], NaN where missing
    notes: list[str]  # what was assumed or left out


class _Axis(NamedTuple):
    label: str
    values: np.ndarray  # [num_points]
    hints: Sequence[str] = ()  # labels that may be of either axis

    def unit(self, kind: str) -> str:
        """Returns its unit in lower case, if it is the axis of a kind; empty if none is named."""
        labels = [self.label, *(hint for hint in self.hints if _kind(hint) == kind)]
        known = _TO_MEV if kind == "energy" else ("v", "mv")
        return next((unit for unit in map(_unit, labels) if unit in known), "")


class _Table(NamedTuple):
    titles: list[list[str]]  # the lines of text above the numbers, in cells
    header: list[str]  # the names of the columns; empty if no line has them
    values: np.ndarray  # [num_rows, width]
    lines: list[int]  # their numbers in the file
    columns: list[int]  # index of each in the file, where columns of remarks count too


def read_map(
    path: str | os.PathLike[str],
    *,
    near: float | None = None,
    unit: str | None = None,
    column: str | None = None,
    bias: Sequence[float] | None = None,
) -> PhotocurrentMap:
    r"""Reads a map of photocurrent, as ``gossamer fit-photocurrent`` does.

    Args:
        path: a file of text, xlsx, Parquet or JSON Lines. It holds a matrix with biases and photon
            energies or wavelengths in its first row and column, or a point in each row.
        near: a photon energy near the lines in meV, such as the band gap. It tells the axes and
            their units where the labels do not.
        unit: "meV", "eV" or "nm", if the file does not name that of the energies or wavelengths.
        column: name or number, from 1, of the column with the current, of points in rows.
        bias: V, of the spectra of a matrix that has only photon energies in its first column.

    Returns:
        The map on its grid; points that were measured several times are averaged.

    Raises:
        ValueError: if the file is damaged or ambiguous; the message names the line and the remedy.

    Example:
        >>> from pathlib import Path
        >>> from gossamer.physics.excitons import read_map
        >>> rows = ["bias (V),energy (eV),photocurrent", "0,1.8,1", "0,1.9,2", "1,1.8,3", "1,1.9,4"]
        >>> _ = Path("map.csv").write_text("\n".join(rows))
        >>> measured = read_map("map.csv")
        >>> measured.photon_energy.tolist(), measured.current.tolist()  # meV; a row for each bias
        ([1800.0, 1900.0], [[1.0, 2.0], [3.0, 4.0]])
    """
    cells = find_table(path, states=False, when_empty=_NO_MAP)
    # Where 1,850 could be either, it has a decimal comma: instruments do not group thousands.
    decimal_mark = find_marks(cells)[-1]
    notes = [*cells.notes]
    names = cells.header or [""] * len(cells.rows[0])
    has_named_axes = {"energy", "bias"} <= set(map(_kind, names))
    is_points = bias is None and bool(column or len(names) <= 3 or has_named_axes)
    try:
        table = _to_numbers(cells, decimal_mark, is_matrix=not is_points)
        if is_points:
            axes, current = _points(table, names, column)
        else:
            axes, current = _matrix(table) if bias is None else _spectra(table, bias)
        energy, volts = _interpret(axes, near, unit, notes)
        return PhotocurrentMap(*_arrange(energy, volts, current, notes), notes)
    except ValueError as error:
        # What was left out may be the cause, such as biases that have a unit in each cell.
        left_out = "".join(f" Note: {note}." for note in cells.notes)
        raise ValueError(f"{path}: {error}{left_out}") from None


def _to_numbers(cells: NumberTable, decimal_mark: str, is_matrix: bool) -> _Table:
    """Converts a table's cells to numbers; a matrix without a corner cell gets NaN there."""
    first, *others = cells.rows
    lacks_corner = len(first) >= _LEAST_MATRIX_WIDTH and all(first[:-1]) and not first[-1]
    if is_matrix and lacks_corner:  # the axis in the first row begins at the margin
        first = ["nan", *first[:-1]]
    rows = [first, *others]
    # Between spaces, nothing tells which column a missing number belongs to.
    if cells.is_spaced:
        for number, row in zip(cells.numbers, rows, strict=True):
            if not all(row):
                raise ValueError(f"line {number} has too few numbers; write nan for those missing.")
    values = np.array([[to_number(cell, decimal_mark) for cell in row] for row in rows])
    return _Table(cells.titles, cells.header, values, cells.numbers, cells.columns)


def _kind(label: str) -> str:
    """Returns what a label names: energy, bias, current, or nothing known."""
    if _TICK.fullmatch(label):
        return ""
    if _CURRENT.search(label):
        return "current"
    if _ENERGY.search(label) or _unit(label) in _TO_MEV:
        return "energy"
    return "bias" if _BIAS.search(label) else ""


def _unit(label: str) -> str:
    match = _UNIT.search(label)
    return match[1].lower() if match else ""


def _points(table: _Table, names: list[str], column: str | None) -> tuple[list[_Axis], np.ndarray]:
    """Reads the two axes and the current of a table that has one point in each row."""
    if len(names) < 3:
        raise ValueError("has one spectrum only; a map has three columns, or one for each bias.")
    kinds = [*map(_kind, names)]
    # A constant column, such as a fixed gate voltage, is no axis whatever its name.
    varying = [index for index, values in enumerate(table.values.T) if len(np.unique(values)) > 1]
    energies, biases = (
        [index for index in varying if kinds[index] == kind] for kind in ("energy", "bias")
    )
    if len(biases) > 1:
        listed = ", ".join(repr(names[index]) for index in biases)
        raise ValueError(f"has several columns of voltages that vary, {listed}; leave one of them.")
    others = [index for index in range(len(names)) if index not in energies + biases]
    # The current is the column asked for, by name or number; else the one named like a current;
    # else the last of three.
    if column is not None:
        wanted = fold_name(column)
        currents = [
            index
            for index in others
            if wanted in (fold_name(names[index]), str(table.columns[index] + 1))
        ]
    else:
        currents = [index for index in others if kinds[index] == "current"]
        currents = currents or (others[-1:] if len(names) == 3 else others)
    if len(currents) != 1:
        listed = ", ".join(
            repr(names[index]) if names[index] else str(table.columns[index] + 1)
            for index in others[:8]
        )
        raise ValueError(f"`--column` must name the column of the current, one of {listed}.")
    # The axes are the columns named as energy and bias, then the first of the remaining ones.
    axis_columns = [*energies[:1], *biases, *(index for index in others if index not in currents)][
        :2
    ]
    _check_filled(table.values[:, axis_columns], table.lines)
    return [_Axis(names[index], table.values[:, index]) for index in axis_columns], table.values[
        :, currents[0]
    ]


def _matrix(table: _Table) -> tuple[list[_Axis], np.ndarray]:
    """Reads the two axes and the current, point by point, of a matrix with axes in its margins."""
    values, lines, num = table.values, table.lines, table.values.shape[1] - 1
    # The axis across the columns is in a title line, as in "0.5 V", or else is the first row.
    for cells in reversed(table.titles):
        ticks = [tick for cell in cells[-num:] if (tick := _TICK.fullmatch(cell))]
        if len(ticks) == num:
            across = _read_ticks(ticks)
            break
    else:
        if not _begins_with_axis(values):
            raise ValueError(
                f"line {lines[0]} holds no biases or photon energies of the columns; add such a "
                "line, or give the biases by `--bias START:STOP:STEP`."
            )
        across, values, lines = _Axis("", values[0, 1:]), values[1:], lines[1:]
    _check_filled(values[:, :1], lines)
    return _spread(table, values[:, 0], across, values[:, 1:])


def _spectra(table: _Table, bias: Sequence[float]) -> tuple[list[_Axis], np.ndarray]:
    """Reads both axes and the current, point by point, of columns of spectra at given biases."""
    first = int(_begins_with_axis(table.values))  # which `bias` replaces
    values = table.values[first:]
    if values.shape[1] - 1 != len(bias):
        raise ValueError(
            f"has {values.shape[1] - 1} columns besides the photon energies in the first, and "
            f"`--bias` {len(bias)} values; give one for each."
        )
    _check_filled(values[:, :1], table.lines[first:])
    return _spread(table, values[:, 0], _Axis("bias (V)", np.array(bias)), values[:, 1:])


def _read_ticks(ticks: list[re.Match[str]]) -> _Axis:
    """Reads the axis that column titles such as "500 mV" or "1.7 eV" spell; voltages become V."""
    values = np.array([float(tick["number"].replace(",", ".")) for tick in ticks])
    units = [(tick["unit"] or "").lower() for tick in ticks]
    if {*units} <= {"v", "mv"}:
        return _Axis("bias (V)", values / [1000 if unit == "mv" else 1 for unit in units])
    if len({*units}) > 1:
        raise ValueError("its columns are named in different units; use one for all.")
    return _Axis(units[0], values)


def _begins_with_axis(values: np.ndarray) -> bool:
    """Tells whether a matrix's first row holds the axis of its columns, and no measurement.

    It does if its corner cell is empty. Otherwise it must look like a sweep, which seldom changes
    direction, and the corner must not continue the steps of the first column.
    """
    if len(values) < 3 or np.isnan(values[0, 1:]).any():
        return False
    corner, second, third = values[:3, 0]
    turns = np.count_nonzero(np.diff(np.sign(np.diff(values[0, 1:]))))
    is_continued = corner != 0 and abs(corner - second) <= 3 * abs(second - third)
    return bool(np.isnan(corner) or (turns <= 4 and not is_continued))


def _spread(
    table: _Table, down: np.ndarray, across: _Axis, current: np.ndarray
) -> tuple[list[_Axis], np.ndarray]:
    """Flattens a matrix to points: the two axes and the current, each ``[rows * columns]``.

    `down` is the axis of the rows. Labels above the matrix, such as `bias (mV)`, go to both axes as
    hints of their units.
    """
    above = " ".join(cell for cells in table.titles[-3:] for cell in cells[:2])
    labels = [label for label in _LABEL.findall(above) if _kind(label) in ("energy", "bias")]
    axes = [
        _Axis("", np.repeat(down, len(across.values))),
        across._replace(values=np.tile(across.values, len(down))),
    ]
    hints = [*labels, *table.header[:1]]
    return [axis._replace(hints=hints) for axis in axes], current.ravel()


def _check_filled(coordinates: np.ndarray, lines: list[int]) -> None:
    if len(empty := np.flatnonzero(np.isnan(coordinates).any(axis=1))):
        raise ValueError(f"line {lines[empty[0]]} lacks its bias or energy; mend or remove it.")


def _interpret(
    axes: list[_Axis], near: float | None, unit: str | None, notes: list[str]
) -> tuple[np.ndarray, np.ndarray]:
    """Decides which axis is which; returns each point's photon energy in meV and bias in V.

    Both orders of the axes are tried, in every unit unless one is given. Exactly one reading must
    agree with the labels and with `near`, the expected energy in meV. Guesses go to `notes`.
    """
    if unit is not None and unit.lower() not in _TO_MEV:
        raise ValueError(f"`--unit` must be eV, meV or nm, got {unit!r}.")
    readings = []
    for energy, bias in (axes, axes[::-1]):
        if (
            _kind(energy.label) == "bias"
            or _kind(bias.label) == "energy"
            or energy.values.min() <= 0
        ):
            continue
        named = unit.lower() if unit else energy.unit("energy")
        for trial_unit in [named] if named else _TO_MEV:
            mev = _TO_MEV[trial_unit](energy.values)
            # An axis that is labeled as an energy and has a unit is believed even far from `near`.
            if _is_plausible(mev, near) or (named and _kind(energy.label) == "energy"):
                readings.append((mev, bias, "" if named else trial_unit))
    if len(readings) != 1:
        ranges = " and ".join(f"{axis.values.min():g} to {axis.values.max():g}" for axis in axes)
        place, remedy = "", "give a photon energy `near` the lines"
        if near is not None:
            place, remedy = f" near {near:.0f} meV", "check `--unit`, `--material` and `--band-gap`"
        raise ValueError(
            f"has axes from {ranges}, which may be read in {len(readings) or 'no'} ways as photon "
            f"energies{place}; name them, as `energy (eV)` and `0.5 V`, or {remedy}."
        )
    ((mev, bias, guessed),) = readings
    if guessed:
        notes.append(f"the photon energies have no unit: read in {guessed.replace('v', 'V')}")
    if bias.unit("bias") not in ("v", "mv"):
        notes.append("the biases have no unit of V or mV: their numbers are taken for volts")
    return mev, bias.values / (1000 if bias.unit("bias") == "mv" else 1)


def _is_plausible(energy: np.ndarray, near: float | None) -> bool:
    """Tells whether values in meV can be the photon energies of a map with lines `near` one."""
    lowest, highest = energy.min(), energy.max()
    if highest >= _WIDEST_RANGE * lowest:
        return False
    if near is None:
        return PLAUSIBLE[0] < lowest and highest < PLAUSIBLE[1]
    return lowest - _NEAR < near < highest + _NEAR


def _arrange(
    energy: np.ndarray, bias: np.ndarray, current: np.ndarray, notes: list[str]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Sorts points into a grid: energies ``[num]``, biases ``[num_bias]``, and the current.

    The current is ``[num_bias, num]``: the mean where a point was measured more than once, and NaN
    where it is missing. Both cases are added to `notes`.
    """
    # The first numbering of grid lines by which the points could fill half of the grid.
    tried = itertools.product(_levels(energy), _levels(bias))
    fitting = (
        pair for pair in tried if math.prod(axis.max() + 1 for axis in pair) <= 2 * len(current)
    )
    columns, rows = next(fitting, (None, None))
    if columns is None or rows is None:
        raise ValueError(
            "its points lie on no grid; interpolate all spectra to the same photon energies."
        )
    known, shape = np.isfinite(current), (rows.max() + 1, columns.max() + 1)
    sums, counts = np.zeros(shape), np.zeros(shape)
    np.add.at(sums, (rows[known], columns[known]), current[known])
    np.add.at(counts, (rows[known], columns[known]), 1)
    if repeated := np.count_nonzero(counts > 1):
        notes.append(f"{repeated} points were measured more than once: averaged")
    if missing := np.count_nonzero(counts == 0):
        notes.append(f"{missing} of {counts.size} points of the map are missing")
    # Each grid line lies at the mean of its points, which may jitter.
    energy, bias = (
        np.bincount(places, values) / np.bincount(places)
        for places, values in ((columns, energy), (rows, bias))
    )
    return energy, bias, sums / np.where(counts, counts, np.nan)


def _levels(values: np.ndarray) -> Iterator[np.ndarray]:
    """Yields ways to number the grid lines of values: exactly, then ignoring a meter's jitter."""
    different, places = np.unique(values, return_inverse=True)
    yield places
    gaps = np.diff(different)
    if len(gaps) > 1:
        yield np.append([0], np.cumsum(gaps > 0.3 * np.sort(gaps)[-2]))[places]
