"""inpsd.dat of UppASD, with the posfile, momfile, jfile and others that it names.

    H = - sum_{i != j} (S_i J S_j + D . (S_i x S_j) + B (S_i . S_j)^2) - sum_i mu_i field . S_i
        + sum_i K1 (S_i . e)^2   or   - sum_i K1 (Sx^2 Sy^2 + Sy^2 Sz^2 + Sz^2 Sx^2)

in mRy for unit spins; each pair counts twice.  A row of couplings holds for all sites of the type
of its first one, and for all images of its vector under `sym`.

Used: `posfile`, `momfile`, `exchange` (also as tensors), `dm`, `pd`, `bq`, `anisotropy` with K1 of
    type 1 or 2, `hfield`, `do_dip`, `sym`, `maptype`, `alat`, `aunits` and the scale factors. The
    sign of the cubic K1 follows UppASD's code; its manual gives the opposite sign.
Warned of: pairs whose coupling from i to j differs from that from j to i; rows whose vector ends at
    no site; and open boundaries, which are ignored. A sample that is one cell thick along an open
    boundary is read as a film.
Refused: alloys and other disorder, longitudinal fluctuations, induced moments, lattice dynamics,
    `sa`, `chir`, `fourx`, `ring`, `biqdm`, K2, and local, electric or demagnetizing fields. All
    other keywords are ignored.

References:
    O. Eriksson, A. Bergman, L. Bergqvist, J. Hellsvik, "Atomistic Spin Dynamics", 2017;
        `source/Input` and `source/Hamiltonian` of https://github.com/UppASD/UppASD.
"""

import itertools
import re
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy.spatial import KDTree

from ....units import BOHR_MAGNETON, BOLTZMANN
from ..crystal import ROUNDING, Bond, Crystal, cross_matrix
from .parsing import (
    ANGSTROM,
    RYDBERG,
    Sites,
    assemble,
    beyond_model,
    integer,
    invert,
    number,
    numbers,
    read_named,
    split,
    uniaxial,
)

INPUT = "inpsd.dat"
REACH = 0.1  # in the units of `cell`: how far from a site the vector of a coupling may end
FILES = ("posfile", "momfile", "exchange", "dm", "pd", "bq", "anisotropy")
_OTHER_FORMS = ("positions", "moments", "do_read_elk")  # of input
REFUSED = {  # unless they are off; all other keywords steer a run or its output
    *("do_ralloy", "do_cluster", "ea_model", "rdm_model", "random_anisotropy"),  # disorder
    *("do_lsf", "ind_mom_flag", "do_fixed_mom", "do_ld", "exc_inter", "exchangedlm"),
    *("sa", "chir", "fourx", "ring", "biqdm", "mult_axis"),  # terms that a crystal has not
    *("demag", "locfield", "siteatomfield", "do_efield", "multiscale"),
    *_OTHER_FORMS,
}
OFF = ("0", "n", "f", "false", ".false.", ".f.")


class Input(NamedTuple):
    """The keywords of an inpsd.dat."""

    folder: Path
    values: dict[str, list[str]]  # the words from each keyword on, over some lines

    @property
    def energy(self) -> float:
        """The unit of energies, meV; with `aunits` they are those of temperatures."""
        return BOLTZMANN if self.is_on("aunits") else 1e-3 * RYDBERG

    def word(self, name: str, default: str) -> str:
        """The value of a keyword, in lower case."""
        return self.values.get(name, [default])[0].lower()

    def is_on(self, name: str) -> bool:
        """Whether a keyword is there and does not say no."""
        return self.word(name, "n") not in OFF

    def rows(self, name: str) -> list[list[str]]:
        """The words of the file that a keyword names."""
        return _rows(read_named(self.folder / self.values.get(name, [name])[0]))


class Lattice(NamedTuple):
    """The sites, with lengths in the units of `cell`."""

    cell: np.ndarray  # [3, 3]
    given: np.ndarray  # [sites, 3], in lattice vectors
    positions: np.ndarray  # [sites, 3], in lattice vectors, moved into the cell
    types: np.ndarray  # [sites]
    moments: np.ndarray  # [sites], Bohr magnetons


def recognizes(text: str) -> bool:
    """Whether this is an inpsd.dat."""
    names = _keywords(text[:100_000]).keys()
    return "simid" in names or {"cell", "exchange"} <= names


def input_beside(path: Path) -> Path | None:
    """The inpsd.dat in the same folder, if it names this file."""
    if not (beside := path.with_name(INPUT)).is_file():
        return None
    values = _keywords(read_named(beside))
    named = {Path(values[name][0]) for name in FILES if name in values}
    return beside if Path(path.name) in named else None


