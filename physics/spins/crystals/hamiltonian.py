"""The Hamiltonian of a crystal in words and tables, so that users see what was understood."""

from collections.abc import Iterator
from typing import Any

import numpy as np

from ....core.files.text_table import align
from ._symmetry import has_field, isolate
from .crystal import Bond, Crystal

ALIKE = 0.01  # relative difference of couplings that share a row
MOST_ROWS = 16  # of a table


def describe(crystal: Crystal) -> str:
    """The terms with their convention, the couplings by distance, and the terms of each site."""
    shape = ("clusters", "chains", "a layer", "bulk")[sum(isolate(crystal).dimensions)]
    sites = len(crystal.positions)
    spins = "Ising spins S = (0, 0, +-1)" if crystal.ising else "unit spins"
    lines = [
        f"{sites} site{'s' * (sites > 1)}, {shape}; {spins}, each pair once, meV; J > 0 is "
        "ferromagnetic",
        "H = " + "\n    ".join(align(list(_list_terms(crystal))).splitlines()),
    ]
    tables = [_tabulate_exchange(crystal), _tabulate_biquadratic(crystal), _tabulate_sites(crystal)]
    return "\n\n".join(["\n".join(lines), *filter(None, tables)])


def list_couplings(crystal: Crystal) -> list[list[Any]]:
    """A header, then a row for each pair by rising distance: its sites, cell, matrix J and B."""
    pairs: dict[tuple, list[float]] = {}
    for bond in _once(crystal.bonds):
        pairs[bond[:3]] = [_distance(crystal, bond), *bond.exchange.ravel().tolist(), 0.0]
    for bond in _once(crystal.biquadratic):
        # A pair that has biquadratic exchange alone gets a J of zeros.
        row = pairs.setdefault(bond[:3], [_distance(crystal, bond), *[0.0] * 10])
        row[-1] = float(bond.exchange)
    head = ["source", "target", "cell_a", "cell_b", "cell_c", "distance_nm"]
    head += [f"J{a}{b}_meV" for a in "xyz" for b in "xyz"] + ["B_meV"]
    rows = [[source, target, *cell, *values] for (source, target, cell), values in pairs.items()]
    return [head, *sorted(rows, key=lambda row: row[5])]


def _list_terms(crystal: Crystal) -> Iterator[tuple[str, str]]:
    """Yields the formula and the name of each term of the Hamiltonian that a crystal has."""
    yield "- sum_<ij> S_i J_ij S_j", "exchange"
    idle = ", a constant for Ising spins" * crystal.ising
    if crystal.biquadratic:
        yield "- sum_<ij> B_ij (S_i . S_j)^2", f"biquadratic exchange{idle}"
    if crystal.anisotropy.any():
        yield "- sum_i K_i (S_i . n_i)^2", f"anisotropy{idle}"
    if crystal.cubic is not None and crystal.cubic.any():
        yield "- sum_i C_i (Sx^4 + Sy^4 + Sz^4)", f"cubic anisotropy{idle}"
    if crystal.field is not None and crystal.field.any():
        unfelt = "" if has_field(crystal) else ", which Ising spins do not feel"
        yield "- sum_i mu_i h . S_i", f"field h = {_vector(crystal.field)} T{unfelt}"
    if crystal.dipoles:
        yield "+ mu0 / 4 pi sum_<ij> mu_i mu_j (S_i . S_j - 3 (S_i . e)(S_j . e)) / r^3", "dipoles"


def _tabulate_exchange(crystal: Crystal) -> str:
    """A table of the mean J and of its anisotropies: along z, other symmetric ones, and |D|."""
    values = []
    for bond in _once(crystal.bonds):
        matrix = bond.exchange
        plane = (matrix[0, 0] + matrix[1, 1]) / 2
        other = (matrix + matrix.T) / 2 - np.diag([plane, plane, matrix[2, 2]])
        # M - M^T holds each component of D twice, doubled: its squared norm is 8 |D|^2.
        dmi = np.linalg.norm(matrix - matrix.T) / np.sqrt(8)
        mean = matrix[2, 2] if crystal.ising else np.trace(matrix) / 3
        parts = [matrix[2, 2] - plane, np.abs(np.linalg.eigvalsh(other)).max(), dmi]
        values.append([_distance(crystal, bond), mean, *parts[: 0 if crystal.ising else 3]])
    head = ["Jzz"] if crystal.ising else ["J", "Jzz - Jplane", "other symmetric", "|D|"]
    return _tabulate_pairs(head, np.array(values))


