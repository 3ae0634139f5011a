"""The .mcin file of ESpinS.

    H = sum_<ij> (-J S_i . S_j + B (S_i . S_j)^2 + D . (S_i x S_j)) / (m_i m_j)
        + sum_i Delta (n . S_i)^2 + mu_B B . S_i

in eV, for spins of the length m of their moments: J and D hold for unit spins, the others do not.

Used: J, its matrices, B, D, single-ion axes and matrices, the field, and their units. As in ESpinS,
    a block counts only if its `ham_` switch is on; otherwise a warning names it.
Refused: `spin_glass`, unknown keywords, and the `.inp1.mcin` and `.inp2.mcin` that only prepare a
    run.

References:
    N. Rezaei, M. Alaei, H. Akbarzadeh, "ESpinS: A program for classical Monte-Carlo simulations of
        spin systems", Computational Materials Science 202, 110947, 2022; `parameters.F90` and
        `get_quant.F90` of https://github.com/nafiserb/ESpinS.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ....units import BOHR
from ..crystal import Bond, Crystal, cross_matrix
from .parsing import (
    ANGSTROM,
    AXES,
    RYDBERG,
    Sites,
    assemble,
    beyond_model,
    direction,
    find_site,
    invert,
    number,
    numbers,
    split,
    uniaxial,
)

SWITCHES = {  # and the blocks that they turn on
    "ham_jij_matrix": ("jij_matrix",),
    "ham_bij": ("bij_parameters",),
    "ham_dij": ("dij_parameters", "dij_vectors_frac", "dij_vectors_cart"),
    "ham_singleion": ("singleion_axes_frac", "singleion_axes_cart"),
    "ham_singleion_matrix": ("singleion_matrix",),
    "ham_field": ("field_axes_frac", "field_axes_cart"),
}
PARTS = {"unit_cell_cart", "atoms_frac", "atoms_cart", "jij_parameters"}.union(*SWITCHES.values())
IRRELEVANT = re.compile(
    r"(tems?|steps|pt|sfactor|staggered_m|binning|energy|order_parameter|shells)(_\w+)?|seeds"
    r"|supercell_size|initial_sconfig|mcarlo_mode|tilt_angles_max|neighbors_tol|spin_correlation"
    r"|spin_glass_seed|parameter_unit|length_unit|coordinate"  # these three are for its output
)
LENGTHS = {"ang": ANGSTROM, "bohr": BOHR}
ENERGIES = {"ev": 1e3, "ryd": RYDBERG}


class Block(NamedTuple):
    """The lines between "Begin" and "End", and the units that the first of them may name."""

    rows: list[str]
    length: float  # nm
    energy: float  # meV


class Atoms(NamedTuple):
    """The magnetic atoms of the cell."""

    cell: np.ndarray  # [3, 3], nm
    labels: list[str]
    positions: np.ndarray  # [sites, 3], in lattice vectors
    moments: np.ndarray  # [sites], the lengths of spins


def recognizes(text: str) -> bool:
    """Whether this is an input of ESpinS, for any of its steps."""
    return bool(re.search(r"^[ \t]*begin\s*unit_cell_cart", text, re.IGNORECASE | re.MULTILINE))


def read(text: str, remarks: list[str]) -> Crystal:
    """The crystal of a .mcin file's text; what is left out is added to `remarks`."""
    blocks = _active_blocks(*_parts(text), remarks)
    atoms = _atoms(blocks)
    sites = Sites(atoms.cell, atoms.positions, _anisotropy(blocks, atoms))
    bonds = _exchange(blocks, atoms)
    chiral = _pairs(blocks, "dij", atoms)
    vectors = [vector for _, vector, _ in _vectors(blocks, "dij_vectors", atoms)]
    if len(vectors) != len(chiral):
        raise ValueError(f"it has {len(chiral)} dij_parameters, but {len(vectors)} dij_vectors.")
    # ESpinS adds the DMI and the biquadratic term to the energy; `Crystal` subtracts them.
    bonds += [
        pair._replace(exchange=-pair.exchange * cross_matrix(direction(vector)))
        for pair, vector in zip(chiral, vectors, strict=True)
        if pair.exchange
    ]
    # B (S . S')^2 / (m m') of spins with the lengths m, m' is B m m' for unit spins.
    biquadratic = [
        pair._replace(exchange=-pair.exchange * atoms.moments[[*pair[:2]]].prod())
        for pair in _pairs(blocks, "bij", atoms)
    ]
    return assemble(sites, bonds, biquadratic, moments=atoms.moments, field=_field(blocks, atoms))


