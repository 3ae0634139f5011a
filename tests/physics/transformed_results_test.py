"""Each listed function keeps its result under `jit`, `vmap` and `grad`, or names a remedy."""

import dataclasses
import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.physics import excitons, spins
from gossamer.physics.excitons import measured
from gossamer.physics.spins import crystals
from gossamer.physics.spins.samplers.multispin import unpack

POINTS = np.array([2.0, 2.5])
PHOTON_ENERGIES = np.array([1730.0, 1840.0, 1855.0])
NOT_NUMERICAL = {"find", "read", "read_map", "read_spectra", "write_spins", "draw_spins"}

# The errors that a case expects, by transformation. Warnings are errors in the tests.
OUTSIDE = TypeError, "Call it outside the transformation"
EAGER = dict.fromkeys(("jit", "vmap", "grad"), OUTSIDE)
GRAD_ONLY = dict.fromkeys(("jit", "vmap"), OUTSIDE)
THERMAL = {"grad": (ValueError, "stop_gradient.*finite differences")}


class Case(NamedTuple):
    call: Callable  # of one number
    errors: dict | None = None
    float64: bool = True  # samplers and their observables compute in float32
    is_cheap: bool = True


def material(x):
    return dataclasses.replace(excitons.find("WSe2/hBN"), dielectric=4 + x / 4, reduced_mass=x / 10)


def spectrum(x, field):
    # With a fixed decay, finite differences have the same basis as the derivative.
    return excitons.solve_exciton(material(x), field, basis=excitons.Basis(16, 4, decay=1.0))


def states(x):
    solved = spectrum(x, jnp.array([-x, 0.0, x / 2]))
    return solved["2s"][:3], solved.radius("2p"), solved.dipoles**2


def magnet(x, **terms):
    """Two layers that couple antiferromagnetically."""
    return spins.SpinModel(spins.Lattice("square", (4, 4), 2), x, interlayer=-x / 2, **terms)


def easy_axis(x):
    return magnet(x, anisotropy=[x / 4, 0.3], exchange_anisotropy=1 + x / 20)


def ising(x):
    return spins.SpinModel(spins.Lattice("square", (4, 4)), x, spin="ising")


def crystal(x):
    return crystals.with_shells("honeycomb", [crystals.Shell(-x), crystals.Shell(x / 9)], axis=0.3)


def configuration():
    return np.random.default_rng(0).uniform(size=(3, *magnet(1.0).lattice.shape)).astype("float32")


def key():
    return jax.random.key(0)


def step(sampler, temperature=30.0):
    return sampler.step(jax.random.key(1), sampler.init(key(), temperature))[0][0]


def sharded(x):
    mesh = jax.sharding.Mesh(jax.devices()[:2], ("rows",))
    sampler = spins.spread(spins.heat_bath, ising(x), mesh)
    return step(sampler._replace(step=jax.jit(sampler.step)))


def of_exciton(call):
    return Case(call, is_cheap=False)


def of_sampler(call, errors=None):
    return Case(call, errors, float64=False, is_cheap=False)


