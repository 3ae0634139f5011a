"""Absorption and photocurrent of an exciton: sums over the poles of its rotated resolvent.

    A(w) = -(1/pi) Im sum_k psi_k(0)^2 / (w - E_g - E_k + i eta) - B(w)

with complex E_k - i Gamma_k / 2: bound states, resonances and the ionized continuum alike; no box,
no artificial levels.  The resolvent at zero distance diverges as a logarithm of the largest energy,
which a rotated basis turns with the rest, by 2 theta.  What this leaves is a smooth background B, a
constant plus powers of energy over the largest one.  It is read off far below all states, where
nothing is absorbed.

A is the local density of pair states at zero distance, in nm^-2 meV^-1 for each spin and valley;
the absorption is A times a dipole moment of the band edges.  Without attraction and field it is a
step of height mu / (2 pi hbar^2).  A static disorder that shifts all levels together folds it with
a Gaussian, which turns each pole into a Faddeeva function.

The photocurrent is the absorption times the share of the excitons that the field ionizes.

An exciton in state k is ionized by the field at the rate Gamma_k / hbar and lost at the rate
1 / tau, so that the share

    eta_k = Gamma_k / (Gamma_k + hbar / tau)

reaches the contacts, and the current per photon is I(w) = sum_k eta_k A_k(w) with the lines A_k of
the absorption.  This conversion is **a model of ours**: how the measurements of
arXiv:2302.11373 turn absorption into current is not known to us.  It leaves out relaxation between
states before ionization, heating, and the collection of carriers.

A state that gets broad in the field is converted whole: this is what lets excited states near the
continuum stand out in photocurrent though their oscillator strength does not rise.  Light far below
the top of the barrier, at -2 sqrt(a e F) of an attraction -a / r, gives no current: widths of the
basis, which high Rydberg states have without a field too, do not count there.

The Faddeeva function w(z) = exp(-z^2) erfc(-i z), a Lorentzian folded with a Gaussian, is computed

    w(z) = (i / pi) int exp(-t^2) / (z - t) dt,    Im z > 0,

by Weideman's expansion in powers of (L + i z) / (L - i z), to 1e-12.

References:
    J. A. C. Weideman, "Computation of the Complex Error Function", SIAM Journal on Numerical
        Analysis 31, 1497, 1994.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.typing import ArrayLike

from ...core.kernels import blas
from ..units import HBAR, hbar_squared_over_mass
from .materials import Material
from .solver import Spectrum

_TERMS = 40
_LENGTH = np.sqrt(_TERMS / np.sqrt(2.0))


def _coefficients() -> np.ndarray:
    """The coefficients ``[_TERMS]`` of the polynomial in `wofz`, the highest power first.

    They are the Fourier coefficients of exp(-t^2) (L^2 + t^2) in theta, with t = L tan(theta / 2).
    """
    num = 4 * _TERMS
    theta = np.arange(1 - num // 2, num // 2) * 2 * np.pi / num
    t = _LENGTH * np.tan(theta / 2)
    values = np.concatenate([[0.0], np.exp(-(t**2)) * (_LENGTH**2 + t**2)])
    powers = np.real(np.fft.fft(np.fft.fftshift(values))) / num
    return powers[_TERMS:0:-1]


COEFFICIENTS = _coefficients()


def wofz(z: jax.Array) -> jax.Array:
    """w(z) in the upper half plane, any shape, complex.

    At the real axis and above it the error is below 1e-12.
    """
    below = _LENGTH - 1j * z
    ratio = (_LENGTH + 1j * z) / below
    series = jnp.polyval(jnp.asarray(COEFFICIENTS, jnp.real(z).dtype), ratio)
    return 2.0 * series / below**2 + (1.0 / np.sqrt(np.pi)) / below


DEEP = 3.0  # depths of the barrier below the gap, from which no exciton tunnels out in time
DARK = (1.0, 1.6, 2.5)  # multiples of `Spectrum.dark_below` at which the background is read


@blas.single_threaded()
def absorption(
    spectrum: Spectrum,
    photon_energy: ArrayLike,
    *,
    broadening: ArrayLike = 2.0,
    disorder: ArrayLike = 0.0,
) -> jax.Array:
    """The absorption spectrum of a solved exciton: bound states, resonances and the continuum.

    It is the density of electron-hole states at zero distance, per spin and valley; the measured
    absorption is proportional to it.  `free_step` gives its height without attraction.

    Args:
        spectrum: from `solve_exciton`, with rotation; fields of shape ``[...]``.
        photon_energy: meV, ``[num]``; where the material has no band gap, counted from it.  In a
            field the default basis serves to about 0.2 E* above the gap, 50 meV for WSe2 in hBN;
            more `angular` channels go further.
        broadening: homogeneous half width at half maximum, meV, added to that of ionization.
        disorder: standard deviation of the band gap, meV.

    Returns:
        ``[..., num]``, nm^-2 meV^-1.

    Example:
        >>> from gossamer.physics.excitons import Basis, absorption, find, solve_exciton
        >>> energy = np.arange(1700.0, 1900.0)  # meV
        >>> with jax.enable_x64(True):
        ...     spectrum = solve_exciton(find("WSe2/hBN"), 2.0, basis=Basis(radial=20, angular=7))
        ...     round(energy[np.argmax(absorption(spectrum, energy))], -1).item()  # 1s is strongest
        1730.0
    """
    return sum_poles(spectrum, spectrum.strengths, photon_energy, broadening, disorder)


def sum_poles(
    spectrum: Spectrum,
    strengths: jax.Array,
    photon_energy: ArrayLike,
    broadening: ArrayLike,
    disorder: ArrayLike,
) -> jax.Array:
    """Sums the poles of a spectrum with given `strengths` ``[..., num_poles]`` to ``[..., num]``.

    `photon_energy` ``[num]``, the half width `broadening` and the Gaussian `disorder` are in meV.
    """
    check_positive("broadening", broadening)
    if not isinstance(disorder, Tracer) and np.any(np.asarray(disorder) < 0):
        raise ValueError(f"`disorder` must be at least 0, in meV, got {disorder}.")
    is_sharp = isinstance(disorder, int | float) and disorder == 0
    photon_energy = jnp.asarray(photon_energy, spectrum.field.dtype)
    return _sum_poles(
        spectrum, strengths, photon_energy, broadening, None if is_sharp else disorder
    )


@jax.jit
def _sum_poles(
    spectrum: Spectrum,
    strengths: jax.Array,
    photon_energy: jax.Array,
    broadening: ArrayLike,
    disorder: ArrayLike | None,
) -> jax.Array:
    rank = spectrum.field.ndim

    energy = photon_energy.reshape((1,) * rank + (-1,)) - spectrum.band_gap[..., None]
    # Poles above the real axis, which too few channels leave high in the continuum, would gain.
    poles = jax.lax.complex(jnp.real(spectrum.poles), jnp.minimum(jnp.imag(spectrum.poles), 0.0))
    detuning = (energy + 1j * jnp.asarray(broadening))[..., None] - poles[..., None, :]
    dark = _background(spectrum, strengths, energy)
    sharp = -dark - jnp.imag(jnp.sum(strengths[..., None, :] / detuning, axis=-1)) / np.pi
    if disorder is None:
        return sharp
    # A traced disorder may turn out to be zero, by which the profile must not divide.
    is_sharp = jnp.all(jnp.asarray(disorder) == 0)
    sigma = jnp.where(is_sharp, 1.0, disorder)
    # int N(g) / (z - g) dg = -i sqrt(pi/2) w(z / (sqrt 2 sigma)) / sigma.
    profile = jnp.sqrt(np.pi / 2) / sigma * wofz(detuning / (np.sqrt(2.0) * sigma))
    blurred = -dark + jnp.real(jnp.sum(strengths[..., None, :] * profile, axis=-1)) / np.pi
    return jnp.where(is_sharp, sharp, blurred)


def _background(spectrum: Spectrum, strengths: jax.Array, energy: jax.Array) -> jax.Array:
    """The smooth background of the sum over poles at each `energy`, ``[..., num]``.

    Far below all states nothing is absorbed, so the sum there is background alone. It is read at
    three such energies, and extrapolated by Lagrange's parabola.
    """
    nodes = np.asarray(DARK)
    scaled = energy / spectrum.dark_below[..., None]
    total = jnp.zeros_like(scaled)
    for node in nodes:
        others = nodes[nodes != node]
        distance = node * spectrum.dark_below[..., None] - spectrum.poles
        value = -jnp.imag(jnp.sum(strengths / distance, axis=-1, keepdims=True)) / np.pi
        weight = (scaled - others[0]) * (scaled - others[1])
        total += value * weight / np.prod(node - others)
    return total


def free_step(material: Material) -> jax.Array:
    """The absorption of free electron-hole pairs above the gap, mu / (2 pi hbar^2), nm^-2 meV^-1.

    Without attraction and field the absorption of a layer is a step of this height, which makes it
    a natural unit for `absorption` and `photocurrent`.

    Example:
        >>> from gossamer.physics.excitons import find, free_step
        >>> f"{free_step(find('WSe2/hBN')):.2e}"
        '4.18e-04'
    """
    return 1.0 / (2.0 * np.pi * hbar_squared_over_mass(material))


def check_positive(name: str, value: ArrayLike) -> None:
    """Refuses values that are not positive; traced values pass."""
    if not isinstance(value, Tracer) and not np.all(np.asarray(value) > 0):
        raise ValueError(f"`{name}` must be positive, got {value}.")


@blas.single_threaded()
def photocurrent(
    spectrum: Spectrum,
    photon_energy: ArrayLike,
    *,
    lifetime: ArrayLike = 1.0,
    broadening: ArrayLike = 2.0,
    disorder: ArrayLike = 0.0,
) -> jax.Array:
    """The photocurrent of a solved exciton: the part of its absorption that the field ionizes.

    A state of ionization width Gamma contributes the share Gamma / (Gamma + hbar / lifetime).  This
    is a simple model of ours, without relaxation between states or the collection of carriers.

    Args:
        spectrum: from `solve_exciton`, with rotation; fields of shape ``[...]``.
        photon_energy: meV, ``[num]``; where the material has no band gap, counted from it.
        lifetime: tau of excitons that are not ionized, ps.
        broadening: homogeneous half width at half maximum, meV.
        disorder: standard deviation of the band gap, meV.

    Returns:
        ``[..., num]``, nm^-2 meV^-1: the part of the absorption that becomes current.

    Example:
        >>> from gossamer.physics.excitons import Basis, find, photocurrent, solve_exciton
        >>> with jax.enable_x64(True):
        ...     spectrum = solve_exciton(find("WSe2/hBN"), 2.0, basis=Basis(radial=20, angular=7))
        ...     at_1s, at_2s = photocurrent(spectrum, jnp.array([1728.5, 1854.0]))
        ...     bool(at_2s > 100 * abs(at_1s))  # 2 V/um ionize 2s, but not 1s
        True
    """
    check_positive("lifetime", lifetime)
    current = sum_poles(spectrum, _convert(spectrum, lifetime), photon_energy, broadening, disorder)
    return _cut_below_barrier(spectrum, current, jnp.asarray(photon_energy), broadening)


@jax.jit
def _convert(spectrum: Spectrum, lifetime: ArrayLike) -> jax.Array:
    return spectrum.strengths * dissociation_share(-2 * jnp.imag(spectrum.poles), lifetime)


@jax.jit
def _cut_below_barrier(
    spectrum: Spectrum, current: jax.Array, photon_energy: jax.Array, broadening: ArrayLike
) -> jax.Array:
    """Fades out the photocurrent ``[..., num]`` far below the gap, where nothing tunnels out.

    The cut lies `DEEP` depths of the barrier below the band gap, and is as soft as the `broadening`
    in meV.
    """
    # The potential -a / r - F r peaks at 2 sqrt(a F) below the gap.
    # The root has no derivative at zero field, where it would turn all gradients into NaN.
    has_field = spectrum.field != 0
    strength = jnp.where(has_field, jnp.abs(spectrum.field), 1.0)
    barrier = jnp.where(has_field, 2 * jnp.sqrt(spectrum.attraction * strength), 0.0)
    energy = photon_energy.reshape((1,) * spectrum.field.ndim + (-1,))
    above = energy - (spectrum.band_gap - DEEP * barrier)[..., None]
    return current * jax.nn.sigmoid(2 * (above / broadening + 1))


def dissociation_share(width: ArrayLike, lifetime: ArrayLike) -> jax.Array:
    """Eta = Gamma / (Gamma + hbar / tau) of a width in meV and a life time in ps, any shape.

    Widths below zero, which are the noise of a basis, count as zero.
    """
    check_positive("lifetime", lifetime)
    width = jnp.maximum(jnp.asarray(width), 0.0)
    return width / (width + HBAR / lifetime)
