import dataclasses

import jax
import numpy as np
import pytest

from gossamer.physics.spins.crystals import (
    Shell,
    saved_runs,
    scan_transition,
    transition_temperature,
    with_shells,
)
from gossamer.physics.spins.crystals.transition import choose_size
from gossamer.physics.units import BOHR_MAGNETON, BOLTZMANN

from .magnets import bravais, cubic, layer

SMALL = {"sites": 60, "measurements": 300, "replicas": 2, "num": 5}


@pytest.mark.release
@pytest.mark.parametrize(("sign", "axis"), [(1, 0.0), (-1, 0.01)])
def test_a_cubic_magnet(sign, axis):
    """K_c = 0.693035 (Chen, Ferrenberg, Landau 1993), whatever the sign of J.

    An axis too weak to hold the order of a block changes nothing.
    """
    found = transition_temperature(
        cubic(10.0 * sign, anisotropy=np.diag([0, 0, axis])[None]),
        key=jax.random.key(0),
        sites=60,
        measurements=300,
        replicas=2,
        num=5,
    )
    assert found.period == ((1, 1, 1) if sign > 0 else (2, 2, 2))
    expected = 10.0 / 0.693035 / BOLTZMANN
    assert abs(found.temperature - expected) < 3 * found.error + 0.02 * expected
    assert found.error < 0.02 * expected


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_a_frustrated_magnet_orders_by_a_transition_of_first_order(key):
    """38.5 K: the peak of the specific heat of 14^3 cells in ESpinS's second example."""
    scan = scan_transition(cubic(-10.0, -2.6), key=key, **SMALL)
    assert scan.kind == "first order"
    # The shift of a block of N spins is of the order of k T^2 / (N latent heat), here 0.5 K.
    assert abs(scan.transition.temperature - 38.5) < 3 * scan.transition.error + 0.5
    assert scan.transition.error < 0.5


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_two_phases_are_seen(key):
    """Ising antiferromagnet, fcc: 1.72 J (Beath and Ryan 2005), which blocks near as 1 / L."""
    steps = [(1, 0, 0), (0, 1, 0), (0, 0, 1), (1, -1, 0), (0, 1, -1), (1, 0, -1)]
    crystal = bravais(1 - np.eye(3), dict.fromkeys(steps, -1.0), ising=True)
    scan = scan_transition(crystal, key=key, **SMALL)
    assert "latent heat" in scan.reason
    assert 1.72 < scan.transition.temperature * BOLTZMANN < 1.72 + 1 / 8
    assert np.trapezoid(*scan.histogram[::-1]) == pytest.approx(1, abs=0.02)  # within 3 sigma


def test_an_isotropic_layer_and_a_chain_have_no_order(key):
    chain = bravais(np.eye(3), {(1, 1, 0): 1.0}, ising=True)
    for crystal, reason in ((layer("honeycomb", 1.0, -0.1), "Mermin"), (chain, "chains")):
        with pytest.warns(UserWarning, match=reason):
            assert transition_temperature(crystal, key=key)[:2] == (0, 0)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_an_easy_plane_has_the_temperature_of_kosterlitz_and_thouless(key):
    """0.70 J for vectors that are coupled only in the plane (Evertz and Landau 1996).

    At L = 8 and 16 the exponent is a logarithm below its limit, which moves T up by some percent.
    """
    scan = scan_transition(with_shells("square", [Shell(1.0, axis=-1.0)]), key=key, **SMALL)
    assert scan.kind == "Kosterlitz-Thouless"
    assert scan.transition.temperature * BOLTZMANN == pytest.approx(0.70, rel=0.05)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_a_layer_orders_by_an_axis_too_weak_to_hold_its_blocks(key):
    """Above the random phase, 4 pi J / (3 ln(16 J / K)); below the 0.73 J of K = J / 10."""
    scan = scan_transition(layer("square", 1.0, axis=0.004), key=key, replicas=2, num=5)
    assert 4 * np.pi / (3 * np.log(4000)) < scan.transition.temperature * BOLTZMANN < 0.73
    assert "too high" in scan.reason


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:the order remembers")  # as so few measurements may
def test_a_site_without_bonds_leaves_the_temperature_of_onsager(key):
    crystal = dataclasses.replace(
        layer("square", 1.0, ising=True),
        positions=np.array([[0, 0, 0], [0.5, 0.5, 0]]),
        anisotropy=np.zeros((2, 3, 3)),
    )
    found, exact = transition_temperature(crystal, key=key, **SMALL), 2.269185 / BOLTZMANN
    assert abs(found.temperature - exact) < 3 * found.error + 0.02 * exact
    assert found.error < 0.03 * exact