def _parts(text: str) -> tuple[dict[str, str], dict[str, Block]]:
    """Splits a .mcin file, in lower case, into keywords and Begin ... End blocks by name."""
    keywords, blocks = {}, {}
    lines = (re.split("[!#]", line)[0].strip() for line in text.lower().splitlines())
    lines = filter(None, lines)
    for line in lines:
        if begin := re.fullmatch(r"begin\s*(\w+)", line):
            name, into, value = begin[1], blocks, _block(begin[1], lines)
        else:
            name, value = re.split(r"\s*[=:\s]\s*", line + " ", maxsplit=1)
            into = keywords
        if name in into:
            raise ValueError(f"it has {name!r:.60} twice; take one out.")
        into[name] = value
    return keywords, blocks


def _block(name: str, lines: Iterator[str]) -> Block:
    """Consumes `lines` up to "End NAME"; a first row of units overrides angstrom and eV."""
    rows = []
    for line in lines:
        if re.fullmatch(rf"end\s*{name}", line):
            break
        rows.append(line)
    else:
        raise ValueError(f"it ends early, without 'End {name:.60}'.")
    units = re.split(r"[\s,;:-]+", rows[0]) if rows else []
    if not units or not set(units) <= LENGTHS.keys() | ENERGIES.keys():
        return Block(rows, LENGTHS["ang"], ENERGIES["ev"])
    length = LENGTHS["bohr" if "bohr" in units else "ang"]
    return Block(rows[1:], length, ENERGIES["ryd" if "ryd" in units else "ev"])


def _active_blocks(
    keywords: dict[str, str], blocks: dict[str, Block], remarks: list[str]
) -> dict[str, Block]:
    """The blocks that count: those whose `ham_...` switch is on, or that need none.

    Unknown parts and random couplings are refused; what is left out is added to `remarks`.
    """
    if "jij_parameters" not in blocks:
        raise ValueError(
            "it has no block Jij_parameters, like the .inp1.mcin and .inp2.mcin that ESpinS "
            "prepares a run with; give the .mcin file that `mc.x -inp2` writes."
        )
    # Fortran's true is written t, true or .true.; no spelling of false has a t.
    if "t" in keywords.get("spin_glass", ""):
        raise beyond_model("the random couplings of `spin_glass`", "ESpinS")
    if keywords.get("boundary", "").startswith("open"):
        remarks.append("its open `boundary` is left out: the crystal is endless.")
    unknown = (keywords.keys() - {*SWITCHES, "spin_glass", "boundary"}) | (blocks.keys() - PARTS)
    if unknown := sorted(name for name in unknown if not IRRELEVANT.fullmatch(name)):
        raise ValueError(
            f"it has a part {unknown[0]!r:.60}, which is unknown; if that is spelled right, "
            "it may change the material, so simulate it by ESpinS."
        )
    blocks = dict(blocks)
    for switch, names in SWITCHES.items():
        present = [name for name in names if name in blocks]
        if "t" in keywords.get(switch, ""):
            if not present:
                raise ValueError(f"`{switch}` is true, but the block {names[0]} is missing.")
        elif present:
            remarks.append(f"as in ESpinS, {present[0]} is left out unless `{switch} = .true.`.")
            blocks = {name: block for name, block in blocks.items() if name not in present}
    return blocks


def _atoms(blocks: dict[str, Block]) -> Atoms:
    """The cell in nm and its atoms, from rows "label x y z moment", Cartesian or fractional."""
    vectors = blocks["unit_cell_cart"]
    cell = vectors.length * np.array([numbers(split(row), 3) for row in vectors.rows])
    if cell.shape != (3, 3):
        raise ValueError(f"unit_cell_cart has {len(cell)} lines of numbers; give three.")
    atoms = blocks["atoms_cart" if "atoms_cart" in blocks else "atoms_frac"]
    values = np.array([numbers(split(row)[1:], 4) for row in atoms.rows])
    positions = values[:, :3]
    if "atoms_cart" in blocks:
        positions = atoms.length * positions @ invert(cell)
    return Atoms(cell, [split(row)[0] for row in atoms.rows], positions, np.abs(values[:, 3]))


