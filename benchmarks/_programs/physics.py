"""The solvers of excitons, and a measured step of each sampler of spins."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...physics import excitons, spins
from ...physics.spins import crystals
from ...physics.spins.crystals import _sweeps, _tables
from .program import Program

_MAGNET: dict[str, Any] = {"exchange": 36.1, "anisotropy": 3.61}


def _exciton(rotation: float, n: int) -> Program:
    basis, material = excitons.Basis(16, 4, rotation), excitons.find("WSe2/hBN")

    def function(field: jax.Array) -> Any:
        state = excitons.solve_exciton(material, field, basis=basis)["2p"]
        return state.energy, state.width, state.oscillator_strength, state.composition

    return Program(
        function, lambda key: (jnp.ones(()),), is_precise=True, needs_float64=rotation > 0
    )


def _magnetoexciton(n: int) -> Program:
    solve = functools.partial(excitons.solve_magnetoexciton, excitons.find("WSe2/hBN"))
    return Program(solve, lambda key: (jnp.arange(3.0),), is_precise=True, needs_float64=True)


def _sampler(
    make: Callable[[spins.SpinModel], spins.Sampler], n: int, temperature: Any = 300.0, **terms: Any
) -> Program:
    model = spins.SpinModel(spins.Lattice("triangular", (48, 48)), **terms or _MAGNET)
    sampler = make(model)

    def function(key: jax.Array, state: Any) -> Any:
        state, info = sampler.step(key, state)
        return state, info, spins.snapshot(model, state.spins) if make is spins.heat_bath else ()

    return Program(function, lambda key: (key, sampler.init(key, temperature)), is_precise=True)


def _crystal(ising: bool, n: int) -> Program:
    """A layer with every term."""
    layer = crystals.with_shells("honeycomb", [crystals.Shell(4.5, dmi=0.2)], axis=0.5)
    layer = dataclasses.replace(
        layer,
        biquadratic=tuple(bond._replace(exchange=np.array(0.5)) for bond in layer.bonds),
        cubic=np.full(2, 0.2),
        moments=np.full(2, 3.0),
        field=np.ones(3),
        dipoles=True,
        ising=ising,
    )
    size = (24, 24, 1)
    tables = _tables.make_tables(layer, size, _tables.list_waves(layer, size, 1e-4))

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        spins = jnp.repeat(_tables.start_in_order(tables.modes)[..., None], 4, 2)
        return tables, spins, key, jnp.linspace(20.0, 80.0, 4)

    return Program(functools.partial(_sweeps.run, measurements=1), arguments, is_precise=True)


_SAMPLERS = (
    spins.metropolis,
    spins.heat_bath,
    spins.over_relaxation,
    spins.wolff,
    spins.swendsen_wang,
)
PROGRAMS = {
    "exciton_widths": functools.partial(_exciton, 0.4),
    "exciton_float32": functools.partial(_exciton, 0.0),
    "magnetoexciton": _magnetoexciton,
    **{make.__name__: functools.partial(_sampler, make) for make in _SAMPLERS},
    "multispin": functools.partial(
        _sampler, spins.multispin_metropolis, exchange=9.0, spin="ising"
    ),
    "tempering": functools.partial(
        _sampler, lambda model: spins.tempering(spins.metropolis(model)), temperature=(280, 300)
    ),
    "llg_with_dipoles": functools.partial(_sampler, spins.llg, dipolar=True, **_MAGNET),
    "crystal": functools.partial(_crystal, False),
    "ising_crystal": functools.partial(_crystal, True),
}
