"""The parameter file of mcsolver.

    H = + sum_<ij> S_i J S_j + sum_i (Dx Sx^2 + Dy Sy^2 + Dz Sz^2 - H Sz)
        + alpha sum_<ij> (S_i . S_j - 3 (S_i . e)(S_j . e)) / r^3

in kelvin and angstrom, for spins of the length |spin|; its sign only says how a run starts.

Used: the models Heisenberg and Ising, nine components of J, D, the field, and `alpha` of dipoles.
    The sign of a spin only sets its initial direction in mcsolver, and is ignored. A spin S gets a
    moment of 2 S Bohr magnetons; with dipoles, the moments are scaled to give the dipolar strength
    `alpha`.
Warned of: a scan of fields, of which the first is taken, and lines that mcsolver does not read
    either.
Refused: the XY model (take Heisenberg with a positive Dz), and fields that differ between orbitals.

References:
    L. Liu et al., mcsolver, https://github.com/golddoushi/mcsolver: `fileio.py`, `Lattice.py`,
        `heisenbergLib.c`.
"""

import re
from typing import NamedTuple

import numpy as np

from ....units import BOHR_MAGNETON, BOLTZMANN, DIPOLE
from ..crystal import Bond, Crystal
from .parsing import ANGSTROM, Sites, assemble, beyond_model, integer, number, numbers, steps

COMPONENTS = ("x", "y", "z", "xy", "xz", "yz", "yx", "zx", "zy")  # as mcsolver counts them
HEADINGS = {"lattice", "orbitals", "bonds", "field", "dipole", "model"}
IRRELEVANT = {
    *("this", "supercell", "positions", "id", "temperature", "tmin", "hmin", "alpha"),
    *("measurement", "mesurement", "measure", "mesure", "orbgroup", "supergroup", "group"),
    *("topological", "localcircuit", "circuit", "end", "distribution", "sweeps", "xaxis"),
    *("algorithm", "ncores", "orb", "bond"),
}
ORBITAL = re.compile(r"orb\s*\d+\s*:.*\bspin\s+(\S+)\s+pos\s*\[(.*)\](.*?)(?:\bh\s+(\S+))?$")
BOND = re.compile(r"bond\s*\d+\s*:(.*)\borb\s*(\d+)\s+to\s+orb\s*(\d+)\s+over\s*\[(.*)\]")
G_FACTOR = 2.0


class Orbital(NamedTuple):
    """A spin of the cell."""

    length: float
    position: np.ndarray  # [3], in lattice vectors
    anisotropy: dict[str, float]  # K
    field: float  # K


def recognizes(text: str) -> bool:
    """Whether this is a parameter file."""
    return "mcsolver" in text.lstrip().partition("\n")[0].lower()


def read(text: str, remarks: list[str]) -> Crystal:
    """The crystal of a parameter file's text; what is assumed or left out goes to `remarks`."""
    lines = [line.strip() for line in text.lower().splitlines() if line.strip()]
    below = _split(lines, remarks)
    model = below["model"][0]
    if model not in ("heisenberg", "ising"):
        raise ValueError(
            f"its model is {model.upper()!s:.40}, but spins are those of Heisenberg or Ising; for "
            "an easy plane, choose Heisenberg and a positive Dz."
        )
    cell = ANGSTROM * np.array([numbers(row.split(), 3) for row in below["lattice"][:3]])
    orbitals = [_orbital(row) for row in _counted(lines, "orb", below["orbitals"], remarks)]
    lengths = np.array([orbital.length for orbital in orbitals])
    pairs = [_pair(row) for row in _counted(lines, "bond", below["bonds"], remarks)]
    named = [orbital.anisotropy for orbital in orbitals] + [pair[3] for pair in pairs]
    if model == "heisenberg" and len({tuple(names)[:3] for names in named if names}) > 1:
        remarks.append(
            "its lines name x, y and z in different orders. The names count here; mcsolver takes "
            "the numbers in their order."
        )
    ising = model == "ising"  # mcsolver takes the first J of a bond for them, and no D
    bonds = []
    for source, target, cells, values in pairs:
        if max(source, target) >= len(orbitals):
            raise ValueError(f"a bond from orb {source} to {target} of {len(orbitals)}.")
        matrix = next(iter(values.values())) * np.eye(3) if ising else _matrix(values)
        bonds.append(Bond(source, target, cells, matrix))
    bonds = [
        # mcsolver adds its terms, in kelvin, for spins with lengths; `Crystal` subtracts them, in
        # meV, for unit spins.
        bond._replace(exchange=-BOLTZMANN * lengths[[*bond[:2]]].prod() * bond.exchange)
        for bond in _without_repetitions(bonds)
    ]
    anisotropy = [
        -BOLTZMANN * orbital.length**2 * _matrix({} if ising else orbital.anisotropy)
        for orbital in orbitals
    ]
    positions = np.array([orbital.position for orbital in orbitals])
    alpha = number(below["dipole"][0].split()[-1]) if "dipole" in below else 0.0
    factor = _moment_per_spin(alpha, ising, remarks)
    # H is an energy for each unit of spin, whose moment is `factor` Bohr magnetons.
    field = BOLTZMANN * _field(below, orbitals, remarks) / (factor * BOHR_MAGNETON)
    return assemble(
        Sites(cell, positions, np.array(anisotropy)),
        bonds,
        moments=factor * lengths,
        field=np.array([0.0, 0.0, field]) if field else None,
        dipoles=alpha > 0,
        ising=ising,
    )


