"""Couplings from the files of other programs, each in its own convention.

    TB2J        exchange.out      H = - sum_ij S (J + J_ani) S' + D . (S x S'), each pair twice, meV
    VAMPIRE     unit cell file    H = - sum_<ij> S J S', in joules; anisotropies in a material file
    mcsolver    parameter file    H = + sum_<ij> S J S' + sum S D S, spins of their length, kelvin
    ESpinS      .mcin             H = - sum_<ij> J S . S' + sum S A S, in eV

The program is known by the contents.  What a file holds beyond this, such as biquadratic exchange,
is refused, not left out.

References:
    X. He, N. Helbig, M. J. Verstraete, E. Bousquet, "TB2J: A python package for computing magnetic
        interaction parameters", Computer Physics Communications 264, 107938, 2021.
    R. F. L. Evans et al., "Atomistic spin model simulations of magnetic nanomaterials", Journal of
        Physics: Condensed Matter 26, 103202, 2014.
    L. Liu et al., mcsolver, https://github.com/golddoushi/mcsolver.
    N. Rezaei, M. Alaei, H. Akbarzadeh, "ESpinS: A program for classical Monte-Carlo simulations of
        spin systems", Computational Materials Science 202, 110947, 2022.
"""

import os
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ....core._guards import limits
from ....core.files.table_file import read_text
from ...units import BOLTZMANN
from .crystal import Bond, Crystal, cross_matrix, join_ends

JOULE = 1 / 1.602176634e-22  # meV
ANGSTROM = 0.1  # nm
BOHR = 0.0529177210903  # nm
NUMBER = r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
PAIR = re.compile(rf"^\s*(\S+)\s+(\S+)\s+\(([-\d\s,]+)\)\s+({NUMBER})\s+\(")  # of TB2J
AXES = "xyz"
ESPINS_PARTS = {
    "unit_cell_cart",
    "atoms_frac",
    "jij_parameters",
    "singleion_matrix",
    "singleion_axes_frac",
}


class Sites(NamedTuple):
    """What a file says of the spins of a cell."""

    cell: np.ndarray  # [3, 3], nm
    positions: np.ndarray  # [sites, 3], in lattice vectors
    anisotropy: np.ndarray  # [sites, 3, 3], meV


@np.errstate(over="raise", divide="raise", invalid="raise")
def read(
    path: str | os.PathLike[str], *, materials: str | os.PathLike[str] | None = None
) -> Crystal:
    """Reads the couplings of a crystal.

    Args:
        path: a file of one of the programs above.
        materials: the material file of VAMPIRE, for anisotropies.

    Raises:
        ValueError: if it is none, or holds what a `Crystal` has not; the message names the cause.
    """
    lines = read_text(path).splitlines()
    text = "\n".join(lines)
    limits.check_digits(path, text)
    try:
        if "J_iso" in text:
            sites, bonds = _read_tb2j(lines)
        elif "mcsolver" in "".join(lines[:1]):
            sites, bonds = _read_mcsolver(lines)
        elif re.search("jij_parameters", text, re.IGNORECASE):
            sites, bonds = _read_espins(lines)
        elif re.search("interactions|unit cell", text, re.IGNORECASE):
            sites, bonds = _read_vampire(lines, materials)
        else:
            raise ValueError("this is no file of TB2J, VAMPIRE, mcsolver or ESpinS.")
        return Crystal(sites.cell, sites.positions, join_ends(bonds), sites.anisotropy)
    except KeyError as error:
        reason = f"{error!s:.80} is missing in it; export the couplings again."
    except (IndexError, StopIteration):
        reason = "it ends early, or a line of it does; export the couplings again."
    except (OverflowError, FloatingPointError):
        reason = "a number of it is out of range; correct it."
    except ValueError as error:
        reason = f"{error!s:.300}"
    raise ValueError(f"{os.fspath(path)}: {reason}")


def _numbers(line: str) -> list[float]:
    return [float(word) for word in re.findall(NUMBER, line)]


