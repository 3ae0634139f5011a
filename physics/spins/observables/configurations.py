"""Configurations as vectors at places in space, and as files for other programs.

    .ovf, .omf    OVF 2.0 of micromagnetics (OOMMF, mumax, Ubermag): vectors on a regular grid
    .vtk          points with vectors (ParaView, PyVista)

Sites of all lattices here lie on a regular grid: that of half a lattice constant along x, and along
y of the distance of two rows of atoms.  An OVF file has a cell for each of its points; cells
without an atom hold the vector zero, which these programs take for empty space.  Vectors are
unitless directions in both formats, which their headers say.

References:
    M. J. Donahue, D. G. Porter, "OOMMF User's Guide", release 2.1a0, "The OVF 2.0 format", NIST.
    "VTK File Formats", simple legacy formats, Kitware.
"""

import os
from pathlib import Path
from typing import Any

import numpy as np

from ....core.files import whole_file
from ..model.lattice import Lattice


def locate_sites(lattice: Lattice) -> np.ndarray:
    """Positions as `Lattice.positions`; a lattice periodic along x lies within one period.

    Returns:
        ``[3, colors, depth, rows, cells]``, nm.
    """
    places = lattice.positions.copy()
    if lattice.periodic[0]:
        steps = np.rint(2 * places[0] / lattice.constant)  # all sites are at multiples of a / 2
        places[0] = steps % (2 * lattice.size[0]) * lattice.constant / 2
    return places


def as_vectors(lattice: Lattice, spins: Any) -> np.ndarray:
    """Spins ``[1 or 3, colors, depth, rows, cells]`` as ``[3, ...]``; those of Ising point along z.

    Raises:
        ValueError: if they are not one configuration of the lattice.
    """
    spins = np.asarray(spins, np.float32)
    if spins.shape not in ((1, *lattice.shape), (3, *lattice.shape)):
        raise ValueError(
            f"`spins` must be one configuration of the lattice, {(3, *lattice.shape)}, got "
            f"{spins.shape}; of several replicas or temperatures take one."
        )
    return np.concatenate([np.zeros((3 - len(spins), *lattice.shape), np.float32), spins])


def write_spins(path: str | os.PathLike[str], lattice: Lattice, spins: Any) -> None:
    """Writes a configuration for other programs; the ending of the name is the format.

    Args:
        path: ends in .ovf, .omf or .vtk.
        lattice: of the model.
        spins: ``[components, colors, depth, rows, cells]``, as in the `State` of a sampler.

    Example:
        >>> from gossamer.physics.spins import Lattice, write_spins
        >>> lattice = Lattice("triangular", (6, 6))
        >>> write_spins("spins.vtk", lattice, np.ones((1, *lattice.shape)))  # Ising spins, all up
    """
    formats = {".ovf": _to_ovf, ".omf": _to_ovf, ".vtk": _to_vtk}
    ending = Path(path).suffix.lower()
    if ending not in formats:
        raise ValueError(f"`path` must end in {', '.join(formats)}, got {os.fspath(path)!r}.")
    here = np.broadcast_to(lattice.occupied[..., None, None], lattice.shape)
    places, vectors = locate_sites(lattice)[:, here].T, as_vectors(lattice, spins)[:, here].T
    whole_file.write_bytes(path, formats[ending](lattice, places, vectors))


def _to_ovf(lattice: Lattice, places: np.ndarray, vectors: np.ndarray) -> bytes:
    """The bytes of an OVF 2.0 file for `vectors` at `places` in nm, both ``[sites, 3]``."""
    start = places.min(0)
    # OVF knows only regular grids: take one that has a node at each site, and zeros elsewhere.
    steps = np.array([_step(along, lattice.spacing) for along in places.T])
    x, y, z = np.rint((places - start) / steps).astype(int).T
    nodes = x.max() + 1, y.max() + 1, z.max() + 1
    grid = np.zeros((*nodes[::-1], 3), "<f4")
    grid[z, y, x] = vectors
    lines = [
        *("OOMMF OVF 2.0", "Segment count: 1", "Begin: Segment", "Begin: Header", "Title: spins"),
        f"Desc: unit vectors along the spins of a {lattice.kind} lattice",
        "Desc: one cell for each site; cells without a site are zero",
        *("meshtype: rectangular", "meshunit: m"),
        *("valuedim: 3", "valuelabels: m_x m_y m_z", "valueunits: 1 1 1"),
    ]
    for axis, first, step, number in zip("xyz", start * 1e-9, steps * 1e-9, nodes, strict=True):
        lines += [f"{axis}nodes: {number}", f"{axis}base: {first:.9g}"]
        lines += [f"{axis}stepsize: {step:.9g}", f"{axis}min: {first - step / 2:.9g}"]
        lines += [f"{axis}max: {first + (number - 0.5) * step:.9g}"]
    lines += ["End: Header", "Begin: Data Binary 4"]
    head = "".join(f"# {line}\n" for line in lines).encode()
    check = np.array(1234567.0, "<f4").tobytes()  # byte order mark
    return head + check + grid.tobytes() + b"\n# End: Data Binary 4\n# End: Segment\n"


def _step(values: np.ndarray, default: float) -> float:
    """The smallest distance of values that differ, of which all others are multiples."""
    gaps = np.diff(np.unique(values.round(6)))
    return float(gaps.min()) if len(gaps) else default


def _to_vtk(lattice: Lattice, places: np.ndarray, vectors: np.ndarray) -> bytes:
    """Legacy VTK PolyData of points and vectors ``[sites, 3]``."""
    number = len(places)
    vertices = np.stack([np.ones(number), np.arange(number)], 1)
    blocks = {
        f"POINTS {number} float": places.astype(">f4"),
        f"VERTICES {number} {2 * number}": vertices.astype(">i4"),
        f"POINT_DATA {number}\nVECTORS spin float": vectors.astype(">f4"),
    }
    title = f"{lattice.kind} lattice: positions in nm, spins as unit vectors"
    head = f"# vtk DataFile Version 3.0\n{title}\nBINARY\nDATASET POLYDATA\n"
    parts = (f"{name}\n".encode() + block.tobytes() + b"\n" for name, block in blocks.items())
    return head.encode() + b"".join(parts)
