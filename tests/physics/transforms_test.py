"""The calls that the guides promise for `jit` and `vmap` are traced under both."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.physics import excitons, spins
from gossamer.physics.excitons import stark

pytestmark = pytest.mark.slow


def material(x):
    return dataclasses.replace(excitons.find("WSe2/hBN"), dielectric=x)


def spectrum(x):
    return excitons.solve_exciton(material(x), x, basis=excitons.Basis(radial=8, angular=3))


def magnet(x, spin="vector"):
    return spins.SpinModel(spins.Lattice("square", (4, 4)), exchange=x, spin=spin)


def step(sampler, temperature):
    return sampler.step(jax.random.key(1), sampler.init(jax.random.key(0), temperature))


def configuration(x):
    return jnp.full((3, *magnet(1.0).lattice.shape), x)


OF_EXCITONS = {
    "solve_exciton": lambda x: spectrum(x)["1s"].energy,
    "absorption": lambda x: excitons.absorption(spectrum(x), x * np.ones(3)),
    "photocurrent": lambda x: excitons.photocurrent(spectrum(x), x * np.ones(3)),
    "solve_magnetoexciton": lambda x: excitons.solve_magnetoexciton(material(x), x)["1s"].energy,
    "keldysh_potential": lambda x: excitons.keldysh_potential(x, material(x)),
    "free_step": lambda x: excitons.free_step(dataclasses.replace(material(x), reduced_mass=x)),
}
OF_SPINS = {
    "heat_bath": lambda x: step(spins.heat_bath(magnet(x)), x),
    "metropolis": lambda x: step(spins.metropolis(magnet(x)), x),
    "over_relaxation": lambda x: step(spins.over_relaxation(magnet(x)), x),
    "wolff": lambda x: step(spins.wolff(magnet(x, "ising")), x),
    "swendsen_wang": lambda x: step(spins.swendsen_wang(magnet(x, "ising")), x),
    "multispin_metropolis": lambda x: step(spins.multispin_metropolis(magnet(x, "ising")), x),
    "llg": lambda x: step(spins.llg(magnet(x), time_step=0.01), x),
    "tempering": lambda x: step(spins.tempering(spins.heat_bath(magnet(x))), [20.0, 25.0]),
    "chain": lambda x: step(spins.chain(*[spins.heat_bath(magnet(x))] * 2), x),
    "repeat": lambda x: step(spins.repeat(spins.heat_bath(magnet(x)), 2), x),
    "energy": lambda x: spins.energy(magnet(x), configuration(x)),
    "snapshot": lambda x: spins.snapshot(magnet(x), configuration(x)),
}


def count_rows(call):
    results = jax.jit(jax.vmap(call)).eval_shape(np.ones(5))
    return {result.shape[0] for result in jax.tree.leaves(results)}


@pytest.mark.usefixtures("float64")
@pytest.mark.parametrize("name", OF_EXCITONS)
def test_excitons_take_a_traced_material_and_field(name):
    assert count_rows(OF_EXCITONS[name]) == {5}


@pytest.mark.sampled(0, 6)
@pytest.mark.parametrize("name", OF_SPINS)
def test_spins_take_a_traced_exchange_and_temperature(name):
    assert count_rows(OF_SPINS[name]) == {5}


def unrotated(x):
    basis = excitons.Basis(radial=8, angular=3, rotation=0.0)
    return excitons.solve_exciton(material(x), x, basis=basis)


IN_FLOAT32 = {
    "energy": lambda x: unrotated(x)["1s"].energy,
    "radius": lambda x: unrotated(x).radius("1s"),
    "absorption": lambda x: excitons.absorption(unrotated(x), x * np.ones(3)).sum(),
    "polarizability": lambda x: stark.polarizability(material(x)),
    "two_level": lambda x: sum(jax.tree.leaves(stark.two_level(material(x), x))).sum(),
}


@pytest.mark.release
@pytest.mark.parametrize("name", IN_FLOAT32)
def test_derivatives_of_excitons_multiply_in_full_precision(name):
    lines = jax.jit(jax.value_and_grad(IN_FLOAT32[name])).lower(4.5).as_text().splitlines()
    products = [line for line in lines if "stablehlo.dot_general" in line]
    assert products
    assert all("HIGHEST" in line for line in products)