def _pairs(blocks: dict[str, Block], name: str, atoms: Atoms) -> list[Bond]:
    """The bonds of the block NAME_parameters, each with one number in meV; none without it.

    A row "f1=x,y,z:f2=x,y,z:NAME=value" gives both ends in lattice vectors; c1 and c2 give them in
    Cartesian coordinates.
    """
    if (block := blocks.get(f"{name}_parameters")) is None:
        return []
    pairs = []
    for row in block.rows:
        parts = dict(re.findall(r"(\w+)\s*=([^:]*)", row))
        ends = []
        for end in "12":
            place = numbers(split(parts.get(f"c{end}") or parts[f"f{end}"]), 3)
            if f"c{end}" in parts:
                place = block.length * place @ invert(atoms.cell)
            ends.append(find_site(atoms.positions, place))
        (source, source_cell), (target, target_cell) = ends
        i, j, k = (int(step) for step in target_cell - source_cell)
        pairs.append(Bond(source, target, (i, j, k), np.array(block.energy * number(parts[name]))))
    return pairs


def _exchange(blocks: dict[str, Block], atoms: Atoms) -> list[Bond]:
    """The exchange bonds with matrices ``[3, 3]`` in meV: isotropic, or those of jij_matrix."""
    pairs = _pairs(blocks, "jij", atoms)
    if (block := blocks.get("jij_matrix")) is None:
        return [pair._replace(exchange=pair.exchange * np.eye(3)) for pair in pairs]
    # The pairs are in meV by now, so jij=1 has become one eV.
    if len(block.rows) != len(pairs) or any(pair.exchange != ENERGIES["ev"] for pair in pairs):
        raise ValueError("jij_matrix is read if it has a line for each pair, and these have jij=1.")
    rows = (numbers(re.findall(r"=\s*([^,\s]*)", row), 9).reshape(3, 3) for row in block.rows)
    return [
        pair._replace(exchange=block.energy * row) for pair, row in zip(pairs, rows, strict=True)
    ]


def _vectors(
    blocks: dict[str, Block], name: str, atoms: Atoms
) -> Iterator[tuple[str, np.ndarray, list[str]]]:
    """Yields the label, Cartesian vector and further words of each row of NAME_frac or _cart."""
    for kind, basis in (("frac", atoms.cell), ("cart", np.eye(3))):
        for row in blocks[f"{name}_{kind}"].rows if f"{name}_{kind}" in blocks else ():
            label, *words = split(row) if row[0].isalpha() else ["", *split(row)]
            yield label, numbers(words, 3) @ basis, words[3:]


def _axes(blocks: dict[str, Block], name: str, atoms: Atoms) -> list[tuple[float, np.ndarray]]:
    """Strength and Cartesian axis of each site, from the block NAME_frac or NAME_cart.

    The n-th row with a label belongs to the n-th atom of that label; rows without labels are in the
    order of the atoms. The list is empty if there is no such block.
    """
    if not (rows := list(_vectors(blocks, name, atoms))):
        return []
    labels = atoms.labels if rows[0][0] else [""] * len(atoms.labels)
    if sorted(row[0] for row in rows) != sorted(labels):
        raise ValueError(f"{name} must have a line 'label x y z strength' for each atom.")
    ordered = [rows.pop([row[0] for row in rows].index(label)) for label in labels]
    return [(float(numbers(rest, 1)[0]), axis) for _, axis, rest in ordered]


def _anisotropy(blocks: dict[str, Block], atoms: Atoms) -> np.ndarray:
    """The single-ion matrices A of `Crystal`, ``[sites, 3, 3]``, meV, from axes and matrices."""
    energy = np.zeros((len(atoms.labels), 3, 3))
    for site, (strength, axis) in enumerate(_axes(blocks, "singleion_axes", atoms)):
        block = blocks.get("singleion_axes_frac") or blocks["singleion_axes_cart"]
        energy[site] += uniaxial(block.energy * strength, axis)
    if block := blocks.get("singleion_matrix"):
        if len(block.rows) != len(atoms.labels):
            raise ValueError("singleion_matrix must have a line for each atom.")
        for site, row in enumerate(block.rows):
            named = dict(re.findall(r"(\w+)\s*=\s*([^,\s]*)", row))
            # The matrix is symmetric, and the file names only its upper triangle.
            values = [[named[f"a{min(a, b)}{max(a, b)}"] for b in AXES] for a in AXES]
            energy[site] += block.energy * np.array([numbers(words, 3) for words in values])
    # ESpinS adds the term, for spins as long as their moments; `Crystal` subtracts it, for unit
    # spins.
    return -energy * atoms.moments[:, None, None] ** 2


def _field(blocks: dict[str, Block], atoms: Atoms) -> np.ndarray | None:
    """In T; the spins of ESpinS point against it."""
    axes = _axes(blocks, "field_axes", atoms)
    fields = np.array([-size * direction(axis) if size else np.zeros(3) for size, axis in axes])
    if fields.any() and not np.allclose(fields, fields[0]):
        raise beyond_model("field_axes that differ between atoms", "ESpinS")
    return fields[0] if fields.any() else None
