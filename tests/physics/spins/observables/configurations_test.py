"""Files of configurations, parsed by what the specifications of their formats say."""

import itertools

import jax
import numpy as np
import pytest

from gossamer.physics.spins import Lattice, SpinModel, heat_bath, metropolis, write_spins
from gossamer.physics.spins.observables.configurations import locate_sites

LATTICES = {
    "triangular": Lattice("triangular", (6, 3), layers=2),
    "hollow sites": Lattice("triangular", (3, 3), layers=3, stacking="AB", spacing=0.5),
    "honeycomb": Lattice("honeycomb", (4, 3), constant=0.7),
    "graphite": Lattice("honeycomb", (2, 3), layers=3, stacking="AB"),
    "square": Lattice("square", (4, 6), layers=2, stacking="AB"),
    "flake": Lattice("triangular", (6, 4), periodic=(False, False, False)),
}


@pytest.fixture(params=LATTICES)
def lattice(request):
    return LATTICES[request.param]


def sites(lattice, spins):
    """Positions in nm and spins, ``[sites, 6]``, without the empty layer of storage."""
    rows = np.concatenate([locate_sites(lattice), spins]).reshape(6, -1).T
    return rows[np.linalg.norm(rows[:, 3:], axis=1) > 0.5]


def parse_ovf(content):
    """Lines ``# name: value`` until the data: numbers after a known one, little-endian."""
    head, data = content.split(b"# Begin: Data Binary 4\n")
    lines = head.decode("ascii").splitlines()
    assert lines[0] == "# OOMMF OVF 2.0"
    header = dict(line.removeprefix("# ").split(": ", 1) for line in lines[1:])
    nodes = [int(header[f"{axis}nodes"]) for axis in "zyx"]
    number = 3 * np.prod(nodes)
    check, *values = np.frombuffer(data[: 4 * (number + 1)], "<f4")
    assert check == 1234567.0
    assert data[4 * (number + 1) :] == b"\n# End: Data Binary 4\n# End: Segment\n"
    return header, np.reshape(values, (*nodes, 3))


def parse_vtk(content):
    """Points and vectors ``[sites, 6]``, big-endian, and the title."""
    magic, title, binary, dataset, rest = content.split(b"\n", 4)
    assert (magic, binary) == (b"# vtk DataFile Version 3.0", b"BINARY")
    assert dataset == b"DATASET POLYDATA"
    found = {}
    while rest:
        name, rest = rest.split(b"\n", 1)
        word, *numbers = name.split()
        if word == b"POINT_DATA":
            assert int(numbers[0]) == len(found[b"POINTS"])
            continue
        width = 2 if word == b"VERTICES" else 3
        number = int(numbers[0]) if word != b"VECTORS" else len(found[b"POINTS"])
        kind, size = (">i4" if width == 2 else ">f4"), 4 * number * width
        found[word] = np.frombuffer(rest[:size], kind).reshape(number, width)
        assert rest[size : size + 1] == b"\n"
        rest = rest[size + 1 :]
    np.testing.assert_array_equal(
        found[b"VERTICES"], [(1, i) for i in range(len(found[b"POINTS"]))]
    )
    return np.concatenate([found[b"POINTS"], found[b"VECTORS"]], 1), title.decode()


@pytest.mark.release
def test_files_hold_each_spin_at_its_place(tmp_path, lattice):
    spins = heat_bath(SpinModel(lattice)).init(jax.random.key(0), 10.0).spins
    expected = sites(lattice, spins)
    assert len(expected) == lattice.num_sites

    write_spins(tmp_path / "spins.vtk", lattice, spins)
    found, title = parse_vtk((tmp_path / "spins.vtk").read_bytes())
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert "nm" in title
    assert "unit vectors" in title

    write_spins(tmp_path / "spins.ovf", lattice, spins)
    header, grid = parse_ovf((tmp_path / "spins.ovf").read_bytes())
    number = {axis: int(header[f"{axis}nodes"]) for axis in "xyz"}
    base, step, low, high = (
        {axis: float(header[axis + name]) * 1e9 for axis in "xyz"}  # nm
        for name in ("base", "stepsize", "min", "max")
    )
    for axis in "xyz":
        assert low[axis] == pytest.approx(base[axis] - step[axis] / 2)
        assert high[axis] == pytest.approx(low[axis] + number[axis] * step[axis])
    assert np.sum(np.any(grid != 0, axis=-1)) == lattice.num_sites
    for *place, x, y, z in expected:
        i, j, k = ((p - base[a]) / step[a] for p, a in zip(place, "xyz", strict=True))
        np.testing.assert_allclose([i, j, k], np.rint([i, j, k]), atol=1e-4)
        np.testing.assert_array_equal(grid[round(k), round(j), round(i)], np.float32([x, y, z]))


@pytest.mark.slow
def test_sites_move_by_whole_periods_alone(lattice):
    period = lattice.constant * lattice.size[0]
    moved = (locate_sites(lattice) - lattice.positions) / period
    np.testing.assert_allclose(moved, np.rint(moved), atol=1e-9)
    assert np.all(moved[1:] == 0)
    x = locate_sites(lattice)[0]
    if lattice.periodic[0]:
        assert np.all((x > -1e-9) & (x < period - 1e-9))
    else:
        assert not np.any(moved)


def test_ising_spins_point_along_z(tmp_path):
    lattice = LATTICES["triangular"]
    spins = metropolis(SpinModel(lattice, spin="ising")).init(jax.random.key(0), 10.0).spins
    write_spins(tmp_path / "spins.OMF", lattice, spins)
    _, grid = parse_ovf((tmp_path / "spins.OMF").read_bytes())
    assert set(itertools.chain(grid[..., :2].ravel())) == {0.0}
    assert set(grid[..., 2].ravel()) == {-1.0, 0.0, 1.0}


@pytest.mark.parametrize(
    ("name", "shape", "match"),
    [
        ("spins.vtu", (3, 3, 2, 3, 2), "`path` must end in .ovf, .omf, .vtk, got"),
        ("spins.vtk", (4, 3, 3, 2, 3, 2), "`spins` must be one configuration of the lattice"),
        ("spins.ovf", (3, 3, 2, 3, 4), "of several replicas or temperatures take one"),
    ],
)
def test_what_cannot_be_written(tmp_path, name, shape, match):
    with pytest.raises(ValueError, match=match):
        write_spins(tmp_path / name, LATTICES["triangular"], np.ones(shape))
    assert not list(tmp_path.iterdir())
