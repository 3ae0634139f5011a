"""What the readers share: units, numbers as programs write them, and sites found by their place."""

import math
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from .....core.files.table_file import read_text
from .....core.guards import limits
from ....units import HARTREE
from ..crystal import Bond, Crystal, join_ends

JOULE = 1 / 1.602176634e-22  # meV
RYDBERG = HARTREE / 2  # meV
ANGSTROM = 0.1  # nm
NUMBER = r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
AXES = "xyz"


class Sites(NamedTuple):
    """What a file says of the spins of a cell."""

    cell: np.ndarray  # [3, 3], nm
    positions: np.ndarray  # [sites, 3], in lattice vectors
    anisotropy: np.ndarray  # [sites, 3, 3], meV


def assemble(
    sites: Sites, bonds: Sequence[Bond], biquadratic: Sequence[Bond] = (), **terms: Any
) -> Crystal:
    """The crystal of pairs that are listed once or from both ends; `terms` are its other fields."""
    return Crystal(
        sites.cell,
        sites.positions,
        join_ends(bonds),
        sites.anisotropy,
        biquadratic=join_ends(biquadratic),
        **terms,
    )


def read_named(path: Path) -> str:
    """The text of a file that belongs to the one being read."""
    if not os.path.exists(path) or os.path.isdir(path):  # these take names of any length
        raise ValueError(f"it needs the file {str(path)!r:.200}, which is missing.")
    text = read_text(path)
    limits.check_digits(path, text)
    return text


def number(word: str) -> float:
    """A finite number, also with the exponent of Fortran or a decimal comma."""
    plain = word.strip().lower().replace("d", "e").replace(",", ".")
    if not re.fullmatch(NUMBER, plain) or not math.isfinite(float(plain)):
        raise ValueError(f"{word.strip()!r:.60} stands where a number belongs; correct it.")
    return float(plain)


def split(line: str) -> list[str]:
    """Splits a line of Fortran input at spaces and at commas, unless these are decimal marks."""
    words = line.split()
    if "." not in line and all(word.count(",") == 1 for word in words if "," in word):
        words = [re.sub(r"(?<=\d),(?=\d)", ".", word) for word in words]
    return " ".join(words).replace(",", " ").split()


def integer(word: str) -> int:
    """A whole number, with or without a decimal point."""
    value = number(word)
    if not value.is_integer() or abs(value) >= 2**31:
        raise ValueError(f"{word!r:.60} stands where a count or an index belongs; correct it.")
    return int(value)


def numbers(words: Sequence[str], length: int) -> np.ndarray:
    """The first `length` words of a row as numbers."""
    if len(words) < length:
        raise ValueError(f"a line ends early: {' '.join(words)!r:.80} is not {length} numbers.")
    return np.array([number(word) for word in words[:length]])


def steps(words: Sequence[str]) -> tuple[int, int, int]:
    """The cell that three words name, in lattice vectors."""
    return integer(words[0]), integer(words[1]), integer(words[2])


def direction(vector: np.ndarray) -> np.ndarray:
    """The unit vector along an axis that a file gives."""
    if not vector.any():
        raise ValueError("an axis of it has no length; give it a direction.")
    return vector / np.linalg.norm(vector)


def uniaxial(strength: float, axis: np.ndarray) -> np.ndarray:
    """The matrix A of the energy -strength (S . axis)^2; the length of `axis` does not count."""
    return strength * np.outer(direction(axis), direction(axis)) if strength else np.zeros((3, 3))


def beyond_model(what: str, program: str) -> ValueError:
    """The refusal of a setting that belongs to the material, and so must not be left out."""
    return ValueError(
        f"it has {what}, which gossamer's ordered crystals do not have; without that it would be "
        f"another material, so simulate it by {program}."
    )


def invert(cell: np.ndarray) -> np.ndarray:
    """The matrix that takes Cartesian rows to lattice vectors."""
    if abs(np.linalg.det(cell)) < 1e-12:
        raise ValueError(f"the lattice vectors {cell.tolist()} span no volume.")
    return np.linalg.inv(cell)


def find_site(positions: np.ndarray, place: np.ndarray) -> tuple[int, np.ndarray]:
    """The site at a place in lattice vectors, and its cell."""
    cells = np.round(place - positions)
    distance = np.abs(place - positions - cells).max(1)
    site = int(np.argmin(distance))
    if distance[site] > 1e-3:
        raise ValueError(f"there is no site at {place.tolist()}.")
    return site, cells[site].astype(int)