def _split(lines: list[str], remarks: list[str]) -> dict[str, list[str]]:
    """The lines that follow each heading."""
    below, heading = {}, ""
    for place, line in enumerate(lines):
        is_value = heading in ("model", "algorithm", "xaxis", "orbgroup")
        heading = "" if is_value else "".join(re.findall(r"^[>\s]*([a-z]+)", line))
        if heading in HEADINGS:
            below[heading] = lines[place + 1 :]
        elif heading and heading not in IRRELEVANT:
            remarks.append(f"the line {line!r:.60} is none that mcsolver reads; it is left out.")
    return below


def _counted(lines: list[str], word: str, below: list[str], remarks: list[str]) -> list[str]:
    """As many of the lines "WORD n:" as their heading announces."""
    rows = [line for line in lines if re.match(rf"{word}\s*\d+\s*:", line)]
    count = integer(below[0])
    if not 0 < count <= len(rows):
        raise ValueError(f"it announces {count} lines {word!r} and has {len(rows)}; correct it.")
    if count < len(rows):
        remarks.append(
            f"as in mcsolver, the first {count} of its {len(rows)} lines {word!r} count."
        )
    return rows[:count]


def _orbital(row: str) -> Orbital:
    """Parses a row "orb 0: type 0 spin S pos [x y z] Dx ... h H"; energies stay in K."""
    if not (match := ORBITAL.match(row)):
        raise ValueError(f"{row!r:.80} is not 'orb 0: type 0 spin S pos [x y z] Dx ...'.")
    position, field = numbers(match[2].split(), 3), number(match[4] or "0")
    return Orbital(abs(number(match[1])), position, _components(match[3], "d", 3), field)


def _pair(row: str) -> tuple[int, int, tuple[int, int, int], dict[str, float]]:
    """Parses a row "bond ...": source, target, the target's cell, and J in K by component."""
    if not (match := BOND.match(row)):
        raise ValueError(f"{row!r:.80} is not 'bond 0: Jx ... orb 0 to orb 1 over [i j k]'.")
    values = _components(match[1], "j", 9)
    return integer(match[2]), integer(match[3]), steps(match[4].split()), values


def _components(text: str, letter: str, most: int) -> dict[str, float]:
    """Parses text such as "jx 1.0 jy 2.0" into numbers by component, {"x": 1.0, "y": 2.0}.

    Names begin with `letter`, and are among the first `most` of `COMPONENTS`. A number without a
    name gets the component of its position.
    """
    values, name = {}, None
    for word in text.split():
        if word[0] == letter and name is None:
            # "jxx" is the same as "jx".
            name = word[1:2] if word[1:2] == word[2:] else word[1:]
            continue
        name = name or COMPONENTS[len(values) % most]
        if name not in COMPONENTS[:most] or name in values:
            raise ValueError(f"{letter.upper()}{name:.20} is unknown or repeated in {text!r:.80}.")
        values[name], name = number(word), None
    return values


def _matrix(values: dict[str, float]) -> np.ndarray:
    return np.array([[values.get(a if a == b else a + b, 0.0) for b in "xyz"] for a in "xyz"])


def _without_repetitions(bonds: list[Bond]) -> list[Bond]:
    """Each pair once: mcsolver skips a bond that it has already, and adds one that differs."""
    pairs: dict[tuple, np.ndarray] = {}
    for source, target, (i, j, k), matrix in bonds:
        key, back = (source, target, (i, j, k)), (target, source, (-i, -j, -k))
        if back in pairs:
            key, matrix = back, matrix.T
        if key not in pairs or not np.allclose(pairs[key], matrix, rtol=0, atol=1e-5):
            pairs[key] = pairs.get(key, 0.0) + matrix
    return [Bond(a, b, cell, matrix) for (a, b, cell), matrix in pairs.items()]


def _moment_per_spin(alpha: float, ising: bool, remarks: list[str]) -> float:
    """Bohr magnetons for a spin of length 1, such that dipoles have the strength alpha."""
    if alpha < 0:
        raise ValueError(f"the `alpha` of dipoles must not be negative, got {alpha}.")
    if alpha == 0:
        return G_FACTOR
    factor = float(np.sqrt(alpha * BOLTZMANN * ANGSTROM**3 / DIPOLE))
    remarks.append(
        f"`alpha` {alpha:g} is read as dipoles of {factor:.3g} Bohr magnetons per unit of spin, in "
        "an endless crystal with lengths in angstrom; mcsolver sums them within its supercell"
        + (" and takes all Ising spins to stand side by side." if ising else ".")
    )
    return factor


def _field(below: dict[str, list[str]], orbitals: list[Orbital], remarks: list[str]) -> float:
    """H, K; the `h` of the orbitals counts in files that have no scan of fields."""
    if "field" not in below:
        if len({orbital.field for orbital in orbitals}) > 1:
            raise beyond_model("an `h` that differs between its orbitals", "mcsolver")
        return orbitals[0].field
    first, last, count = numbers(below["field"][0].split()[1::2], 3)
    if count > 1 and first != last:
        remarks.append(f"of its fields from Hmin {first:g} to Hmax {last:g}, the first is taken.")
    return float(first)
