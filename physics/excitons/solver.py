"""Excitons of a monolayer in an in-plane electric field.

    H = -(hbar^2 / 2 mu) lap + V(r) + e F x

`solve_exciton` diagonalizes it in a basis of polar Laguerre functions that are rotated into the
complex plane (complex scaling).  That gives the energies, ionization widths, oscillator strengths
and wave functions of the Rydberg states, and the poles of the whole spectrum (see `spectra`).
Energies count from the band gap, in meV; lengths are in nm, fields in V/um, times in ps.

Results are pytrees of arrays: `jax.vmap` runs over fields and materials, `jax.grad` gives the
derivatives with respect to mass, screening, dielectric constant and field.

References:
    B. Zhu et al., "In-Plane Electric Field Induced Orbital Hybridization of Excitonic States In
        Monolayer WSe2", 2023, arXiv:2302.11373.
    T. G. Pedersen, Physical Review B 94, 125424, 2016.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from ...core.guards import user_warnings
from ...core.jax_tools.accelerators import precise
from ...core.kernels import blas
from ..tracing import is_traced
from ..units import HBAR, scales
from . import hamiltonian, ladder, laguerre, resonances
from .hamiltonian import Basis
from .materials import Material

LETTERS = "spdfghiklmnoqrtuvwxyz"  # of the angular momentum, in the order of spectroscopy
DEFAULT_STATES = ("1s", "2p", "2s")
TOLERANCE = 0.1  # meV: states less converged are warned about
FIRST_STEP = 0.002  # first step of the fields along which states are followed, E* / a*


class State(NamedTuple):
    """One exciton state at every field of a spectrum; each array has the shape of these fields.

    Squared overlaps of ionized states are complex.  Over all states, the continuum included, their
    real parts add up to 1, though a single one may lie outside 0 to 1.
    """

    energy: jax.Array  # meV, from the band gap; the real part
    width: jax.Array  # meV, full width Gamma of ionization; hbar / width is the life time
    oscillator_strength: jax.Array  # Re psi(0)^2 over |psi(0)|^2 of 1s without a field
    character: jax.Array  # [..., M]: weights of the angular momenta 0, 1, ...; their sum is 1
    composition: jax.Array  # [..., num_states]: Re <followed state without a field|this one>^2
    convergence: jax.Array  # meV: estimated error of the basis
    continuity: jax.Array  # smallest squared overlap across any step from zero field, 0 to 1

    @property
    def lifetime(self) -> jax.Array:
        """Hbar / Gamma in ps; infinite where the width is zero or, by rounding, below."""
        return HBAR / jnp.maximum(self.width, 0.0)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Spectrum:
    """All states of an exciton at fields of a shape ``[...]``; made by `solve_exciton`.

    Followed states are indexed by name, as in ``spectrum["2p"].energy``.
    """

    field: Any  # [...], V/um
    band_gap: Any  # [...], meV
    poles: Any  # [..., M N]: complex E - i Gamma / 2, meV, of all states and the continuum
    strengths: Any  # [..., M N]: complex psi(0)^2, nm^-2
    energies: Any  # [..., num_states]: complex, meV, of the followed states
    amplitudes: Any  # [..., num_states]: complex psi(0), nm^-1
    coefficients: Any  # [..., num_states, M, N]
    origins: Any  # [..., num_states, M, N]: coefficients without a field
    dipoles: Any  # [..., num_states, num_states]: <i|x|j>, nm
    decay: Any  # [...]: lam of the basis, nm^-1
    convergence: Any  # [..., num_states], meV
    continuity: Any  # [..., num_states]
    ground_density: Any  # [...]: |psi(0)|^2 of 1s without a field, nm^-2
    ground_energy: Any  # [...]: energy of 1s without a field, meV
    dark_below: Any  # [...]: energy far below all states, meV
    states: tuple[str, ...] = dataclasses.field(metadata={"static": True})
    basis: Basis = dataclasses.field(metadata={"static": True})
    bound: Any = None  # [..., num_states, M, N]: `origins` in functions that are not rotated
    attraction: Any = None  # [...]: a of the potential -a / r far outside, meV nm

    def __getitem__(self, name: str) -> State:
        """A followed state by its name at zero field."""
        return _state(self, self._place(name))

    @precise
    def radius(self, name: str) -> jax.Array:
        """The root mean square distance of electron and hole in a followed state, nm, ``[...]``."""
        coefficients = self.coefficients[..., self._place(name), :, :]
        squares = [
            laguerre.distance_squared(self.basis.radial, m) for m in range(self.basis.angular)
        ]
        total = jnp.einsum("...mi,mij,...mj->...", coefficients, np.stack(squares), coefficients)
        return jnp.sqrt(jnp.real(total / self.decay**2))

    def wavefunction(self, name: str, x: ArrayLike, y: ArrayLike) -> jax.Array:
        """psi(x, y) of a followed state, for a spectrum of one field.

        Args:
            name: the state.
            x: distance of electron and hole along the field, nm, any shape.
            y: distance across, nm, the same shape.

        Returns:
            Complex, nm^-1, of the shape of `x`, with psi^2 integrating to 1.  A state that the
            field ionizes runs out along it; 0 where the basis does not resolve it any more.  The
            smaller its rotation, the further out that is: 0.2 reaches beyond the default 0.4.
        """
        if np.ndim(self.field):
            raise ValueError(
                f"`wavefunction` takes a spectrum of one field, got fields of shape "
                f"{np.shape(self.field)}; take one, `jax.tree.map(lambda leaf: leaf[0], spectrum)`."
            )
        place = self._place(name)
        rotated = _wavefunction(self.coefficients[place], self.decay, x, y)
        if not is_traced(self.field) and self.field != 0:
            return rotated
        # Without a field, functions that are not rotated resolve the state further out.
        bound = _wavefunction(self.bound[place], jnp.abs(self.decay), x, y)
        if not is_traced(self.field):
            return bound
        # These do not depend on the field, so that derivative comes from the rotated functions.
        induced = rotated - _wavefunction(self.origins[place], self.decay, x, y)
        induced *= jnp.where(jnp.sum(bound * rotated).real < 0, -1, 1)  # signs are arbitrary
        return jnp.where(
            self.field == 0, bound + (induced - jax.lax.stop_gradient(induced)), rotated
        )

    def _place(self, name: str) -> int:
        if name not in self.states:
            raise ValueError(
                f"`{name}` was not followed; ask for it by `states=` of `solve_exciton`, which "
                f"followed {', '.join(self.states)}."
            )
        return self.states.index(name)


@blas.single_threaded()
def solve_exciton(
    material: Material,
    field: ArrayLike | Sequence[float] = 0.0,
    *,
    states: tuple[str, ...] = DEFAULT_STATES,
    basis: Basis | None = None,
) -> Spectrum:
    """Energies, widths and strengths of the states of an exciton in a field.

    A field mixes the states, so they are named at zero field and *followed* from there: at each
    step in field a name passes to the state with the largest overlap, and the steps shrink where
    that is ambiguous.  The steps are the same under `jax.jit`, `jax.vmap` and `jax.grad`.

    Args:
        material: parameters; scalars, or traced scalars.
        field: F along x, V/um, any shape.
        states: names of the states to follow, as 1s, 2p, 3d.
        basis: functions, rotation and decay; see `Basis`.  Rotated ones need float64.

    Returns:
        A `Spectrum` of the shape of `field`.

    Warns:
        UserWarning: if a followed state is not converged to 0.1 meV, or could not be followed, so
            that its name means little.  Under a transformation, check its `convergence` and
            `continuity` instead.

    Example:
        >>> from gossamer.physics.excitons import find, solve_exciton
        >>> with jax.enable_x64(True):
        ...     spectrum = solve_exciton(find("WSe2/hBN"), field=[0.0, 2.0, 4.0])
        ...     spectrum["2p"].energy, spectrum["2p"].width
    """
    basis = (Basis() if basis is None else basis).check()
    labels = tuple(parse_state(name, basis) for name in states)
    if not labels:
        raise ValueError("`states` must name at least one state, got none.")
    field = jnp.asarray(field, jnp.result_type(float))
    shape = field.shape
    if not is_traced(field) and not np.isfinite(np.asarray(field)).all():
        raise ValueError(f"`field` must be finite, got {field}.")
    sign = jnp.where(field.reshape(-1) < 0, -1.0, 1.0).astype(field.dtype)
    # Inside `jax.jit`, `sign` is traced even if the field is a constant.
    if is_traced(material, field, sign) or not field.size:
        solved = _solve(material, sign * field.reshape(-1), labels, basis)
    else:

        def solve(strength: float, below: jax.Array) -> ladder.Found:
            return _solve(material, jnp.asarray([strength], field.dtype), labels, basis, below)

        unit = float(scales(material).to_reduced_field(jnp.ones(())))
        dtype = jnp.result_type(field, 1j) if basis.rotation else field.dtype
        no_states = jnp.zeros((1, len(labels), basis.angular, basis.radial), dtype)
        magnitudes = np.abs(np.asarray(field).reshape(-1))
        solved = ladder.climb(solve, no_states, magnitudes, FIRST_STEP / unit)
    solved = jax.tree.map(lambda leaf: leaf.reshape(shape + leaf.shape[1:]), _mirror(solved, sign))
    gap = jnp.broadcast_to(jnp.asarray(material.band_gap, field.dtype), shape)
    spectrum = Spectrum(field=field, band_gap=gap, **solved, states=states, basis=basis)
    _warn(spectrum)
    return spectrum


def parse_state(name: str, basis: Basis) -> tuple[int, int]:
    """Angular momentum and number of radial nodes of a state such as 3d."""
    number, letter = name[:-1], name[-1:]
    if not (number.isdigit() and letter and letter in LETTERS):
        raise ValueError(f"`states` are named like 1s, 2p, 3d; got {name!r}.")
    angular = LETTERS.index(letter)
    nodes = int(number) - angular - 1
    if nodes < 0:
        raise ValueError(f"There is no state {name}: the first {letter} is {angular + 1}{letter}.")
    if angular >= basis.angular or nodes >= basis.radial // 2:
        raise ValueError(
            f"The basis of {basis.radial} x {basis.angular} functions is too small for {name}; "
            "raise `radial` or `angular` (`--radial`, `--angular`)."
        )
    return angular, nodes


@jax.jit
@precise
def _state(spectrum: Spectrum, place: int) -> State:
    coefficients, amplitude, energy, convergence, continuity = (
        jnp.moveaxis(leaf, spectrum.field.ndim, 0)[place]
        for leaf in (
            spectrum.coefficients, spectrum.amplitudes, spectrum.energies, spectrum.convergence,
            spectrum.continuity,
        )
    )  # fmt: skip
    weights = jnp.abs(jnp.sum(coefficients**2, axis=-1))
    overlaps = jnp.einsum("...mn,...kmn->...k", coefficients, spectrum.origins)
    return State(
        energy=jnp.real(energy),
        width=-2.0 * jnp.imag(energy),
        oscillator_strength=jnp.real(amplitude**2) / spectrum.ground_density,
        character=weights / jnp.sum(weights, axis=-1, keepdims=True),
        composition=jnp.real(overlaps**2),
        convergence=convergence,
        continuity=continuity,
    )


@jax.jit
def _wavefunction(
    coefficients: jax.Array, decay: jax.Array, x: jax.Array, y: jax.Array
) -> jax.Array:
    """psi(x, y) of coefficients ``[M, N]``."""
    total, outer = laguerre.superpose(coefficients, decay * jnp.hypot(x, y), jnp.arctan2(y, x))
    return decay * jnp.where(jnp.abs(total) > outer, total, 0.0)


def _solve(
    material: Material, path: jax.Array, labels, basis: Basis, below: jax.Array | None = None
) -> dict[str, jax.Array]:
    """Solves at the fields of a `path`; see `_solve_rotated`."""
    shared = basis._replace(rotation=float(basis.rotation > 0))  # one program for all angles
    return _solve_rotated(material, path, labels, shared, float(basis.rotation), below)


@functools.partial(jax.jit, static_argnums=(2, 3))
@precise
def _solve_rotated(
    material: Material,
    path: jax.Array,
    labels,
    basis: Basis,
    rotation: float,
    below: jax.Array | None,
) -> dict[str, jax.Array]:
    """Follows states along a `path` of fields (V/um) in a basis rotated by one complex angle.

    `labels` are the states' pairs (channel, radial nodes). Without `below`, they are followed up
    the whole ladder to each field. Otherwise they step directly from these coefficients, or from
    the states without a field if `below` is zero. Returns the arrays of a `Spectrum` by name,
    ``[num_fields, ...]``, in meV and nm.
    """
    units = scales(material)
    unrotated = hamiltonian.build(
        units.screening, material.p_shift / units.energy, basis._replace(rotation=0.0)
    )
    bound = resonances.field_free(unrotated, labels)
    rotated = hamiltonian.build(
        units.screening, material.p_shift / units.energy, basis, rotation=rotation
    )
    rotated = rotated._replace(channels=resonances.after(bound, rotated.channels))
    # 1s comes first, whether it is followed or not: it is the unit of the strengths.
    start = resonances.field_free(rotated, ((0, 0), *labels))
    forces = units.to_reduced_field(path)
    if below is None:
        followed = _follow_ladder(rotated, forces, start[1:])
    else:
        begin = jnp.where(jnp.any(below != 0), below.reshape(start[1:].shape), start[1:])
        followed = resonances.follow(rotated, forces, begin, start[1:])
    num_channels, num_radial, _ = rotated.channels.shape
    tile = functools.partial(jnp.broadcast_to, shape=path.shape)
    grid = (len(path), len(labels), num_channels, num_radial)
    take = functools.partial(jnp.take_along_axis, indices=followed.places, axis=1)
    ground = start[0, :num_radial]
    ground_energy = jnp.real(ground @ rotated.channels[0] @ ground)
    # The electro-optical energy. The inner `where` keeps its derivative finite at zero field.
    tilt = jnp.where(forces != 0, jnp.cbrt(jnp.where(forces != 0, forces, 1.0) ** 2 / 2), 0.0)
    vectors = followed.vectors
    return dict(
        poles=followed.energies * units.energy,
        strengths=(followed.amplitudes / units.length) ** 2,
        energies=take(followed.energies) * units.energy,
        amplitudes=take(followed.amplitudes) / units.length,
        coefficients=vectors.reshape(grid),
        origins=jnp.broadcast_to(start[1:].reshape(grid[1:])[None], grid),
        dipoles=jnp.real(vectors @ rotated.position()[None] @ vectors.swapaxes(1, 2))
        * units.length,
        decay=tile(rotated.decay / units.length),
        convergence=followed.truncation * units.energy,
        continuity=followed.continuity,
        ground_density=tile(jnp.real(rotated.origin @ ground) ** 2 / units.length**2),
        ground_energy=tile(ground_energy * units.energy),
        bound=jnp.broadcast_to(bound.reshape(grid[1:])[None], grid),
        attraction=tile(units.energy * units.length),
        dark_below=(3.0 * ground_energy - 8.0 * tilt) * units.energy,
    )


def _follow_ladder(
    exciton: hamiltonian.Hamiltonian, forces: jax.Array, start: jax.Array
) -> resonances.Followed:
    """Follows the field-free states `start` to each of the `forces` ``[num]``, in E* / a*."""
    # The ladder only identifies the states. Derivatives flow through the last step alone.
    frozen, start, targets = jax.lax.stop_gradient((exciton, start, forces))

    def advance(force: jax.Array, below: jax.Array) -> tuple[jax.Array, jax.Array]:
        followed = resonances.follow(frozen, force[None], below, start)
        return followed.vectors[0], followed.continuity[0]

    def last_step(target: tuple[jax.Array, ladder.Rung]) -> resonances.Followed:
        force, rung = target
        followed = resonances.follow(exciton, force[None], rung.vectors, start)
        followed = jax.tree.map(lambda leaf: leaf[0], followed)
        return followed._replace(continuity=jnp.minimum(followed.continuity, rung.continuity))

    return jax.lax.map(last_step, (forces, ladder.find_rungs(advance, start, targets, FIRST_STEP)))


@jax.jit
def _mirror(solved: dict[str, jax.Array], sign: jax.Array) -> dict[str, jax.Array]:
    """States in the opposite field where `sign` ``[num_fields]`` is -1: x becomes -x."""
    odd = jnp.arange(solved["coefficients"].shape[2]) % 2 == 1
    flips = jnp.where(odd[None, :], sign[:, None], 1.0)[:, None, :, None]
    return solved | {
        "coefficients": solved["coefficients"] * flips,
        "dipoles": solved["dipoles"] * sign[:, None, None],
    }


def _warn(spectrum: Spectrum) -> None:
    """Warns of states that are not converged or could not be followed; silent while tracing."""
    leaves = (spectrum.field, spectrum.convergence, spectrum.continuity)
    if is_traced(leaves) or not np.size(spectrum.field):
        return
    fields = np.asarray(spectrum.field).reshape(-1)
    for place, name in enumerate(spectrum.states):
        error = np.asarray(spectrum.convergence)[..., place].reshape(-1)
        if not error.max() < TOLERANCE:
            field = fields[np.argmax(error)]
            user_warnings.warn(
                f"{name} is converged to {error.max():.2g} meV only, at {field:g} V/um; raise "
                "`radial` or `angular` of `basis` (`--radial`, `--angular`)."
            )
        # The smallest squared overlap across a step in field; at a half, another state may match.
        kept = np.asarray(spectrum.continuity)[..., place].reshape(-1)
        if not kept.min() > 0.5:
            field = fields[np.argmin(kept)]
            user_warnings.warn(
                f"{name} cannot be followed to {field:g} V/um: a step keeps only {kept.min():.0%} "
                "of it, however small. Treat it as ionized there."
            )
