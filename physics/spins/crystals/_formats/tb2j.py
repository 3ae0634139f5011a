"""exchange.out of TB2J.

    H = - sum_{i != j} (S_i (J_iso + J_ani) S_j + D . (S_i x S_j)) - sum_i S_i A S_i

in meV for unit spins; each pair counts twice.  One calculation gives J_ani and D only across its
moments; what it prints along them is no coupling, until those of three directions are merged.

Used: `J_iso`, `J_ani`, `DMI`, single-ion anisotropies, moments.
Ignored: `Jprime` lines and other fits of the same energies, derivatives, parts by orbital.
Refused: any other part of a pair, and `exchange_ncl.out`.

References:
    X. He, N. Helbig, M. J. Verstraete, E. Bousquet, "TB2J: A python package for computing magnetic
        interaction parameters", Computer Physics Communications 264, 107938, 2021; `io_txt.py` and
        `docs/src/rotate_and_merge.rst` of https://github.com/mailhexu/TB2J.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ..crystal import Bond, Crystal, cross_matrix
from .parsing import (
    ANGSTROM,
    NUMBER,
    Sites,
    assemble,
    beyond_model,
    direction,
    invert,
    number,
    numbers,
    steps,
    uniaxial,
)

PAIR = re.compile(rf"^\s*(\S+)\s+(\S+)\s+\(([-\d\s,]+)\)\s*({NUMBER})\s+\(")
LABEL = re.compile(r"\s*(?:\[\w+!\])?\s*([A-Za-z][^:]*):(.*)")
IRRELEVANT = re.compile(  # other fits of the same energies, derivatives, and parts by orbital
    r"J_iso|J_iso\(Bruno\)|Jprime|DMI2.*|DMI_NJt|Jani_NJt|dJ/dx|d2J/dx2"
    r"|Orbital contributions|isotropic J|DMI [xyz]|Jani [xyz]{2}"
)
# J_ani along the moments of one calculation is 8 and more times that across them in TB2J's
# examples; merged, it is at most twice.
LOPSIDED = 3.0
DIGIT = 1e-3  # meV, the last one of J_ani


class Pairs(NamedTuple):
    """The section "Exchange", in meV."""

    ends: list[tuple[str, str, tuple[int, int, int]]]  # two atoms and the cell of the second
    isotropic: np.ndarray  # [pairs]
    anisotropic: np.ndarray  # [pairs, 3, 3]
    dmi: np.ndarray  # [pairs, 3]


def recognizes(text: str) -> bool:
    """Whether this is an exchange.out."""
    return "J_iso" in text


def read(text: str, remarks: list[str]) -> Crystal:
    """The crystal of an exchange.out's text; what is assumed or left out goes to `remarks`."""
    head, body = _cut(text, r"^Exchange:")
    if "Jxx(meV)" in body[:200]:
        raise ValueError("it is an exchange_ncl.out; give the exchange.out beside it.")
    information, structure = _cut(head, r"^Cell\b")
    rows = [_words(line) for line in structure.splitlines()[1:] if line.strip()]
    cell = ANGSTROM * np.array([numbers(row, 3) for row in rows[:3]])
    pairs = _pairs(iter(body.splitlines()[1:]))
    coupled = {name for ends in pairs.ends for name in ends[:2]}
    atoms, anisotropy = _atoms(iter(rows[3:]), coupled)
    sites = {name: site for site, name in enumerate(atoms)}
    positions = ANGSTROM * np.array([atom[:3] for atom in atoms.values()]) @ invert(cell)
    moments = np.array([atom[3:] for atom in atoms.values()])
    # A calculation with one spin direction gives only a part of J_ani and of the DMI.
    if "Merged from" not in information:
        pairs = _physical(pairs, moments, remarks)
    bonds = [
        # TB2J counts each pair twice, `Crystal` once.
        Bond(sites[a], sites[b], cells, 2 * (j * np.eye(3) + matrix + cross_matrix(dmi)))
        for (a, b, cells), j, matrix, dmi in zip(*pairs, strict=True)
    ]
    matrices = np.array([anisotropy.get(name, np.zeros((3, 3))) for name in atoms])
    return assemble(
        Sites(cell, positions, matrices), bonds, moments=np.linalg.norm(moments, axis=1)
    )


def is_lopsided(matrices: np.ndarray, axis: np.ndarray) -> bool:
    """Whether ``[pairs, 3, 3]`` are far larger along a unit vector than across it."""
    across = np.eye(3) - np.outer(axis, axis)
    along = np.linalg.norm(matrices @ axis @ axis)
    return bool(along > LOPSIDED * np.linalg.norm(across @ matrices @ across) / np.sqrt(2))


