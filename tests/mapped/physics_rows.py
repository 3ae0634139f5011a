"""Rows of the exciton solvers, and of the samplers and formulas of spins."""

import dataclasses

import jax
import numpy as np

from gossamer.physics import excitons, spins

from ..arrays import draw
from .table import row

MATERIAL = excitons.find("WSe2/hBN")
BASIS = excitons.Basis(radial=16, angular=4)
LATTICE = spins.Lattice("square", (4, 4))


def with_mass(mass):
    return dataclasses.replace(MATERIAL, reduced_mass=mass)


def mass(seed):
    return np.float64(0.2 + 0.01 * seed)


@row("physics.solve_exciton", "physics.excitons.Material", of_paper=True, needs_float64=True)
def exciton(seed):
    def solve(mass, field):
        state = excitons.solve_exciton(with_mass(mass), field, basis=BASIS)["2p"]
        return state.energy, state.width, state.oscillator_strength

    return solve, mass(seed), np.float64(0.3 + 0.4 * seed)


@row("physics.excitons.absorption", "physics.excitons.photocurrent", needs_float64=True)
def spectra(seed):
    def solve(field, energies):
        spectrum = excitons.solve_exciton(MATERIAL, field, basis=BASIS)
        current = excitons.photocurrent(spectrum, energies, disorder=1.0)
        return excitons.absorption(spectrum, energies), current

    return solve, np.float64(0.5 + 0.2 * seed), np.array([1730.0, 1850.0]) + seed


@row("physics.excitons.solve_magnetoexciton", needs_float64=True)
def magnetoexciton(seed):
    def solve(mass, field):
        return excitons.solve_magnetoexciton(with_mass(mass), field, states=("1s", "2s"))

    return solve, mass(seed), np.float64(10 * seed + 5)


@row("physics.excitons.keldysh_potential", "physics.excitons.free_step")
def exciton_formulas(seed):
    def evaluate(mass, distances):
        material = with_mass(mass)
        return excitons.keldysh_potential(distances, material), excitons.free_step(material)

    return evaluate, np.float32(mass(seed)), np.float32([1, 20]) + seed


def magnet(exchange, **terms):
    return spins.SpinModel(LATTICE, exchange=exchange, **terms)


def sampling(make, seed, temperature=20.0, **terms):
    """A row that runs a sampler in a loop of the user's, from an ordered state."""

    def sample(exchange, seed):
        sampler, key = make(magnet(exchange, **terms)), jax.random.key(seed)
        state = sampler.init(key, temperature, "up")
        keys = jax.random.split(key, 2)
        return jax.lax.scan(lambda state, key: sampler.step(key, state), state, keys)

    return sample, np.float32(1 + 0.2 * seed), np.int32(seed)


@row("physics.spins.heat_bath", "physics.spins.SpinModel", of_paper=True, gradients=False)
def heat_bath(seed):
    return sampling(spins.heat_bath, seed, anisotropy=0.1)


@row(
    "physics.spins.heat_bath",
    "physics.spins.over_relaxation",
    "physics.spins.chain",
    gradients=False,
)
def chained_samplers(seed):
    def make(model):
        return spins.chain(spins.heat_bath(model), spins.repeat(spins.over_relaxation(model), 2))

    return sampling(make, seed)


@row("physics.spins.metropolis", gradients=False)
def metropolis(seed):
    return sampling(spins.metropolis, seed, anisotropy=0.1)


@row("physics.spins.multispin_metropolis", gradients=False)
def multispin_metropolis(seed):
    sample, *arguments = sampling(spins.multispin_metropolis, seed, spin="ising")
    return lambda *x: sample(*x)[0], *arguments  # It does not measure its acceptance, which is NaN.


@row("physics.spins.wolff", of_paper=True, gradients=False)
def wolff(seed):
    return sampling(spins.wolff, seed, anisotropy=0.1)


@row("physics.spins.swendsen_wang", gradients=False)
def swendsen_wang(seed):
    return sampling(spins.swendsen_wang, seed, spin="ising")


@row("physics.spins.tempering", gradients=False)
def tempering(seed):
    def make(model):
        return spins.tempering(spins.heat_bath(model))

    return sampling(make, seed, temperature=(20.0, 30.0), spin="ising")


@row("physics.spins.llg")
def spin_dynamics(seed):
    return sampling(spins.llg, seed, anisotropy=0.1)


@row("physics.spins.repeat", gradients=False)
def sampler_of_a_given_state(seed):
    def sample(state, seed):
        return spins.repeat(spins.wolff(magnet(1.0, spin="ising")), 2).step(
            jax.random.key(seed), state
        )

    state = spins.State(np.sign(draw(1, *LATTICE.shape, seed=seed)), np.float32(20 + seed))
    return sample, state, np.int32(seed)


@row("physics.spins.energy", "physics.spins.snapshot", "physics.spins.dichroism")
def observables(seed):
    def measure(exchange, directions):
        model = magnet(exchange, anisotropy=0.1, dipolar=True)
        measured = spins.energy(model, directions), spins.snapshot(model, directions)
        return *measured, spins.dichroism(directions[2].reshape(2, -1).mean(1), depth=10.0)

    directions = draw(3, *LATTICE.shape, seed=seed)
    return measure, np.float32(1 + seed), directions / np.linalg.norm(directions, axis=0)


@row(
    "physics.spins.magnon_energy",
    "physics.spins.mean_field",
    "physics.spins.random_phase",
    "physics.spins.torelli_olsen",
    "physics.spins.to_model_energies",
)
def spin_formulas(seed):
    def evaluate(exchange, anisotropy):
        model = magnet(exchange, anisotropy=anisotropy)
        temperatures = spins.mean_field(model), spins.random_phase(model, 8)
        convention = spins.Convention("half", 1.5, -1, 1)
        converted = spins.to_model_energies(exchange, anisotropy, convention=convention)
        magnon = spins.magnon_energy(model, np.ones(2))
        return temperatures, spins.torelli_olsen(model), magnon, converted

    return evaluate, np.float32(10 + seed), np.float32(0.5 + 0.1 * seed)