CASES = {
    "solve_exciton": of_exciton(states),
    "solve_exciton, wave function at zero field": of_exciton(
        lambda x: abs(
            spectrum(2.0, x - 2).wavefunction("1s", np.array([0.5, 1.0]), np.ones(2)).real
        )
    ),
    "absorption": of_exciton(
        lambda x: excitons.absorption(spectrum(x, x), PHOTON_ENERGIES, disorder=(x - 2) ** 2)
    ),
    "photocurrent": of_exciton(
        lambda x: excitons.photocurrent(spectrum(x, [0.0, 2.0]), PHOTON_ENERGIES, lifetime=x)
    ),
    "solve_magnetoexciton": of_exciton(
        lambda x: excitons.solve_magnetoexciton(material(x), 10 * x, electron_mass=x)["2p+"][:3]
    ),
    "keldysh_potential": Case(lambda x: excitons.keldysh_potential(x, material(x))),
    "free_step": Case(lambda x: excitons.free_step(material(x))),
    "fit_material": Case(lambda x: excitons.fit_material(material(x), []), EAGER),
    "fit_photocurrent": Case(lambda x: excitons.fit_photocurrent(material(x), [], [], []), EAGER),
    "study_spectra": Case(lambda x: measured.study_spectra(material(x), []), EAGER),
    "energy": of_sampler(lambda x: spins.energy(magnet(x, field=[x, 0, 1]), configuration())),
    "snapshot": of_sampler(lambda x: spins.snapshot(easy_axis(x), x * configuration())),
    "dichroism": Case(lambda x: spins.dichroism([x, -1.0], depth=x)),
    "to_model_energies": Case(
        lambda x: spins.to_model_energies(x, x, convention=spins.Convention("twice", 1.5))
    ),
    "magnon_energy": Case(lambda x: spins.magnon_energy(easy_axis(x), [[x, 1.0], [0.0, 0.0]])),
    "mean_field": Case(lambda x: spins.mean_field(easy_axis(x)), is_cheap=False),
    "random_phase": Case(lambda x: spins.random_phase(easy_axis(x))),
    "torelli_olsen": Case(lambda x: spins.torelli_olsen(easy_axis(x))),
    "heat_bath": of_sampler(lambda x: step(spins.heat_bath(easy_axis(x))), THERMAL),
    "heat_bath, isotropic": of_sampler(
        lambda x: step(spins.heat_bath(magnet(x, field=300.0))), THERMAL
    ),
    "over_relaxation": of_sampler(lambda x: step(spins.over_relaxation(easy_axis(x))), THERMAL),
    "over_relaxation, isotropic": of_sampler(
        lambda x: step(spins.over_relaxation(magnet(x, field=300.0))), THERMAL
    ),
    "metropolis": of_sampler(lambda x: step(spins.metropolis(magnet(2.0)), 10 * x), THERMAL),
    "wolff": of_sampler(lambda x: step(spins.wolff(ising(x))), THERMAL),
    "swendsen_wang": of_sampler(lambda x: step(spins.swendsen_wang(ising(x))), THERMAL),
    "multispin_metropolis": of_sampler(
        lambda x: unpack(step(spins.multispin_metropolis(ising(x)))), THERMAL
    ),
    "llg": of_sampler(lambda x: step(spins.llg(easy_axis(x), time_step=x / 200), 2.0)),
    "llg, by the temperature": of_sampler(lambda x: step(spins.llg(easy_axis(2.0)), x), THERMAL),
    "tempering": of_sampler(
        lambda x: step(spins.tempering(spins.llg(magnet(x))), [20.0, 25.0]), THERMAL
    ),
    "chain": of_sampler(lambda x: step(spins.chain(*[spins.heat_bath(ising(x))] * 2)), THERMAL),
    "repeat": of_sampler(lambda x: step(spins.repeat(spins.heat_bath(ising(x)), 2)), THERMAL),
    "spread": of_sampler(sharded, THERMAL),
    "average": Case(lambda x: spins.average(ising(1.0), None, x), EAGER),
    "scan": Case(lambda x: spins.scan(ising(1.0), [x], key=key()), EAGER),
    "curie_temperature": Case(lambda x: spins.curie_temperature(ising(x), key=key()), EAGER),
    "hysteresis": Case(lambda x: spins.hysteresis(ising(1.0), x, key=key(), amplitude=1.0), EAGER),
    "crystals.join_ends": Case(
        lambda x: crystals.join_ends([crystals.Bond(0, 1, (1, 0, 0), x * np.tri(3))])[1].exchange
    ),
    "crystals.with_shells": Case(
        lambda x: crystals.with_shells("square", [crystals.Shell(x, x, x)]).bonds[0].exchange
    ),
    "crystals.magnon_bands": Case(lambda x: crystals.magnon_bands(crystal(x)).energies, GRAD_ONLY),
    "crystals.mean_field": Case(lambda x: crystals.mean_field(crystal(x)), GRAD_ONLY),
    "crystals.find_order": Case(lambda x: crystals.find_order(crystal(x), (2, 2, 1)), EAGER),
    "crystals.scan_transition": Case(
        lambda x: crystals.scan_transition(crystal(x), key=key()), EAGER
    ),
    "crystals.transition_temperature": Case(
        lambda x: crystals.transition_temperature(crystal(x), key=key()), EAGER
    ),
}


def test_every_listed_function_has_a_case():
    listed = set()
    for package in excitons, measured, spins, crystals:
        stub = Path(package.__file__).with_suffix(".pyi").read_text(encoding="utf-8")
        names = set(re.findall(r" as (\w+)", stub.partition("# Kept for")[0])) - NOT_NUMERICAL
        prefix = "crystals." if package is crystals else ""
        listed |= {prefix + name for name in names if not inspect.isclass(getattr(package, name))}
    assert listed == {name.partition(",")[0] for name in CASES}


@pytest.mark.sampled(0, 14)
@pytest.mark.filterwarnings("ignore:.* is converged to")  # the basis is small
@pytest.mark.parametrize("transformation", ["jit", "vmap", "grad"])
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(
            case, id=name, marks=pytest.mark.slow if case.is_cheap else pytest.mark.release
        )
        for name, case in CASES.items()
    ],
)
def test_a_transformation_keeps_the_result_or_names_a_remedy(case, transformation):
    def project(x):
        """Weights each number differently, so that errors do not cancel."""
        flat = jnp.concatenate([jnp.ravel(leaf) for leaf in jax.tree.leaves(case.call(x))])
        return flat @ np.random.default_rng(0).uniform(0.5, 1.5, flat.shape)

    x = POINTS[0].item()
    transform = {
        "jit": lambda: jax.jit(case.call)(x),
        "vmap": lambda: jax.vmap(case.call)(POINTS),
        "grad": lambda: jax.grad(project)(x),
    }[transformation]
    with jax.enable_x64(case.float64):
        if error := (case.errors or {}).get(transformation):
            with pytest.raises(error[0], match=error[1]):
                transform()
        elif transformation == "grad":
            # Differences are good to 1e-6 for closed formulas. They lose more digits to complex
            # eigenvectors, and to float32: 1e-7 of a sum of 100 numbers, over the change.
            change = 1e-4 if case.float64 else 2e-2
            difference = (project(x + change) - project(x - change)) / (2 * change)
            assert difference != 0
            np.testing.assert_allclose(
                transform(), difference, rtol=1e-6 if case.is_cheap else 2e-3
            )
        else:
            points = POINTS.tolist() if transformation == "vmap" else [x]
            plain = jax.tree.map(lambda *rows: np.stack(rows), *map(case.call, points))
            # Eigenvectors and square roots near zero lose several digits.
            tolerance = 1e-8 if case.float64 else 1e-4
            for found, right in zip(*map(jax.tree.leaves, (transform(), plain)), strict=True):
                found = np.reshape(found, right.shape)
                np.testing.assert_allclose(found, right, atol=tolerance * np.abs(right).max())