def _tabulate_biquadratic(crystal: Crystal) -> str:
    values = [[_distance(crystal, bond), bond.exchange] for bond in _once(crystal.biquadratic)]
    return _tabulate_pairs(["B"], np.array(values, float)) if values else ""


def _tabulate_pairs(head: list[str], values: np.ndarray) -> str:
    """Formats couplings by distance as a text table, in which nearly equal ones share a row.

    `values` has a row for each bond: its distance in nm, then the couplings that `head` names.
    Columns of zeros are left out, but for the first; rows beyond `MOST_ROWS` are summed up in a
    line.
    """
    values = values[np.lexsort((values[:, 1], values[:, 0]))]
    # A new row begins where the distance changes, or the first coupling by more than `ALIKE`.
    is_new = np.diff(values[:, 0]) > 0
    is_new |= np.diff(values[:, 1]) > ALIKE * np.abs(values[1:, 1]) + 1e-4
    groups = np.split(values, np.flatnonzero(is_new) + 1)
    shown = [0, *(i for i in range(1, len(head)) if np.abs(values[:, i + 1]).max() > 1e-12)]
    rows = [["distance nm", "bonds a cell", *(head[i] for i in shown)]]
    for group in groups[:MOST_ROWS]:
        numbers = (_number(group[:, i + 1].mean()) for i in shown)
        rows.append([f"{group[0, 0]:.4f}", str(len(group)), *numbers])
    table = align(rows, right=range(len(rows[0])))
    if rest := groups[MOST_ROWS:]:
        further = np.concatenate(rest)
        table += (
            f"\nand {len(further)} bonds up to {further[-1, 0]:.4f} nm, with |{head[0]}| up to "
            f"{_number(np.abs(further[:, 1]).max())}"
        )
    return table


def _tabulate_sites(crystal: Crystal) -> str:
    """A table of moments and anisotropies, in which sites with the same terms share a row."""
    groups: dict[tuple[str, ...], list[int]] = {}
    for site, matrix in enumerate(crystal.anisotropy):
        cells = ["not given" if crystal.moments is None else f"{crystal.moments[site]:.4g} muB"]
        cells.append(_describe_anisotropy(matrix))
        if crystal.cubic is not None and crystal.cubic.any():
            axes = np.eye(3) if crystal.cubic_axes is None else crystal.cubic_axes[site]
            edges = (
                "" if np.allclose(axes, np.eye(3)) else ", edges " + " ".join(map(_vector, axes))
            )
            cells.append(f"C = {crystal.cubic[site]:.4g}{edges}")
        groups.setdefault(tuple(cells), []).append(site)
    rows = [
        ["all" if len(groups) == 1 else " ".join(map(str, sites)), *cells]
        for cells, sites in groups.items()
    ]
    return align([["sites", "moment", "anisotropy", "cubic"][: len(rows[0])], *rows])


def _describe_anisotropy(matrix: np.ndarray) -> str:
    """Describes an anisotropy matrix ``[3, 3]`` in words, as an easy axis, a hard one, or both."""
    values, axes = np.linalg.eigh((matrix + matrix.T) / 2)
    parts = []
    # A multiple of the unit matrix is a constant energy, so the middle eigenvalue is the zero.
    for strength, axis in zip(values[::-1] - values[1], axes.T[::-1], strict=True):
        if abs(strength) > 1e-9 * np.abs(values).max():
            # An axis has no sign: show its largest component as positive.
            axis = axis * np.sign(axis[np.argmax(np.abs(axis))])
            kind = "easy" if strength > 0 else "hard"
            parts.append(f"K = {strength:.4g}, {kind} axis n = {_vector(axis.round(3))}")
    return "; ".join(parts) or "none"


def _once(bonds: tuple[Bond, ...]) -> list[Bond]:
    """Each pair of sites once: a crystal lists a bond from both its ends."""
    return [bond for bond in bonds if (bond.source, (0, 0, 0)) < (bond.target, tuple(bond.cell))]


def _distance(crystal: Crystal, bond: Bond) -> float:
    across = crystal.positions[bond.target] + bond.cell - crystal.positions[bond.source]
    return round(float(np.linalg.norm(across @ crystal.cell)), 4)


def _number(value: float) -> str:
    """Four decimals, unless they would hide a coupling."""
    return f"{value:.1e}" if 1e-12 < abs(value) < 5e-5 else f"{round(value, 4) + 0.0:.4f}"


def _vector(vector: np.ndarray) -> str:
    return f"({', '.join(f'{x + 0.0:.4g}' for x in vector)})"