def _read_tb2j(lines: list[str]) -> tuple[Sites, list[Bond]]:
    for words in ("Single Ion Anisotropy: ", "biquadratic", "Jprime"):
        if any(words in line for line in lines):
            raise ValueError(
                f"it has a part {words.strip(': ')!r}, whose convention is not documented; export "
                "the couplings without it."
            )
    start = next(i for i, line in enumerate(lines) if line.startswith("Cell"))
    cell = ANGSTROM * np.array([_numbers(line) for line in lines[start + 1 : start + 4]])
    atoms, axes = {}, {}
    rows = iter(lines[start + 4 :])
    for line in rows:
        words = line.split()
        if line.startswith(("Exchange", "Orbitals")):
            break
        if len(words) >= 6 and re.fullmatch(r"[A-Za-z]+\d+", words[0]):
            if "(" in line:  # name, K and the direction of its axis
                axes[words[0]] = _numbers(line.split(maxsplit=1)[1])
            else:
                atoms[words[0]] = [float(word) for word in words[1:]]
    found: list[tuple[str, str, tuple[int, int, int], np.ndarray]] = []
    for line in rows:
        if match := PAIR.match(line):
            i, j, k = (int(word) for word in match[3].split(","))
            found.append((match[1], match[2], (i, j, k), 2 * float(match[4]) * np.eye(3)))
        elif re.search(r"\bDMI:", line):
            vector = np.array(_numbers(line.split("DMI:")[1]))
            found[-1][3][:] += 2 * cross_matrix(vector)
        elif "J_ani:" in line:
            numbers = [_numbers(next(rows)) for _ in AXES]
            found[-1][3][:] += 2 * np.array(numbers)
    coupled = {name for pair in found for name in pair[:2]}
    names = {name: place for place, name in enumerate(x for x in atoms if x in coupled)}
    values = [atoms[name] for name in names]
    anisotropy = np.zeros((len(names), 3, 3))
    for place, name in enumerate(names):
        if name in axes:
            strength, *axis = axes[name]
            anisotropy[place] = strength * np.outer(axis, axis)
    sites = Sites(
        cell,
        np.array([value[:3] for value in values]) * ANGSTROM @ np.linalg.inv(cell),
        anisotropy,
    )
    bonds = [Bond(names[a], names[b], step, matrix) for a, b, step, matrix in found]
    return sites, bonds


def _read_vampire(
    lines: list[str], materials: str | os.PathLike[str] | None
) -> tuple[Sites, list[Bond]]:
    rows = iter([words for line in lines if (words := line.split("#")[0].split())])
    lengths = ANGSTROM * np.array(next(rows)[:3], float)
    vectors = np.array([next(rows)[:3] for _ in AXES], float)
    atoms = [next(rows) for _ in range(int(next(rows)[0]))]
    number, *kind = next(rows)
    width = {"isotropic": 1, "vectorial": 3, "tensorial": 9, "0": 1, "1": 3, "2": 9}.get(
        kind[0] if kind else "isotropic"
    )
    if width is None:
        raise ValueError(
            f"its interactions are {kind[0]}; give them in joules, as isotropic, vectorial or "
            "tensorial."
        )
    bonds = []
    for _ in range(int(number)):
        words = next(rows)
        if len(words) < 6 + width:
            raise ValueError(f"an interaction ends early: {' '.join(words)!r}.")
        values = np.array(words[6 : 6 + width], float) * JOULE
        exchange = values.reshape(3, 3) if width == 9 else np.diag(np.resize(values, 3))
        i, j, k = (int(word) for word in words[3:6])
        bonds.append(Bond(int(words[1]), int(words[2]), (i, j, k), exchange))
    kinds = [int(atom[4]) if len(atom) > 4 else 0 for atom in atoms]
    anisotropy = _read_materials(materials, kinds)
    positions = np.array([atom[1:4] for atom in atoms], float)
    # Vectors are given in units of the cell's size along x, y and z.
    return Sites(vectors * lengths, positions, anisotropy), bonds


def _read_materials(path: str | os.PathLike[str] | None, kinds: Sequence[int]) -> np.ndarray:
    """Anisotropies of atoms of so many kinds, ``[atoms, 3, 3]``, meV."""
    anisotropy = np.zeros((len(kinds), 3, 3))
    values: dict[tuple[int, str], str] = {}
    for line in read_text(path).splitlines() if path is not None else ():
        if match := re.match(r"\s*material\[(\d+)\]:([\w-]+)\s*=\s*([^!#]*)", line):
            values[int(match[1]) - 1, match[2]] = match[3]
    for place, kind in enumerate(kinds):
        strength = _numbers(values.get((kind, "uniaxial-anisotropy-constant"), "0"))[0]
        axis = np.array(_numbers(values.get((kind, "uniaxial-anisotropy-direction"), "0, 0, 1")))
        anisotropy[place] = strength * JOULE * np.outer(axis, axis) / (axis @ axis)
    return anisotropy


