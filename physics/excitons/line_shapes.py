"""Line shapes: fields of a junction, and broadening by temperature.

Spectra of a p-n junction, in which the field varies with position.

In the depletion region of an abrupt junction the field falls linearly from its peak to zero on both
sides, and light of a finite spot averages over it,

    <A>(w) = int s(x) A(w; F(x)) dx / int s(x) dx,    F(x) = F_peak max(0, 1 - |x| / width).

How temperature broadens an exciton line.

    gamma(T) = gamma_0 + a T + b / (exp(E_LO / k T) - 1),

a residue, acoustic phonons, and the absorption of optical ones.  The numbers depend on the sample
more than on the material; the defaults are illustrative.

References:
    D. E. Aspnes, "Electric-Field Effects on Optical Absorption near Thresholds in Solids",
        Physical Review 147, 554, 1966.
    S. Rudin, T. L. Reinecke, B. Segall, "Temperature-dependent exciton linewidths in
        semiconductors", Physical Review B 42, 11218, 1990.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.typing import ArrayLike
from scipy.interpolate import CubicSpline

from ..units import BOLTZMANN


class Profile(NamedTuple):
    """Fields and how much of the light falls on each."""

    fields: np.ndarray  # [num], V/um
    weights: np.ndarray  # [num], their sum is 1


def abrupt_junction(
    peak: float, width: float, spot: float = np.inf, num_fields: int = 12
) -> Profile:
    """The fields that a spot of light sees, as nodes of a Gauss-Legendre rule.

    Args:
        peak: largest field, V/um.
        width: distance from the peak to the end of the depletion on either side, nm.
        spot: 1 / e^2 radius of a Gaussian spot centered on the junction, nm; light outside the
            depletion counts as field 0.  Infinite: only the depletion is seen.
        num_fields: number of fields besides zero.

    Returns:
        A `Profile`; ``weights @ absorption(spectrum, energies)`` is the average if `spectrum` was
        solved at its fields.
    """
    for name, value in (("peak", peak), ("width", width), ("spot", spot)):
        if not value > 0 or (np.isinf(value) and name != "spot"):
            raise ValueError(f"`{name}` of a junction must be positive, got {value}.")
    if num_fields < 1:
        raise ValueError(f"`num_fields` must be at least 1, got {num_fields}.")
    nodes, weights = np.polynomial.legendre.leggauss(num_fields)
    place = (1 + nodes) / 2  # |x| / width
    light = np.exp(-2 * (place * width / spot) ** 2) * weights / 2 * width
    fields = peak * (1 - place)
    if np.isinf(spot):
        return Profile(fields, light / light.sum())
    outside = np.sqrt(np.pi / 8) * spot - light.sum()  # half of the whole spot, less what is inside
    total = np.append(light, [max(outside, 0.0)])
    return Profile(np.append(fields, [0.0]), total / total.sum())


class Spot(NamedTuple):
    """A spot of light centered on a p-n junction; `abrupt_junction` gives the fields it sees."""

    width: float  # nm, from the peak of the field to the end of the depletion
    radius: float = np.inf  # 1 / e^2, nm


def average_over_junction(
    spot: Spot, peaks: np.ndarray, fields: np.ndarray, spectra: np.ndarray
) -> np.ndarray:
    """Spectra that a spot of light sees on junctions.

    Args:
        spot: its size and that of the junction.
        peaks: largest field of each junction, V/um, ``[num_peaks]``, at least 0.
        fields: V/um, ascending from 0 to the largest peak, ``[num]``.
        spectra: at these fields, ``[num, ...]``; a cubic spline goes between them.

    Returns:
        ``[num_peaks, ...]``.
    """
    spline, averages = CubicSpline(fields, spectra), []
    for peak in peaks:
        profile = abrupt_junction(max(peak, 1e-9), *spot, num_fields=48)
        averages.append(np.tensordot(profile.weights, spline(profile.fields), 1))
    return np.stack(averages)


class Phonons(NamedTuple):
    """What broadens a line; half widths at half maximum."""

    residual: float = 1.0  # gamma_0, meV
    acoustic: float = 0.01  # a, meV / K
    optical: float = 15.0  # b, meV
    optical_energy: float = 30.0  # E_LO, meV


def thermal_broadening(temperature: ArrayLike, phonons: Phonons | None = None) -> jax.Array:
    """Half width at half maximum in meV at temperatures in K, any shape."""
    phonons = Phonons() if phonons is None else phonons
    temperature = jnp.asarray(temperature)
    if not isinstance(temperature, Tracer) and bool(jnp.any(temperature < 0)):
        raise ValueError(f"`temperature` must be at least 0, in K, got {temperature}.")
    # At T = 0 the exponent would be infinite, and its derivative no number.
    exponent = phonons.optical_energy / (BOLTZMANN * jnp.maximum(temperature, 1.0))
    occupied = 1.0 / jnp.expm1(jnp.minimum(exponent, 60.0))
    return phonons.residual + phonons.acoustic * temperature + phonons.optical * occupied
