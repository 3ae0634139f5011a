"""The unit cell file of VAMPIRE.

    H = - sum_<ij> (S_i J S_j + B (S_i . S_j)^2)

in joules for unit spins; each pair is listed from both ends and counts once.  "Normalised"
interactions are factors of the constants in the material file.

Used: isotropic, vectorial and tensorial interactions, normalised or in joules; a second block, of
    biquadratic ones. Of materials: `exchange-matrix`, `biquadratic-exchange-matrix`, second-order
    uniaxial and fourth-order cubic anisotropy under either of their keywords, their directions,
    `atomic-spin-moment`, and units such as `!meV`. Of `input`: the applied field, dipoles,
    `exchange:ab-initio`, and the built-in crystals `sc`, `bcc` and `fcc`, of one material with
    nearest neighbors.
Ignored: constraints, shapes of samples, and the rest of `input`.
Warned of: temperature rescaling, constants that VAMPIRE itself ignores for this cell, and
    `non-magnetic` atoms, which are removed.
Refused: other keywords of materials unless their value changes nothing, such as higher anisotropies
    and alloys; other built-in crystals.

References:
    R. F. L. Evans et al., "Atomistic spin model simulations of magnetic nanomaterials", Journal of
        Physics: Condensed Matter 26, 103202, 2014; `src/unitcell`, `src/exchange` and
        `src/anisotropy` of https://github.com/richard-evans/vampire.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ..crystal import Bond, Crystal
from . import tb2j, vampire_lattices
from .parsing import (
    ANGSTROM,
    JOULE,
    NUMBER,
    Sites,
    assemble,
    beyond_model,
    integer,
    number,
    numbers,
    read_named,
    steps,
)
from .vampire_materials import (
    BIQUADRATIC,
    EXCHANGE,
    LARGEST,
    Material,
    applied_field,
    read_materials,
    read_settings,
)

WIDTHS = {"isotropic": 1, "vectorial": 3, "tensorial": 9, "0": 1, "1": 3, "2": 9, "tensor": 9}
COMPLEX = re.compile(rf"\(?({NUMBER})({NUMBER})j\)?|({NUMBER})j")
CELL_FILE, MATERIAL_FILE = "material:unit-cell-file", "material:file"
# TB2J 0.9.9 fills numbers to twelve characters by a zero, which turns 1.00000e-22 into e-220.
PADDED = re.compile(r"(?<=\s\d\.\d{5}e-[1-3]\d)0\b")
OF_TB2J = re.compile(r"# Unit cell size \(Angstrom\):\s.*\s# Unit cell lattice vectors:")


class Interactions(NamedTuple):
    """A block of pairs."""

    pairs: list[Bond]  # with [3, 3] numbers as they stand there
    kind: str  # of `WIDTHS`
    normalized: bool


class UnitCell(NamedTuple):
    """Atoms and their pairs, before materials give them constants."""

    sites: Sites
    kinds: list[int]  # the material of each atom
    blocks: list[Interactions]  # exchange, and perhaps biquadratic exchange


def recognizes(text: str) -> bool:
    """Whether this is a unit cell file, by four rows of three numbers, or a file `input`."""
    rows = _rows(text[:100_000])[:4]
    is_cell = len(rows) == 4 and all(re.fullmatch(r"([-+.,\deEdD]+ ){3}", _join(r)) for r in rows)
    return is_cell or _is_input(text)


def read(
    text: str, path: Path, materials: str | os.PathLike[str] | None, remarks: list[str]
) -> Crystal:
    """The crystal of a unit cell file and its materials, or of the file `input` that names both."""
    settings = read_settings(text) if _is_input(text) else _settings_beside(path)
    if materials is None and MATERIAL_FILE in settings:
        materials = path.parent / settings[MATERIAL_FILE]
    by_kind = _materials(materials, remarks)
    if not _is_input(text):
        cell = _unit_cell(text, remarks)
    elif CELL_FILE in settings:
        cell = _unit_cell(read_named(path.parent / settings[CELL_FILE]), remarks)
    else:
        cell = _built_in(settings, by_kind, remarks)
    sites, kinds, blocks = cell if materials is None else _magnetic(cell, by_kind, remarks)
    site_materials = [by_kind[kind] for kind in kinds if by_kind]
    # With `exchange:ab-initio`, the constants of the material file count twice.
    factor = 1.0 if settings.get("exchange:ab-initio", "false").lower() == "false" else 2.0
    bonds = _exchange(blocks[0], site_materials, kinds, factor, remarks)
    if site_materials:
        sites = sites._replace(
            anisotropy=np.array([material.anisotropy for material in site_materials])
        )
    biquadratic = _biquadratic(blocks, sites, site_materials, kinds, factor, remarks)
    return assemble(sites, bonds, biquadratic, **_terms(site_materials, settings, remarks))


def _unit_cell(text: str, remarks: list[str]) -> UnitCell:
    """Parses a unit cell file: size, three lattice vectors, atoms, and blocks of interactions.

    Known faults of TB2J's exports are mended, and added to `remarks`.
    """
    text, padded = PADDED.subn("", text)
    if padded:
        remarks.append(
            f"{padded} exponents end in a zero too many, as TB2J 0.9.9 wrote them: e-220 is read "
            "as e-22. VAMPIRE itself would lose these couplings."
        )
    rows = iter(_rows(text))
    lengths = numbers(next(rows), 3)
    # Vectors are given in units of the cell's size along x, y and z.
    cell = ANGSTROM * lengths * np.array([numbers(next(rows), 3) for _ in range(3)])
    atoms = [next(rows) for _ in range(integer(next(rows)[0]))]
    positions = np.array([numbers(atom[1:], 3) for atom in atoms])
    kinds = [integer(atom[4]) if len(atom) > 4 else 0 for atom in atoms]
    # Each block consumes its own rows, so that the loop meets only their heads.
    blocks = [_interactions(head, rows, len(atoms)) for head in rows]
    if not 1 <= len(blocks) <= 2:
        raise ValueError(f"it has {len(blocks)} blocks of interactions; give one or two.")
    if OF_TB2J.search("\n".join(line.strip() for line in text[:1000].splitlines())):
        pairs = _from_tb2j(blocks[0].pairs, blocks[0].kind, lengths, remarks)
        blocks[0] = blocks[0]._replace(pairs=pairs)
    return UnitCell(Sites(cell, positions, np.zeros((len(atoms), 3, 3))), kinds, blocks)


def _built_in(
    settings: dict[str, str], by_kind: dict[int, Material], remarks: list[str]
) -> UnitCell:
    """The cell of a cubic crystal that VAMPIRE builds itself: one site, nearest neighbors."""
    sites, pairs = vampire_lattices.build(settings, remarks)
    if by_kind.keys() != {0}:
        raise ValueError(
            f"a built-in crystal is read with material[1] alone, but it has {len(by_kind)} "
            "materials; give a unit cell file."
        )
    block = Interactions(pairs, "isotropic", normalized=True)
    # The same pairs serve as a second, biquadratic block if the material has such constants.
    return UnitCell(sites, [0], [block] * (1 + any(by_kind[0].biquadratic.values())))


def _magnetic(cell: UnitCell, by_kind: dict[int, Material], remarks: list[str]) -> UnitCell:
    """The unit cell without the atoms whose material is `non-magnetic`."""
    if missing := sorted(set(cell.kinds) - by_kind.keys()):
        raise ValueError(f"its material file has no material[{missing[0] + 1}]; add it.")
    kept = [atom for atom, kind in enumerate(cell.kinds) if by_kind[kind].is_magnetic]
    if len(kept) == len(cell.kinds):
        return cell
    if not kept:
        raise ValueError("all its atoms are `non-magnetic`; give one a moment.")
    remarks.append("atoms that are `non-magnetic` are left out, with their couplings.")
    new_index = {atom: place for place, atom in enumerate(kept)}

    def renumber(pairs: list[Bond]) -> list[Bond]:
        return [
            Bond(new_index[a], new_index[b], n, j)
            for a, b, n, j in pairs
            if a in new_index and b in new_index
        ]

    return UnitCell(
        Sites(cell.sites.cell, cell.sites.positions[kept], cell.sites.anisotropy[kept]),
        [cell.kinds[atom] for atom in kept],
        [block._replace(pairs=renumber(block.pairs)) for block in cell.blocks],
    )


def _rows(text: str) -> list[list[str]]:
    return [words for line in text.splitlines() if (words := line.split("#")[0].split())]


def _join(words: list[str]) -> str:
    return "".join(f"{word} " for word in words)


def _is_input(text: str) -> bool:
    return bool(re.search(rf"^[ \t]*{MATERIAL_FILE}\s*=", text, re.MULTILINE))


def _settings_beside(path: Path) -> dict[str, str]:
    """The settings of the file `input` in the same folder, if it names this unit cell file."""
    beside = path.with_name("input")
    settings = read_settings(read_named(beside)) if beside.is_file() else {}
    return settings if Path(settings.get(CELL_FILE, "")) == Path(path.name) else {}


def _real(word: str) -> float:
    """TB2J 0.9 writes complex numbers, of which later versions keep the real part."""
    if not (match := COMPLEX.fullmatch(word) if "j" in word else None):
        return number(word)
    return number(match[1] or "0")


def _interactions(head: list[str], rows: Iterator[list[str]], atoms: int) -> Interactions:
    """Consumes one block of pairs from `rows`; its `head` gives their number and kind.

    A row is "id source target i j k" and 1, 3 or 9 values: an isotropic, diagonal or full matrix.
    `atoms` is the number of atoms in the cell.
    """
    if len(head) > 6:
        raise ValueError(f"{_join(head)!r:.80} is more than its block announces; correct that.")
    name = head[1].lower() if len(head) > 1 else "isotropic"
    kind = re.sub("^normali[sz]ed-", "", name)
    if kind not in WIDTHS:
        raise ValueError(
            f"its interactions must be isotropic, vectorial or tensorial, got {name:.60}."
        )
    pairs, width = [], WIDTHS[kind]
    for _ in range(integer(head[0])):
        words = next(rows)
        if len(words) < 6 + width:
            raise ValueError(f"an interaction ends early: {' '.join(words)!r:.80}.")
        source, target = integer(words[1]), integer(words[2])
        if not (0 <= source < atoms and 0 <= target < atoms):
            raise ValueError(f"an interaction from atom {source} to {target} of {atoms}.")
        values = np.array([_real(word) for word in words[6 : 6 + width]])
        matrix = values.reshape(3, 3) if width == 9 else np.diag(np.resize(values, 3))
        pairs.append(Bond(source, target, steps(words[3:6]), matrix))
    return Interactions(pairs, kind, kind != name)


def _materials(path: str | os.PathLike[str] | None, remarks: list[str]) -> dict[int, Material]:
    """The materials of a material file by their number; empty without a file."""
    if path is None:
        return {}
    text = read_named(Path(path))
    try:
        return read_materials(text, remarks)
    except ValueError as error:
        raise ValueError(f"in {Path(path).name}, {error}") from None


def _in_joules(block: Interactions) -> list[Bond]:
    """The bonds of a block whose numbers are joules, converted to meV."""
    bonds = [pair._replace(exchange=JOULE * pair.exchange) for pair in block.pairs]
    if any(np.abs(bond.exchange).max() > LARGEST for bond in bonds):
        raise ValueError("its interactions are too large; give joules, or call them normalised.")
    return bonds


def _exchange(
    block: Interactions,
    of_sites: list[Material],
    kinds: list[int],
    factor: float,
    remarks: list[str],
) -> list[Bond]:
    """The bonds of a block with their exchange matrices in meV.

    A block holds joules, or, if it is normalised, factors of the constants that the two atoms'
    materials give, times `factor`. `of_sites` and `kinds` are each site's material and its number.
    """
    has_constants = any(
        value.any() for material in of_sites for value in material.exchange.values()
    )
    if not block.normalized:
        if has_constants:
            remarks.append(f"as in VAMPIRE, `{EXCHANGE}` is left out: the cell has its own joules.")
        return _in_joules(block)
    if not has_constants:
        raise ValueError(
            f"its interactions are normalised; give them in joules, or `materials` with {EXCHANGE}."
        )
    if any((pair.exchange != np.diag(np.diag(pair.exchange))).any() for pair in block.pairs):
        remarks.append("as in VAMPIRE, only the diagonal of normalised tensors counts.")
    bonds = []
    for pair in block.pairs:
        constants = factor * of_sites[pair.source].exchange.get(kinds[pair.target], np.zeros(3))
        bonds.append(pair._replace(exchange=np.diag(constants * np.diag(pair.exchange))))
    return bonds


def _from_tb2j(bonds: list[Bond], kind: str, lengths: np.ndarray, remarks: list[str]) -> list[Bond]:
    """The couplings that an export of TB2J means."""
    if kind in ("2", "tensor") and (lengths == 1).all():
        remarks.append("TB2J up to 0.7.0 wrote it, with half of each J; they are doubled.")
        return [bond._replace(exchange=2 * bond.exchange) for bond in bonds]
    matrices = np.reshape([bond.exchange + bond.exchange.T for bond in bonds], (-1, 3, 3)) / 2
    for axis in np.eye(3):
        across = (np.trace(matrices, axis1=1, axis2=2) - matrices @ axis @ axis) / 2
        rest = matrices - across[:, None, None] * np.eye(3)
        # Spin-orbit coupling alone rarely changes J by a tenth.
        is_large = np.linalg.norm(rest @ axis @ axis) > 0.1 * np.linalg.norm(across)
        if is_large and tb2j.is_lopsided(rest, axis):
            raise ValueError(
                "TB2J wrote it, and J along one axis is far from that across it: J_ani of a single "
                "spin direction is not physical. Give its exchange.out, or merge three directions "
                "with TB2J_merge.py; if the couplings are meant so, delete the first comment."
            )
    return bonds


def _biquadratic(
    blocks: list[Interactions],
    sites: Sites,
    of_sites: list[Material],
    kinds: list[int],
    factor: float,
    remarks: list[str],
) -> list[Bond]:
    """The biquadratic bonds, each with one number B in meV; none if there are no such terms.

    The pairs are those of the second block, else the nearest neighbors if the materials have
    constants. A block holds joules, or, if it is normalised, factors of those constants, times
    `factor`. `of_sites` and `kinds` are each site's material and its number.
    """
    has_constants = any(value for material in of_sites for value in material.biquadratic.values())
    if len(blocks) == 2 and blocks[1].pairs:
        block = blocks[1]
    elif has_constants:
        block = Interactions(_nearest(blocks[0].pairs, sites), "isotropic", normalized=True)
        remarks.append(
            f"`{BIQUADRATIC}` is given to the nearest neighbors; VAMPIRE itself uses it only if "
            "the cell has a second block of interactions."
        )
    else:
        return []
    if any((pair.exchange != pair.exchange[0, 0] * np.eye(3)).any() for pair in block.pairs):
        raise beyond_model("biquadratic interactions that are not isotropic", "VAMPIRE")
    if not block.normalized:
        if has_constants:
            remarks.append(f"as in VAMPIRE, `{BIQUADRATIC}` is left out: the cell has its own.")
        return [bond._replace(exchange=bond.exchange[0, 0]) for bond in _in_joules(block)]
    if not has_constants:
        raise ValueError(f"its second block is normalised; give `materials` with {BIQUADRATIC}.")
    constants = [
        of_sites[pair.source].biquadratic.get(kinds[pair.target], 0) for pair in block.pairs
    ]
    return [
        pair._replace(exchange=factor * constant * pair.exchange[0, 0])
        for pair, constant in zip(block.pairs, constants, strict=True)
    ]


def _nearest(pairs: list[Bond], sites: Sites) -> list[Bond]:
    """The pairs at the shortest distance, each with the unit matrix as its coupling."""
    across = [sites.positions[b] + cell - sites.positions[a] for a, b, cell, _ in pairs]
    distances = np.linalg.norm(np.reshape(across, (-1, 3)) @ sites.cell, axis=1)
    return [
        pair._replace(exchange=np.eye(3))
        for pair, distance in zip(pairs, distances, strict=True)
        if distance <= 1.01 * distances.min()
    ]


def _terms(
    of_sites: list[Material], settings: dict[str, str], remarks: list[str]
) -> dict[str, Any]:
    """The fields of a `Crystal` that the materials and the file `input` give."""
    if not of_sites:
        return {}
    terms: dict[str, Any] = {
        "moments": np.array([material.moment for material in of_sites]),
        "field": applied_field(settings),
        "dipoles": "dipole:solver" in settings or "sim:enable-dipole-fields" in settings,
    }
    if any(material.cubic for material in of_sites):
        terms["cubic"] = np.array([material.cubic for material in of_sites])
        terms["cubic_axes"] = np.array([material.cubic_axes for material in of_sites])
    if terms["dipoles"]:
        remarks.append("its dipoles are those of an endless crystal, not of the sample in `input`.")
    return terms