def _read_mcsolver(lines: list[str]) -> tuple[Sites, list[Bond]]:
    lines = [line for line in lines if line.strip()]
    headings = {line.split()[0].rstrip(":"): i for i, line in reversed(list(enumerate(lines)))}
    model = lines[headings["Model"] + 1].strip()
    if model != "Heisenberg":
        raise ValueError(f"its model is {model}; only Heisenberg spins are read.")
    cell = ANGSTROM * np.array([_numbers(lines[headings["Lattice"] + 1 + row]) for row in range(3)])
    spins, positions, anisotropy = [], [], []
    bonds = []
    for line in lines:
        named = dict(re.findall(rf"\b([A-Za-z]+)\s+({NUMBER})", line))
        if re.match(r"orb \d+:", line):
            spins.append(float(named["spin"]))
            positions.append(_numbers(line[line.index("[") : line.index("]")]))
            strengths = [float(named.get(f"D{axis}", 0)) for axis in AXES]
            anisotropy.append(-BOLTZMANN * spins[-1] ** 2 * np.diag(strengths))
        elif re.match(r"bond \d+:", line):
            source, target = (int(word) for word in re.findall(r"\borb (\d+)", line))
            i, j, k = (int(step) for step in _numbers(line[line.index("[") :]))
            matrix = [[named.get(f"J{a}{b}" if a != b else f"J{a}", 0) for b in AXES] for a in AXES]
            exchange = -BOLTZMANN * spins[source] * spins[target] * np.array(matrix, float)
            bonds.append(Bond(source, target, (i, j, k), exchange))
    return Sites(cell, np.array(positions), np.array(anisotropy)), bonds


def _read_espins(lines: list[str]) -> tuple[Sites, list[Bond]]:
    cell_rows = list(_section(lines, "unit_cell_cart"))
    unit = BOHR if cell_rows[0].strip().lower() == "bohr" else ANGSTROM
    cell = unit * np.array([_numbers(row) for row in cell_rows if len(_numbers(row)) == 3])
    atoms = [row.split() for row in _section(lines, "atoms_frac")]
    positions = np.array([atom[1:4] for atom in atoms], float)
    parts = {words[1] for line in lines if (words := line.lower().split())[:1] == ["begin"]}
    if unknown := sorted(parts - ESPINS_PARTS):
        raise ValueError(f"it has a part {unknown[0]!r}, which is not read; take it out.")
    anisotropy = np.zeros((len(atoms), 3, 3))
    for site, row in enumerate(_section(lines, "singleion_matrix")):
        named = dict(re.findall(rf"A([xyz]{{2}})\s*=\s*({NUMBER})", row))
        upper = np.array([[named.get(a + b, 0) for b in AXES] for a in AXES], float)
        anisotropy[site] = -1e3 * (upper + upper.T - np.diag(np.diag(upper)))
    for site, row in enumerate(_section(lines, "singleion_axes_frac")):
        *direction, strength = _numbers(row)
        axis = np.array(direction) @ cell
        anisotropy[site] -= 1e3 * strength * np.outer(axis, axis) / (axis @ axis)
    bonds = []
    for row in _section(lines, "jij_parameters"):
        parts = dict(part.strip().split("=", 1) for part in row.split(":") if "=" in part)
        ends = [np.array(_numbers(parts[name])) for name in ("f1", "f2")]
        (source, first), (target, second) = (_find_site(positions, end) for end in ends)
        i, j, k = (int(step) for step in second - first)
        bonds.append(Bond(source, target, (i, j, k), 1e3 * _numbers(parts["jij"])[0] * np.eye(3)))
    return Sites(cell, positions, anisotropy), bonds


def _section(lines: Sequence[str], name: str) -> Iterator[str]:
    """Lines between "Begin NAME" and "End NAME", in any letter case, without comments."""
    inside = False
    for line in lines:
        words = line.lower().split()
        if words[:1] == ["end"]:
            inside = False
        if inside and words and not line.lstrip().startswith(("!", "#")):
            yield line
        if words[:2] == ["begin", name]:
            inside = True


def _find_site(positions: np.ndarray, place: np.ndarray) -> tuple[int, np.ndarray]:
    """The site at a place in lattice vectors, and its cell."""
    steps = np.round(place - positions)
    distance = np.abs(place - positions - steps).max(1)
    site = int(np.argmin(distance))
    if distance[site] > 1e-3:
        raise ValueError(f"there is no site at {place.tolist()}.")
    return site, steps[site].astype(int)