def read(text: str, path: Path, remarks: list[str]) -> Crystal:
    """The crystal of the inpsd.dat at `path`, and of the files beside it that it names.

    What is assumed or left out is added to `remarks`.
    """
    given = Input(path.parent, _keywords(text))
    if refused := sorted(
        name for name in REFUSED if given.is_on(name) and name not in _OTHER_FORMS
    ):
        raise beyond_model(f"`{refused[0]}`", "UppASD")
    if others := [name for name in _OTHER_FORMS if given.is_on(name)]:
        raise ValueError(
            f"`{others[0]}` is not read; give the same sites by `posfile` and `momfile`."
        )
    lattice = _lattice(given)
    # Exchange, Dzyaloshinskii-Moriya and pseudo-dipolar couplings all add to the matrix J.
    names = [name for name in ("exchange", "dm", "pd") if name in given.values]
    bonds = [bond for name in names for bond in _pairs(given, name, lattice, remarks)]
    biquadratic = _pairs(given, "bq", lattice, remarks) if "bq" in given.values else []
    bonds, biquadratic = _within_boundaries(given, [bonds, biquadratic], remarks)
    anisotropy, cubic = _anisotropy(given, len(lattice.types))
    field = numbers(given.values.get("hfield", ["0"] * 3), 3)
    if given.is_on("aunits"):
        field = field * BOLTZMANN / BOHR_MAGNETON
        remarks.append("with `aunits`, its energies and temperatures are taken for kelvins.")
    cell = _length(given, remarks) * lattice.cell
    return assemble(
        Sites(cell, lattice.positions, anisotropy),
        bonds,
        biquadratic,
        cubic=cubic if cubic.any() else None,
        moments=np.abs(lattice.moments),
        field=field if field.any() else None,
        dipoles=given.is_on("do_dip"),
    )


def _rows(text: str) -> list[list[str]]:
    lines = (re.split(r"[#!%]|^\s*[*=]", line)[0] for line in text.splitlines())
    return [words for line in lines if (words := split(line))]


def _keywords(text: str) -> dict[str, list[str]]:
    rows = _rows(text)
    values = {}
    for place, (name, *words) in enumerate(rows):
        if name.lower() == "cell":  # nine numbers, with remarks after each three
            lines = [words] * bool(words) + rows[place + 1 : place + 4]
            words = words if len(words) >= 9 and _is_numeric(words[:9]) else _first_three(lines)
        if words:
            values[name.lower()] = words
    return values


def _is_numeric(words: list[str]) -> bool:
    return all(re.fullmatch(r"[-+.\deEdD]+", word) for word in words)


def _first_three(rows: list[list[str]]) -> list[str]:
    return [word for row in rows[:3] for word in row[:3]]


def _site(word: str, sites: int) -> int:
    if not 1 <= (site := integer(word)) <= sites:
        raise ValueError(f"it names site {site}, but posfile has {sites}; correct it.")
    return site - 1


def _by_site(given: Input, name: str, sites: int, columns: int) -> np.ndarray:
    """The numbers after the site of a file that has a row for each, ``[sites, columns]``."""
    rows = {_site(row[0], sites): numbers(row[1:], columns) for row in given.rows(name)}
    if len(rows) < sites or not rows:
        raise ValueError(f"its {name} has rows for {len(rows)} of {sites} sites; give all.")
    return np.array([rows[site] for site in range(sites)])


def _lattice(given: Input) -> Lattice:
    """The sites of `cell`, posfile (site, type, position) and momfile (site, species, moment)."""
    if not _is_numeric(given.values["cell"][:9]):
        raise ValueError("its `cell` is not nine numbers; of TB2J's results, give exchange.out.")
    cell = number(given.word("scalefac", "1")) * numbers(given.values["cell"], 9).reshape(3, 3)
    sites = len(given.rows("posfile"))
    rows = _by_site(given, "posfile", sites, 4)
    # Positions are "direct", in lattice vectors, or else Cartesian.
    places = rows[:, 1:] if given.word("posfiletype", "c") == "d" else rows[:, 1:] @ invert(cell)
    moments = _by_site(given, "momfile", sites, 2)[:, 1]
    # The margin keeps a site that rounding put just below 0 from moving a whole cell.
    return Lattice(cell, places, places - np.floor(places + 1e-5), rows[:, 0], moments)


def _length(given: Input, remarks: list[str]) -> float:
    """The unit of `cell`, nm."""
    meters = number(given.word("alat", "1"))
    if given.is_on("do_dip") and given.is_on("aunits"):
        raise ValueError("`do_dip` is not read with `aunits`; give mRy and `alat` in meters.")
    if 0 < meters < 1e-6:
        return 1e9 * meters
    if given.is_on("do_dip"):
        raise ValueError("`do_dip` needs the unit of `cell`; give `alat` in meters.")
    remarks.append("it has no `alat` in meters: lengths are taken for angstroms.")
    return ANGSTROM


