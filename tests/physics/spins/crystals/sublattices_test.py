import numpy as np
import pytest

from gossamer.physics.spins.crystals import _sublattices, _tables, saved_runs
from gossamer.physics.spins.crystals._analysis.curves import average_sublattices
from gossamer.physics.spins.crystals.order import list_cells
from gossamer.physics.units import BOLTZMANN

from .magnets import layer, nearest_pairs


@pytest.mark.release
def test_a_ferrimagnet_has_the_exact_magnetizations_of_its_sublattices(key):
    """Ising spins on the corners and edges of squares, by the decoration transformation.

    Summing over the edges leaves Onsager's lattice with exp(2 K') = cosh(2 K), and an edge has
    tanh(2 K) of the magnetization of a corner.
    """
    moments, kt = np.array([5.0, 2.0, 3.0]), np.array([0.4, 1.15])  # T_c is 1.31
    sites = [(0, 0, 0), (0.5, 0, 0), (0, 0.5, 0)]
    crystal = nearest_pairs(np.diag([1, 1, 5]), sites, -1.0, ising=True, moments=moments)
    (block,) = saved_runs.prepare(crystal, (1, 1, 1), [(12, 12, 1)], 1e-4)
    run = saved_runs.Runner(key, None, None).run("a", block, kt / BOLTZMANN, 8, 400)
    values, errors, _ = average_sublattices(run)
    corner = (1 - np.sinh(np.log(np.cosh(2 / kt))) ** -4) ** (1 / 8)
    edge = corner * np.tanh(2 / kt)
    exact = moments * np.transpose([corner, edge, edge])
    assert np.all(np.abs(values - exact) < 4 * errors + 1e-3)  # few spins ever flip in the cold
    assert np.all(errors < 0.01 * exact)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("crystal", "vector"),
    [
        (layer("square", -1.0), (1 / 2, 1 / 2, 0)),
        (layer("square", -1.0, -1.0), (1 / 2, 0, 0)),  # stripes along either edge
        (layer("square", -1.0, -1.0), (0, 1 / 2, 0)),
        (layer("triangular", -1.0), (1 / 3, -1 / 3, 0)),
    ],
)
def test_an_order_that_is_longer_than_the_cell_has_the_whole_moment(crystal, vector):
    size = (6, 6, 1)
    tables = _tables.make_tables(crystal, size, _tables.list_waves(crystal, size, 1e-4))
    sublattices = _sublattices.find_sublattices(crystal, size, tables)

    def measure(vector):
        angles = 2 * np.pi * list_cells(size) @ vector
        spiral = np.stack([np.cos(angles), np.sin(angles), 0 * angles], -1)
        stored = _tables.store(crystal, size, spiral[:, None])
        return _sublattices.measure(sublattices, stored[..., None]).item()

    assert measure(vector) == pytest.approx(1)
    assert measure((1 / 6, 0, 0)) == pytest.approx(0, abs=1e-12)


@pytest.mark.slow
def test_a_stored_run_without_sublattices_goes_on(key, tmp_path):
    (block,) = saved_runs.prepare(layer("square", 1.0, ising=True), (1, 1, 1), [(4, 4, 1)], 1e-4)

    def run(folder, progress=None):
        return saved_runs.Runner(key, folder, progress).run("a", block, np.array([30.0]), 2, 100)

    def stop(title, done, total):
        if done == 100:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        run(tmp_path, stop)
    (path,) = tmp_path.iterdir()
    with np.load(path) as stored:
        earlier = {name: stored[name] for name in ("origin", "spins", "series")}
    np.savez(path, **earlier)
    resumed, whole = run(tmp_path), run(None)
    np.testing.assert_array_equal(resumed.energy, whole.energy)
    assert whole.sublattices.shape == (1, 1, 2, 4)  # without the two pieces of the equilibration
    np.testing.assert_array_equal(resumed.sublattices, whole.sublattices[..., 2:])
