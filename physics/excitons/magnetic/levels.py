"""Excitons of a monolayer in a magnetic field perpendicular to it.

An exciton without momentum that has the envelope exp(i m phi), of the valley v = +1 or -1 that
absorbs light of polarization sigma+ or sigma-, has the Hamiltonian

    H = -(hbar^2 / 2 mu) lap + V(r) + e^2 B^2 r^2 / (8 mu)
        + m mu_B B (m0 / m_e - m0 / m_h) + v m D / 2 + v g mu_B B / 2.

The diamagnetic term is a matrix like the others in the basis of `laguerre`, so that it is solved
exactly in any field: shifts go from B^2, with the radius of the state, to Landau levels.  The other
terms are numbers: the orbital moment of a pair with unequal masses, the splitting D of states with
opposite m by Berry curvature, and the valley Zeeman shift.  States with different m do not mix.

References:
    A. V. Stier et al., "Magnetooptics of Exciton Rydberg States in a Monolayer Semiconductor",
        2018, arXiv:1709.00123.
    G. Wang et al., "Magneto-optics in transition metal diselenide monolayers", 2015,
        arXiv:1503.04105 (g of about -4 for MoSe2 and WSe2).
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.typing import ArrayLike

from ....core.guards import user_warnings
from ....core.kernels import blas
from ...units import BOHR_MAGNETON, hbar_squared_over_mass, scales
from .. import hamiltonian, laguerre, resonances
from ..hamiltonian import Basis
from ..materials import Material
from ..solver import TOLERANCE, parse_state

STATES = ("1s", "2s", "3s", "4s", "2p", "3d")
G_FACTOR = -4.0


class Level(NamedTuple):
    """One exciton state in a magnetic field; each array has the shape of the fields."""

    sigma_plus: jax.Array  # meV, from the band gap: in the valley that absorbs sigma+
    sigma_minus: jax.Array  # meV, in the other valley
    radius: jax.Array  # nm: root mean square distance of electron and hole
    oscillator_strength: jax.Array  # |psi(0)|^2 over that of 1s without a field
    convergence: jax.Array  # meV: upper estimate of the basis error

    @property
    def energy(self) -> jax.Array:
        """The mean of both polarizations, meV, which has no valley Zeeman shift."""
        return (self.sigma_plus + self.sigma_minus) / 2


@blas.single_threaded()
def solve_magnetoexciton(
    material: Material,
    magnetic_field: ArrayLike | Sequence[float],
    *,
    states: tuple[str, ...] = STATES,
    electron_mass: ArrayLike | None = None,
    g_factor: ArrayLike = G_FACTOR,
    p_splitting: ArrayLike = 0.0,
    basis: Basis | None = None,
) -> dict[str, Level]:
    """Energies, radii and strengths of the states of an exciton in a perpendicular magnetic field.

    Args:
        material: parameters.
        magnetic_field: B, T, any shape.
        states: names without a sign, as 1s, 2p, 3d.
        electron_mass: in electron masses; it and the reduced mass determine that of the hole.  None
            stands for equal masses, which have no orbital moment.
        g_factor: (E(sigma+) - E(sigma-)) / (mu_B B) of s states.
        p_splitting: energy of p+ above p- without a field, in the valley of sigma+, meV; in the
            other valley it is below.
        basis: its rotation is not used.

    Returns:
        A `Level` by name.  States of angular momentum have two: 2p+ (m = 1) and 2p- (m = -1).

    Warns:
        UserWarning: if a state is not converged to 0.1 meV.

    Example:
        >>> from gossamer.physics.excitons import find, solve_magnetoexciton
        >>> with jax.enable_x64(True):
        ...     levels = solve_magnetoexciton(find("WSe2/hBN"), [0.0, 65.0])  # T
        ...     np.asarray(levels["2s"].energy).round(1)  # meV from the band gap
        array([-37.4, -20.6])
    """
    if jnp.result_type(float) != jnp.float64:
        raise ValueError("Diamagnetic shifts need float64: call it under `jax.enable_x64(True)`.")
    basis = Basis() if basis is None else basis
    quantum_numbers = {}  # of each name: m and the number of radial nodes
    for name in states:
        m, nodes = parse_state(name, basis)
        quantum_numbers |= (
            {f"{name}+": (m, nodes), f"{name}-": (-m, nodes)} if m else {name: (0, nodes)}
        )
    if not quantum_numbers:
        raise ValueError("`states` must name at least one state, got none.")
    channels = max(2, *(m + 1 for m, _ in quantum_numbers.values()))
    basis = basis._replace(rotation=0.0, angular=channels).check()
    field = jnp.asarray(magnetic_field, float)
    if not isinstance(field, Tracer) and not np.isfinite(np.asarray(field)).all():
        raise ValueError(f"`magnetic_field` must be finite, in T, got {magnetic_field}.")
    terms = _orbital_moment(material, electron_mass), g_factor, p_splitting
    solved = _solve(material, field.reshape(-1), *terms, tuple(quantum_numbers.values()), basis)
    solved = jax.tree.map(lambda leaf: leaf.reshape(field.shape), solved)
    levels = dict(zip(quantum_numbers, solved, strict=True))
    _warn(levels)
    return levels


@functools.partial(jax.jit, static_argnums=(5, 6))
def _solve(
    material: Material, field: jax.Array, moment, g_factor, p_splitting, turns, basis: Basis
) -> list[Level]:
    """A `Level` for each pair (m, number of radial nodes) in `turns`, at fields ``[num]`` in T.

    Each angular channel is diagonalized with its diamagnetic term. The orbital Zeeman shift
    (`moment`, Bohr magnetons), the valley Zeeman shift and `p_splitting` (meV) are added as
    numbers.
    """
    units = scales(material)
    whole = hamiltonian.build(units.screening, material.p_shift / units.energy, basis)
    squares = [laguerre.distance_squared(basis.radial, m) for m in range(basis.angular)]
    squares = jnp.asarray(np.stack(squares)) * (units.length / whole.decay) ** 2  # nm^2
    num_inner = basis.radial - basis.radial // 4

    def solve(tesla: jax.Array) -> tuple[jax.Array, ...]:
        """Energies, errors, radii, each [M, N], and amplitudes at the origin, [N]."""
        shift = diamagnetic_coefficient(material) * tesla**2 / units.energy
        matrices = whole.channels + shift * squares
        energies, vectors = jnp.linalg.eigh(matrices)
        # The error of the basis is estimated as what a quarter fewer radial functions change.
        cut = jax.lax.stop_gradient(matrices[:, :num_inner, :num_inner])
        fewer = jnp.linalg.eigvalsh(resonances.after(energies, cut))
        errors = (fewer - energies[:, :num_inner]) * units.energy
        radii = jnp.sqrt(jnp.einsum("min,mij,mjn->mn", vectors, squares, vectors))
        return energies * units.energy, errors, radii, whole.origin @ vectors[0]

    energies, errors, radii, amplitudes = jax.vmap(solve)(field)
    # psi(0) of 1s without a field, the unit of the strengths.
    ground = whole.origin @ jnp.linalg.eigh(whole.channels[0])[1][:, 0]
    zeeman, levels = BOHR_MAGNETON * field, []
    for turn, nodes in turns:
        m = abs(turn)
        orbital = energies[:, m, nodes] + turn * moment * zeeman
        valley = (g_factor * zeeman + (turn if m == 1 else 0) * p_splitting) / 2
        # Only s states have an amplitude at the origin, and absorb light.
        strength = jnp.zeros_like(field) if m else (amplitudes[:, nodes] / ground) ** 2
        error = errors[:, m, nodes]
        levels.append(
            Level(orbital + valley, orbital - valley, radii[:, m, nodes], strength, error)
        )
    return levels


def diamagnetic_coefficient(material: Material, radius: ArrayLike = 1.0) -> jax.Array:
    """The shift e^2 <r^2> / (8 mu) of a state in weak fields, meV / T^2.

    Args:
        material: only its mass is used.
        radius: root mean square distance of electron and hole without a field, nm, any shape.
    """
    moment = BOHR_MAGNETON / jnp.asarray(material.reduced_mass)
    return moment**2 * jnp.asarray(radius) ** 2 / (2 * hbar_squared_over_mass(material))


def _orbital_moment(material: Material, electron_mass: ArrayLike | None) -> jax.Array:
    """m0 / m_e - m0 / m_h: the moment of an envelope with m = 1, Bohr magnetons."""
    if electron_mass is None:
        return jnp.zeros(())
    numbers = (electron_mass, material.reduced_mass)
    is_known = not any(isinstance(number, Tracer) for number in numbers)
    if is_known and not np.all(np.asarray(electron_mass) >= np.asarray(material.reduced_mass)):
        raise ValueError(
            f"`electron_mass` must be at least the reduced mass of the exciton, "
            f"{material.reduced_mass:g} electron masses, got {electron_mass}."
        )
    return 2 / jnp.asarray(electron_mass) - 1 / jnp.asarray(material.reduced_mass)


def _warn(levels: dict[str, Level]) -> None:
    """Warns of levels whose basis error exceeds `TOLERANCE`; silent while tracing."""
    for name, level in levels.items():
        # A state of negative m has the error of its partner of positive m.
        if isinstance(level.convergence, Tracer) or name.endswith("-") or not level.radius.size:
            continue
        error = float(level.convergence.max())
        if not error < TOLERANCE:
            user_warnings.warn(
                f"{name.rstrip('+')} is converged to {error:.2g} meV only; raise `radial` of "
                "`basis` (`--radial`)."
            )