def _symmetries(given: Input, kind: int) -> np.ndarray:
    """The operations of `sym` for a type of sites, ``[operations, 3, 3]``, on columns."""
    signs = [np.diag(diagonal) for diagonal in itertools.product((1.0, -1.0), repeat=3)]
    turns = np.array([np.eye(3)[list(order)] for order in itertools.permutations(range(3))])
    cubic = np.array([sign @ turn for sign in signs for turn in turns])
    c, s = 0.5, 0.75**0.5  # cosine and sine of 60 degrees
    match sym := integer(given.word("sym", "0")):
        case 0:
            return np.eye(3)[None]
        case 1:
            return cubic
        case 2:  # those that keep z
            return cubic[cubic[:, 2, 2] == 1]
        case 3:
            sixth = np.array([[c, -s, 0], [s, c, 0], [0, 0, 1]])
            return np.array([sign @ turn for sign in signs for turn in (np.eye(3), sixth, sixth.T)])
        case 4 | 5:  # from a file: one list for all types, or one for each and transposed
            rows, matrix_rows = iter(given.rows("sym.mat")), []
            for _ in range(1 if sym == 4 else max(kind, 1)):
                matrix_rows = [numbers(next(rows), 3) for _ in range(3 * integer(next(rows)[0]))]
            operations = np.reshape(matrix_rows, (-1, 3, 3))
            return operations if sym == 4 else operations.swapaxes(1, 2)
    raise ValueError(f"`sym` must be 0 to 5, got {sym}.")


def _vector(given: Input, name: str, lattice: Lattice, row: list[str]) -> np.ndarray:
    """The Cartesian vector of a row of couplings."""
    vector, maptype = numbers(row[2:], 3), integer(given.word("maptype", "1"))
    if maptype == 2 or (maptype == 3 and name != "bq"):
        places = lattice.positions if maptype == 2 else lattice.given
        source, target = (_site(word, len(places)) for word in row[:2])
        return (places[target] - places[source] + vector) @ lattice.cell
    is_direct = given.word("posfiletype", "c") == "d" and name != "bq"  # bq is always Cartesian
    return vector @ lattice.cell if is_direct else vector


def _coupling(given: Input, name: str, words: list[str], remarks: list[str]) -> np.ndarray:
    """What follows the vector of a row, in the form of `Bond.exchange`, mRy."""
    if name == "bq":
        return numbers(words, 1)[0]
    if name == "dm":
        return number(given.word("dm_scale", "1")) * cross_matrix(numbers(words, 3))
    if name == "pd" and len(words) < 9:  # xx, yy, zz, xy, xz, yz
        return numbers(words, 6)[np.array([[0, 3, 4], [3, 1, 5], [4, 5, 2]])]
    if name == "pd" or (given.is_on("do_jtensor") and given.word("calc_jtensor", "t") in OFF):
        return numbers(words, 9).reshape(3, 3)
    if given.is_on("do_jtensor") and len(words) >= 9:
        remarks.append("its tensors are used; UppASD needs `calc_jtensor .false.` to read them.")
        return numbers(words, 9).reshape(3, 3)
    scale = 1.0 if given.is_on("do_jtensor") else number(given.word("jij_scale", "1"))
    return scale * numbers(words, 1)[0] * np.eye(3)


def _pairs(given: Input, name: str, lattice: Lattice, remarks: list[str]) -> list[Bond]:
    """The couplings of the file that a keyword names, from both ends, meV."""
    types, inverse = lattice.types, invert(lattice.cell)
    shells = {}  # of rows with the same vector, the last counts
    for row in given.rows(name):
        kinds = [types[_site(word, len(types))] for word in row[:2]]
        vector = _vector(given, name, lattice, row)
        coupling = _coupling(given, name, row[5:], remarks)
        shells[kinds[0], *np.round(vector, 4)] = (*kinds, vector, coupling)
    operations = {
        kind: np.eye(3)[None] if name in ("dm", "pd") else _symmetries(given, int(kind))
        for kind in set(types)
    }
    couplings, lost = {}, 0
    adds = given.is_on("map_multiple")  # else, of shells that meet, the first counts
    for kind, other, vector, coupling in shells.values():
        sources = np.flatnonzero(types == kind)
        targets = np.flatnonzero((types == other) | (name != "exchange"))
        ends = _ends(lattice, sources, targets, operations[kind] @ vector @ inverse)
        lost += not ends and bool(np.any(coupling)) and np.linalg.norm(vector) > REACH
        for key in ends:
            if key not in couplings or adds:
                couplings[key] = couplings.get(key, 0.0) + given.energy * coupling
    if lost:
        remarks.append(f"as in UppASD, {lost} rows of `{name}` that end at no site are left out.")
    return _from_both_ends(couplings, name, lattice.moments, remarks)


