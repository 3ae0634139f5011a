"""Curie temperatures against exact ones."""

import jax
import numpy as np
import pytest

from gossamer.physics.spins.model.lattice import Lattice
from gossamer.physics.spins.model.model import SpinModel
from gossamer.physics.spins.observables.crossing import fit_crossing
from gossamer.physics.spins.observables.curie import Scan, cross, curie_temperature, scan
from gossamer.physics.spins.observables.estimates import ISING
from gossamer.physics.spins.samplers.clusters import swendsen_wang
from gossamer.physics.spins.samplers.sweeps import heat_bath, metropolis
from gossamer.physics.units import BOLTZMANN


def ising(kind):
    """An Ising model, and temperatures around its transition, which is known exactly."""
    exact = ISING[kind] / BOLTZMANN
    return (
        SpinModel(Lattice(kind, (12, 12)), spin="ising"),
        exact,
        exact * np.linspace(0.94, 1.06, 5),
    )


CLOSE = 0.033  # four times the scatter of such runs


@pytest.mark.release
@pytest.mark.parametrize("kind", ["triangular", "honeycomb"])
def test_ising(kind, key):
    model, exact, temperatures = ising(kind)
    options = {"sizes": (6, 12), "temperatures": temperatures, "measurements": 1000}
    found = curie_temperature(model, key=key, make=swendsen_wang, **options)
    assert 0.002 * exact < found.error < 0.02 * exact
    assert found.temperature == pytest.approx(exact, rel=CLOSE)
    assert found.binder == pytest.approx(0.611, abs=0.04)


def test_small_lattices_and_short_runs_come_near(key):
    model, exact, _ = ising("square")
    options = {"sizes": (4, 8), "temperatures": exact * np.array([0.85, 1.0, 1.15])}
    found = curie_temperature(model, key=key, make=heat_bath, measurements=400, **options)
    # Such small lattices cross a few percent beside it; mean field would be 76% too high.
    assert found.temperature == pytest.approx(exact, rel=0.1)


@pytest.mark.release
def test_an_antiferromagnet_has_the_temperature_of_the_ferromagnet(key):
    model, exact, temperatures = ising("square")
    options = {"sizes": (6, 12), "temperatures": temperatures, "measurements": 1000}
    found = curie_temperature(model.replace(exchange=-1.0), key=key, make=swendsen_wang, **options)
    assert found.error < 0.02 * exact
    assert found.temperature == pytest.approx(exact, rel=CLOSE)


@pytest.mark.release
def test_errors_are_those_of_repetitions():
    """A crossing is known as well as it says: curves with noise, of the form of real ones."""
    temperatures = np.linspace(0.92, 1.08, 7)
    exact = np.array([[0.6426, 0.6345, 0.6245, 0.6137, 0.6027, 0.5851, 0.5698],
                      [0.6538, 0.6454, 0.6329, 0.6137, 0.5844, 0.5447, 0.4966]])  # fmt: skip
    errors = np.array([[0.003, 0.003, 0.005, 0.005, 0.006, 0.007, 0.008],
                       [0.002, 0.003, 0.003, 0.005, 0.007, 0.011, 0.011]])  # fmt: skip
    generator = np.random.default_rng(0)
    found = [
        fit_crossing(temperatures, exact + errors * generator.normal(size=errors.shape), errors)
        for _ in range(60)
    ]
    pulls = [(each.temperature - 1) / each.error for each in found if each]
    assert len(pulls) > 57
    assert 0.7 < np.sqrt(np.mean(np.square(pulls))) < 1.3


@pytest.mark.release
def test_an_easy_axis():
    """Against 16 to 64 sites wide lattices of another program, known to 0.005.

    Those of 6 and 12 sites cross 2% higher.
    """
    expected = 1.02 * 1.483
    model = SpinModel(Lattice("triangular", (12, 12)), anisotropy=1.0)
    found = curie_temperature(
        model,
        key=jax.random.key(1),
        sizes=(6, 12),
        temperatures=expected / BOLTZMANN * np.linspace(0.94, 1.06, 5),
        measurements=400,
    )
    assert found.error < 0.02 * found.temperature
    assert found.temperature * BOLTZMANN == pytest.approx(expected, rel=CLOSE)