def _cut(text: str, heading: str) -> tuple[str, str]:
    """The text before and after the pattern `heading`; a KeyError names a missing heading."""
    if not (match := re.search(heading, text, re.MULTILINE)):
        raise KeyError(re.findall("[A-Z][a-z]+", heading)[0])
    return text[: match.start()], text[match.end() :]


def _words(line: str) -> list[str]:
    return re.sub(r"[][(),]|(?<=\d)(?=-)", " ", line).split()


def _atoms(
    rows: Iterator[list[str]], coupled: set[str]
) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Place and moment of the coupled atoms, and the anisotropies of those that have one."""
    atoms, anisotropy, section = {}, {}, "atoms"
    for name, *words in filter(None, rows):
        if name in ("Single", "Orbitals"):
            section = "orbitals" if name == "Orbitals" else "axes" if "meV" in words else "tensors"
        elif name not in coupled:
            continue
        elif section == "atoms":  # x, y, z, charge, and a moment along z or a vector
            values = numbers(words, 5 if len(words) < 7 else 7)
            atoms[name] = np.concatenate([values[:3], np.zeros(7 - len(values)), values[4:]])
        elif section == "axes":
            strength, *axis = numbers(words, 4)
            anisotropy[name] = anisotropy.get(name, 0.0) + uniaxial(strength, np.array(axis))
        elif section == "tensors":
            matrix = np.array([numbers(row, 3) for row in (words, next(rows), next(rows))])
            anisotropy[name] = anisotropy.get(name, 0.0) + (matrix + matrix.T) / 2
    if missing := sorted(coupled - atoms.keys()):
        raise KeyError(missing[0])
    return atoms, anisotropy


def _pairs(lines: Iterator[str]) -> Pairs:
    """Parses the section "Exchange": a line for each pair, then perhaps its DMI and J_ani.

    Those two are zero where they are missing. Parts that are neither read nor known to be
    irrelevant are refused.
    """
    ends, isotropic, anisotropic, dmi = [], [], [], []
    for line in lines:
        if pair := PAIR.match(line):
            ends.append((pair[1], pair[2], steps(pair[3].split(","))))
            isotropic.append(number(pair[4]))
            anisotropic.append(np.zeros((3, 3)))
            dmi.append(np.zeros(3))
        elif (label := LABEL.match(line)) and label[1] == "DMI":
            dmi[-1] = numbers(_words(label[2]), 3)
        elif label and label[1] == "J_ani":
            anisotropic[-1] = np.array([numbers(_words(next(lines)), 3) for _ in range(3)])
        elif label and not IRRELEVANT.fullmatch(label[1]):
            raise beyond_model(f"a part {label[1]!r:.60}", "a program that has this term")
        elif label and label[1] == "J_iso" and number(label[2]) != isotropic[-1]:
            raise ValueError(
                f"{line.strip()!r:.40} differs from the {isotropic[-1]} of the pair above it; "
                "give both the same value."
            )
        # Only rules, rows of bare numbers and the table's header may remain.
        elif not label and not re.fullmatch(r"[-+=\s\d.e\[\]]*|\s*i\s+j\s+R\s.*", line):
            raise ValueError(f"{line.strip()!r:.80} is no pair of atoms; correct it.")
    if not ends:
        raise ValueError("it has no pair of atoms; export the couplings again.")
    return Pairs(ends, np.array(isotropic), np.array(anisotropic), np.array(dmi))


def _physical(pairs: Pairs, moments: np.ndarray, remarks: list[str]) -> Pairs:
    """Keeps what is physical in the couplings of a file that does not say it was merged.

    TB2J 0.9 never says so.  If J_ani looks like that of a single spin direction, it is dropped,
    along with the part of the DMI that lies along the moments.
    """
    matrices = pairs.anisotropic
    if np.abs(np.trace(matrices, axis1=1, axis2=2)).max() <= 2 * DIGIT:
        return pairs  # merging moves the trace to J_iso
    lengths = np.linalg.norm(moments, axis=1)
    axis = direction(moments[np.argmax(lengths)]) if lengths.any() else np.array([0.0, 0.0, 1.0])
    collinear = np.linalg.norm(np.cross(moments, axis), axis=1).max() <= 0.2 * lengths.max()
    if collinear and not is_lopsided(matrices, axis):
        remarks.append(
            "it does not say whether TB2J_merge.py wrote it. J_ani and DMI look merged and are "
            "used; those of a single spin direction would not be physical."
        )
        return pairs
    dmi = pairs.dmi - np.outer(pairs.dmi @ axis, axis) if collinear else np.zeros_like(pairs.dmi)
    remarks.append(
        "J_ani of a single spin direction is not physical and is left out: J_iso is used"
        + (", and the DMI across the moments" if dmi.any() else "")
        + ". For the anisotropy, merge the runs of three directions with TB2J_merge.py."
    )
    return pairs._replace(anisotropic=np.zeros_like(matrices), dmi=dmi)
