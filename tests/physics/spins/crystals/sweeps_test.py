"""Each term against exact sums: over all states of Ising spins, over the spheres of others."""

import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.special import softmax

from gossamer.core.kernels.cpp import calls, library
from gossamer.physics.spins.crystals import _native, _sweeps, _tables
from gossamer.physics.spins.observables.errors import estimate
from gossamer.physics.units import BOLTZMANN

from .magnets import bravais, everything, layer, sum_energy, with_biquadratic


def make_tables(crystal, size):
    return _tables.make_tables(crystal, size, _tables.list_waves(crystal, size, 1e-4))


def sample(crystal, size, kt, states=128, measurements=300):
    """Energy and magnetization, each with its error."""
    tables = make_tables(crystal, size)
    spins = jnp.repeat(_tables.start_in_order(tables.modes)[..., None], states, 2)
    temperatures = jnp.full(states, kt / BOLTZMANN, jnp.float32)
    _, found = _sweeps.run(
        tables, spins, jax.random.key(0), temperatures, measurements=measurements
    )
    return [estimate(np.asarray(each)[50:].T) for each in (found.energy, found.magnetization)]


def assert_exact(crystal, spins, weights, kt):
    number = np.prod(spins.shape[1:-1])
    energies = sum_energy(crystal, spins)
    net = np.linalg.norm(np.einsum("n,sijkna->sa", crystal.moments, spins), axis=1)
    chances = softmax(np.log(weights) - energies / kt)
    for found, exact in zip(sample(crystal, spins.shape[1:4], kt), (energies, net), strict=True):
        assert found.value == pytest.approx(chances @ exact / number, abs=4 * found.error)
        assert found.error < 0.01 * abs(found.value)


@pytest.mark.slow
def test_the_energy_is_the_sum_over_all_terms():
    crystal, size = everything(), (3, 2, 1)
    spins = np.random.default_rng(1).normal(size=(4, *size, 2, 3))
    spins /= np.linalg.norm(spins, axis=-1, keepdims=True)
    stored = np.moveaxis(_tables.store(crystal, size, spins.reshape(4, -1, 2, 3)), 0, -1)
    found = jax.jit(_sweeps.energy)(make_tables(crystal, size), jnp.asarray(stored, jnp.float32))
    # Terms of some meV cancel in float32.
    np.testing.assert_allclose(found, sum_energy(crystal, spins) / 12, atol=5e-6)


@pytest.fixture(params=[library.load("plain"), library.load()], ids=["plain", "best"])
def kernels(request):
    if not calls.register():
        pytest.skip("the native kernels are not built")
    calls.use(request.param)
    yield
    calls.use(library.load())


@pytest.mark.release
@pytest.mark.parametrize(
    "crystal",
    [
        everything(),
        dataclasses.replace(everything(), ising=True),
        layer("square", 1.0),
        bravais(np.eye(3), {(1, 0, 0): np.diag([1.0, 0.5, -2.0])}),
    ],
)
def test_the_native_sweep_is_that_of_xla(crystal, kernels):
    tables, states = make_tables(crystal, (4, 2, 1)), 21  # a whole task and a part of one
    random = np.random.default_rng(0)
    spins, outer = random.normal(size=(2, *tables.modes.shape[1:], states)).astype("f4")
    spins /= np.linalg.norm(spins, axis=1, keepdims=True)
    operands = spins, np.uint32([7, 2**31]), np.geomspace(1e-3, 5, states, dtype="f4"), outer
    native = _native.make_sweep(tables, _sweeps.FLIPS if crystal.ising else _sweeps.MIRRORS)
    (found, energy), right = jax.jit(native)(*operands), jax.jit(_sweeps.sweep)(tables, *operands)
    # In a weak field, 1 - exp(-2 h) keeps few digits; each over-relaxation enlarges a difference.
    np.testing.assert_allclose(found, right[0], atol=5e-3)
    np.testing.assert_allclose(energy, right[1], atol=2e-2)


@pytest.mark.slow
def test_the_kernel_refuses_a_neighbor_that_is_not_there(kernels):
    tables = make_tables(layer("square", 1.0), (2, 2, 1))
    native = _native.make_sweep(tables._replace(neighbors=tables.neighbors + 1), 1)
    with pytest.raises(Exception, match="do not fit each other"):
        jax.block_until_ready(native(jnp.ones((4, 3, 2)), np.uint32([0, 0]), jnp.ones(2), None))


@pytest.mark.release
def test_two_spins_with_all_terms_are_those_of_boltzmann():
    heights, weights = np.polynomial.legendre.leggauss(14)
    z, angle = (x.ravel() for x in np.meshgrid(heights, np.arange(24) * np.pi / 12, indexing="ij"))
    sphere = np.transpose([*(np.sqrt(1 - z**2) * [np.cos(angle), np.sin(angle)]), z])
    pairs = np.stack(np.broadcast_arrays(sphere[:, None], sphere), 2).reshape(-1, 1, 1, 1, 2, 3)
    weights = np.repeat(weights, 24)
    assert_exact(everything(), pairs, np.outer(weights, weights).ravel(), kt=1.2)


@pytest.mark.release
def test_ising_spins_with_a_field_and_strong_dipoles_are_those_of_enumeration():
    crystal = layer(
        "square", 1.0, -0.2, moments=np.array([12.0]), field=np.array([3.0, 0.0, 0.5]),
        dipoles=True, ising=True,
    )  # fmt: skip
    signs = np.array(list(itertools.product((-1.0, 1.0), repeat=12))).reshape(-1, 4, 3, 1, 1, 1)
    assert_exact(crystal, signs * [0, 0, 1], np.ones(len(signs)), kt=1.5)


@pytest.mark.slow
@pytest.mark.parametrize("strength", [1.5, -1.5])
def test_a_biquadratic_chain_has_the_energy_of_one_bond(strength):
    """The angles of its bonds are independent (Thorpe and Blume 1972)."""
    chain = with_biquadratic(bravais(np.eye(3), {(1, 0, 0): 1.0}), strength)
    cosines, weights = np.polynomial.legendre.leggauss(30)
    energies = -cosines - strength * cosines**2
    found, _ = sample(chain, (40, 1, 1), 1.0, states=16)
    exact = softmax(np.log(weights) - energies) @ energies
    assert found.value == pytest.approx(exact, abs=4 * found.error)
    assert found.error < 0.005


@pytest.mark.slow
def test_partners_of_biquadratic_exchange_have_other_colors():
    square = layer("square", 1.0)
    further = with_biquadratic(layer("square", 0.0, 1.0), 1.0).biquadratic
    tables = make_tables(dataclasses.replace(square, biquadratic=further), (4, 4, 1))
    for places in (tables.neighbors, tables.biquadratic[0]):
        colors = np.asarray(places) // places.shape[2]
        assert (colors != np.arange(len(colors))[:, None, None]).all()