@pytest.mark.release
def test_short_runs_say_so(key):
    """Single flips in the ordered phase: half of the runs begin at random, and stay so."""
    model = SpinModel(Lattice("square", (32, 32)), spin="ising")
    options = {"measurements": 40, "discard": 10, "make": metropolis, "start": "both"}
    with pytest.warns(UserWarning, match="not those of equilibrium"):
        scan(model, [1.0 / BOLTZMANN], key=key, **options)


def test_competing_couplings_are_refused(key):
    with pytest.raises(ValueError, match="no collinear order"):
        curie_temperature(SpinModel(Lattice(), exchange=-1.0, anisotropy=0.1), key=key)


@pytest.mark.release
def test_refusals_and_the_warning(key):
    model = SpinModel(Lattice("triangular", (3, 3)))
    with pytest.raises(ValueError, match="`sizes` must be at least two rising"):
        curie_temperature(model, key=key, sizes=(12,))
    options = {"key": key, "sizes": (3, 6), "temperatures": [3.0, 4.0], "measurements": 30}
    with (
        pytest.warns(UserWarning, match="Mermin and Wagner"),
        pytest.raises(ValueError, match="do not cross between 3 and 4 K; give other"),
    ):
        curie_temperature(model, **options)


@pytest.fixture
def make_scan(key):
    """``(temperatures, binder, errors)`` -> a scan with these cumulants."""
    model = SpinModel(Lattice("square", (4, 4)), spin="ising")
    one = scan(model, [100.0], key=key, measurements=40, discard=0).averages[0]

    def make(temperatures, binder, errors):
        estimates = [
            one.binder._replace(value=u, error=e) for u, e in zip(binder, errors, strict=True)
        ]
        return Scan(model, temperatures, tuple(one._replace(binder=each) for each in estimates))

    return make


def test_noise_that_hides_a_crossing(make_scan):
    temperatures = np.linspace(90, 110, 5)
    curves = [2 / 3 / (1 + np.exp((temperatures - 100) / width)) for width in (15.0, 14.0)]
    with pytest.raises(ValueError, match="too noisy"):
        cross(*(make_scan(temperatures, curve, np.full(5, 0.1)) for curve in curves))


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("transition", [93.0, 97.0, 100.0, 106.0])
def test_what_is_far_away_does_not_move_a_crossing(transition, make_scan):
    """Both curves are flat there, and in the ordered phase known a hundred times as well."""
    temperatures = np.linspace(90, 110, 7)
    curves = []
    for width in (4.0, 2.0):
        binder = 2 / 3 / (1 + np.exp((temperatures - transition) / width))
        curves.append(make_scan(temperatures, binder, 0.03 * (2 / 3 - binder) + 0.0002))
    root, error, height = cross(*curves)
    assert root == pytest.approx(transition, abs=0.4)
    assert error < 1
    assert height == pytest.approx(1 / 3, abs=0.03)


@pytest.mark.release
def test_scans_that_share_a_program_have_their_own_anisotropy(key):
    """Nearly free spins have the energy -K <z^2> of the weights exp(K z^2 / kT)."""
    z, thermal = np.linspace(0, 1, 2001), 1.0  # meV
    for anisotropy in (2.0, -3.0):
        model = SpinModel(Lattice("square", (4, 4)), exchange=1e-4, anisotropy=anisotropy)
        found = scan(model, [thermal / BOLTZMANN], key=key, measurements=400, discard=50)
        exact = -anisotropy * np.average(z**2, weights=np.exp(anisotropy * z**2 / thermal))
        assert found.values("energy")[0][0] == pytest.approx(exact, abs=0.02)