@pytest.mark.slow
def test_a_nearly_isotropic_layer_is_told_before_it_is_simulated(key, monkeypatch):
    monkeypatch.delattr(saved_runs.Runner, "run")
    with pytest.raises(UserWarning, match="cancels in its order"):
        scan_transition(with_shells("square", [Shell(1.0, dmi=0.01)]), key=key)


def in_field(exchange, field, **terms):
    """A square layer with mu B in meV."""
    field = np.array(field) / BOHR_MAGNETON
    return layer("square", exchange, moments=np.ones(1), field=field, **terms)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:the order remembers")  # as so few measurements may
def test_a_field_lowers_the_neel_temperature_and_rounds_that_of_curie(key):
    """cosh(h / kT) = sinh^2(2 J / kT) (Mueller-Hartmann and Zittartz 1977), within 1%."""
    kt = 1.9
    field = kt * np.arccosh(np.sinh(2 / kt) ** 2)
    found = transition_temperature(in_field(-1.0, (0, 0, field), ising=True), key=key, **SMALL)
    assert abs(found.temperature - kt / BOLTZMANN) < 3 * found.error + 0.02 * kt / BOLTZMANN
    assert found.error < 0.03 * found.temperature
    with pytest.warns(UserWarning, match="no sharp transition"):
        found = transition_temperature(in_field(1.0, (0, 0, 0.2), ising=True), key=key, **SMALL)
    assert found.temperature * BOLTZMANN > 2.269


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize(
    ("crystal", "period", "weights"),
    [
        (in_field(-1.0, (0, 0, 0.5), axis=0.1), (2, 2, 1), (0, 0, 1)),
        (in_field(-1.0, (0, 0, 3.0), axis=0.1), (2, 2, 1), (1, 1, 0)),  # above the spin flop
        (in_field(1.0, (0.1, 0, 0), axis=0.1), (1, 1, 1), (0, 0, 1)),
        (in_field(1.0, (0.3, 0, 0), axis=0.1), (1, 1, 1), None),  # above 2 K
        (layer("square", 1.0, axis=-0.1, moments=np.ones(1), dipoles=True), (1, 1, 1), (1, 1, 0)),
    ],
)
def test_the_order_parameter_is_what_a_field_leaves_free(crystal, period, weights):
    (block,) = saved_runs.prepare(crystal, period, [(4, 4, 1)], 1e-4)
    assert block.is_polarized == (weights is None)
    if weights is not None:
        np.testing.assert_allclose(16 * np.sum(block.tables.modes**2, (0, 1)), weights, atol=1e-5)


def test_blocks_hold_whole_periods():
    assert choose_size(cubic(1.0), (1, 1, 1), 60, np.ones(3)) == (4, 4, 4)
    assert choose_size(cubic(1.0), (3, 1, 1), 60, np.ones(3)) == (6, 6, 6)
    assert choose_size(cubic(1.0), (1, 1, 2), 100, np.array([1, 1, 3])) == (8, 8, 2)
    # As wide as there is room for.
    assert choose_size(cubic(1.0), (1, 1, 1), 100, np.array([1, 1, 99])) == (18, 18, 2)


@pytest.mark.release
def test_the_nearest_block_is_taken_unless_a_run_has_begun(key, tmp_path):
    assert choose_size(cubic(1.0), (1, 1, 1), 70, np.ones(3), nearest=True) == (4, 4, 4)
    assert choose_size(cubic(1.0), (1, 1, 1), 130, np.ones(3), nearest=True) == (6, 6, 6)

    def stop(title, *_):
        raise InterruptedError(title)

    with pytest.raises(InterruptedError, match=r"^4 x 4 x 4"):
        scan_transition(cubic(1.0), key=key, sites=70, progress=stop)
    (tmp_path / "survey-6x6x6.npz").touch()
    with pytest.raises(InterruptedError, match=r"^6 x 6 x 6"):
        scan_transition(cubic(1.0), key=key, sites=70, progress=stop, folder=tmp_path)


def test_numbers_that_are_too_small_are_refused():
    for name in ("sites", "measurements", "replicas", "num"):
        with pytest.raises(ValueError, match=f"`{name}` must be at least"):
            transition_temperature(cubic(1.0), key=jax.random.key(0), **{name: 0})