def _ends(
    lattice: Lattice, sources: np.ndarray, targets: np.ndarray, vectors: np.ndarray
) -> list[tuple[int, int, tuple[int, ...]]]:
    """Source, target and cell of the pairs that any of the vectors, in lattice vectors, joins."""
    vectors = np.unique(vectors.round(8), axis=0)
    starts = np.repeat(sources, len(vectors))
    places = lattice.positions[starts] + np.tile(vectors, (len(sources), 1))
    tree = KDTree(lattice.positions[targets] % 1 % 1, boxsize=1)  # -1e-20 % 1 is 1
    nearest = targets[tree.query(places)[1]]
    across = places - lattice.positions[nearest]
    cells = np.round(across)
    is_hit = np.linalg.norm((across - cells) @ lattice.cell, axis=1) < REACH
    is_hit &= (starts != nearest) | cells.any(1)
    rows = np.column_stack([starts, nearest, cells.astype(int)])[is_hit].tolist()
    return sorted({(source, target, tuple(cell)) for source, target, *cell in rows})


def _from_both_ends(
    couplings: dict, name: str, moments: np.ndarray, remarks: list[str]
) -> list[Bond]:
    """Each pair with the sum of its two terms, one of which may be missing or differ."""
    bonds, uneven = {}, 0
    largest = max((np.abs(value).max() for value in couplings.values()), default=0.0)
    for (source, target, (i, j, k)), value in couplings.items():
        back = (target, source, (-i, -j, -k))
        other = np.transpose(couplings.get(back, 0 * value))
        uneven += np.abs(value - other).max() > ROUNDING * (1 + largest)
        # UppASD divides by the moments as given and multiplies by their lengths.
        sign = np.sign(moments[source] * moments[target]) ** (2 if name == "bq" else 1)
        bonds[source, target, (i, j, k)] = sign * (value + other)
        bonds[back] = sign * np.transpose(value + other)
    if uneven:
        remarks.append(
            f"{uneven} couplings of `{name}` differ from those of the way back, or have none; each "
            "pair gets the sum of both. Check `sym` and `maptype`."
        )
    return [Bond(a, b, cell, value) for (a, b, cell), value in bonds.items()]


def _within_boundaries(
    given: Input, lists: list[list[Bond]], remarks: list[str]
) -> list[list[Bond]]:
    """The lists of bonds without those that cross an open boundary of a film one cell thick."""
    cells = numbers(given.values.get("ncell", ["1"] * 3), 3)
    for axis, boundary in enumerate(given.values.get("bc", [])[:3]):
        if boundary.lower() == "p" or not any(bond.cell[axis] for bonds in lists for bond in bonds):
            continue
        if cells[axis] == 1:
            lists = [[bond for bond in bonds if not bond.cell[axis]] for bonds in lists]
        else:
            remarks.append(
                f"its open boundary after {cells[axis]:.0f} cells along vector {axis + 1} is left "
                "out: the crystal is endless. For a film, make one cell as thick as it is."
            )
    return lists


def _anisotropy(given: Input, sites: int) -> tuple[np.ndarray, np.ndarray]:
    """A, ``[sites, 3, 3]``, and C, ``[sites]``, meV."""
    anisotropy, cubic = np.zeros((sites, 3, 3)), np.zeros(sites)
    if "anisotropy" not in given.values or given.word("do_anisotropy", "1") == "0":
        return anisotropy, cubic
    for site, (kind, k1, k2, *axis, ratio) in enumerate(_by_site(given, "anisotropy", sites, 7)):
        if kind not in (0, 1, 2, 7) or (kind and k2):
            raise beyond_model(f"an anisotropy of type {kind:g} with K2 = {k2:g}", "UppASD")
        if kind == 7 and k1 * ratio:
            raise ValueError(
                "the cubic part of its anisotropy of type 7 has opposite signs in the Monte Carlo "
                "and the dynamics of UppASD; simulate it there, or write what you mean as type 1 "
                "or 2."
            )
        if kind == 2:  # the sign is that of UppASD's code; its manual has the other
            cubic[site] = -given.energy * k1 / 2
        elif kind:
            anisotropy[site] = uniaxial(-given.energy * k1, np.array(axis))
    return anisotropy, cubic
