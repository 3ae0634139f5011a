"""Reflection of a monolayer in a stack of films under an objective, by transfer matrices.

A ray at the angle a has n_z = sqrt(n^2 - sin^2 a) in a medium of index n, and the admittance
y = n_z if it is s-polarized, or else n^2 / n_z.  A film of thickness d carries the fields (E, H)
along it from its lower face to its upper one by

    [[cos t, -i sin t / y], [-i y sin t, cos t]],    t = 2 pi n_z d / lambda,

and the monolayer, a sheet of conductance s in units of eps0 c, by [[1, 0], [s, 1]].  The substrate
has (1, y), and above the stack r = (y E - H) / (y E + H).  Time goes as exp(-i w t).

An objective whose pupil is evenly lit averages |r|^2 over sin^2 a, up to its squared aperture.
That fills the minima of the reflectance, by which a contrast is divided.

References:
    I. H. Malitson, Journal of the Optical Society of America 55, 1205, 1965 (fused silica).
    I. H. Malitson, M. J. Dodge, Journal of the Optical Society of America 62, 1405, 1972
        (sapphire, ordinary ray).
    S.-Y. Lee et al., physica status solidi (b) 256, 1800417, 2019 (hBN, in the plane).
    M. A. Green, Solar Energy Materials and Solar Cells 92, 1305, 2008 (silicon at 300 K).
"""

import dataclasses
from typing import Literal, NamedTuple

import numpy as np
from scipy.interpolate import PchipInterpolator

PLANCK = 1239841.984  # meV nm
KNOWN = (PLANCK / 1450, PLANCK / 400)  # photon energies of the optical constants, meV
_SELLMEIER = {  # n^2 = 1 + sum B / (1 - (C / lambda)^2): pairs of B and C in nm
    "hBN": ((3.263, 164.4),),
    "silica": ((0.6961663, 68.4043), (0.4079426, 116.2414), (0.8974794, 9896.161)),
    "sapphire": ((1.4313493, 72.6631), (0.65054713, 119.3242), (5.3414021, 18028.251)),
}
_SILICON = {  # n + i k by wavelength in nm
    400: 5.613 + 0.296j, 420: 5.119 + 0.176j, 450: 4.691 + 0.0863j, 500: 4.294 + 0.0442j,
    550: 4.077 + 0.0280j, 600: 3.940 + 0.0199j, 700: 3.772 + 0.0105j, 800: 3.675 + 0.0054j,
    1000: 3.572 + 0.0005j, 1200: 3.520, 1450: 3.485,
}  # fmt: skip
WIDEST = 0.95  # numerical aperture of an objective in air
_RINGS = 0.5 + np.array([-1, 0, 1]) * 0.15**0.5  # of the pupil's area, by Gauss and Legendre
_WEIGHTS = np.array([5, 8, 5, 5, 8, 5]) / 36  # of these rings, s- and p-polarized


@dataclasses.dataclass(frozen=True)
class Stack:
    """The films around a monolayer, from above; thicknesses in nm, None where unknown.

    With a stack in its `Setup`, a reflectance contrast is fitted by transfer matrices.

    Example:
        >>> from gossamer.physics.excitons.measured import Setup, Stack
        >>> setup = Setup(stack=Stack(top_hbn=10.0, bottom_hbn=None, oxide=285.0))
    """

    top_hbn: float | None = 0.0
    bottom_hbn: float | None = 0.0
    oxide: float = 0.0  # SiO2
    substrate: Literal["silicon", "silica", "sapphire"] = "silicon"
    bare_reference: bool = False  # whether the reference lacks the hBN as well as the monolayer
    aperture: float | None = None  # numerical, of the objective; 0 is normal incidence

    def __post_init__(self):
        for name in ("top_hbn", "bottom_hbn", "oxide"):
            value = getattr(self, name)
            if value is not None and not 0 <= value <= 2000:
                raise ValueError(f"`{name}` is a thickness from 0 to 2000 nm, got {value}.")
        if self.aperture is not None and not 0 <= self.aperture <= WIDEST:
            raise ValueError(f"`aperture` must be from 0 to {WIDEST}, got {self.aperture}.")


class Mirror(NamedTuple):
    """A stack as its sheet sees it: r = (a + b s) / (c + d s), each ``[rays, num]``."""

    a: np.ndarray
    b: np.ndarray
    c: np.ndarray
    d: np.ndarray

    @property
    def emission(self) -> np.ndarray:
        """The radiative width of a line over that in vacuum, ``[num]``."""
        return 2 * _WEIGHTS @ np.real(self.d / self.c)

    def reflect(self, sheet: np.ndarray | float) -> np.ndarray:
        """The reflectance R with a sheet of conductance s, both ``[num]``."""
        return _WEIGHTS @ np.abs(self._amplitude(sheet)) ** 2

    def respond(self, sheet: np.ndarray) -> np.ndarray:
        """The complex response g ``[num]`` to a small change ds of the sheet: dR = Re g ds."""
        slope = (self.b * self.c - self.a * self.d) / (self.c + self.d * sheet) ** 2
        return 2 * _WEIGHTS @ (np.conj(self._amplitude(sheet)) * slope)

    def _amplitude(self, sheet: np.ndarray | float) -> np.ndarray:
        return (self.a + self.b * sheet) / (self.c + self.d * sheet)


def refractive_index(medium: str, energy: np.ndarray) -> np.ndarray:
    """The index n + i k of hBN, silica, sapphire or silicon at photon energies in meV."""
    wavelength = PLANCK / energy
    if medium == "silicon":
        known = np.array([*_SILICON.values()])
        n, k = PchipInterpolator([*_SILICON], [np.real(known), np.imag(known)], axis=1)(wavelength)
        return n + 1j * k
    terms = [b / (1 - (c / wavelength) ** 2) for b, c in _SELLMEIER[medium]]
    return np.sqrt(1 + np.stack(terms).sum(axis=0))


def build_mirror(
    energy: np.ndarray, thicknesses: np.ndarray, substrate: np.ndarray, pupil: float
) -> Mirror:
    """The stack of upper hBN, lower hBN and oxide.

    Args:
        energy: meV, ``[num]``.
        thicknesses: nm, ``[3]``.
        substrate: its indices, ``[num]``.
        pupil: the square of the numerical aperture.
    """
    hbn, silica = (
        _refract(refractive_index(medium, energy), pupil) for medium in ("hBN", "silica")
    )
    air, ground = (_refract(index, pupil)[1] for index in (np.ones(1), substrate))
    top, bottom, oxide = 2 * np.pi * np.outer(thicknesses, energy) / PLANCK
    below = _cross(hbn, bottom, *_cross(silica, oxide, 1.0, ground))
    electric, magnetic = _cross(hbn, top, *below)
    more_electric, more_magnetic = _cross(hbn, top, 0.0, below[0])
    return Mirror(
        air * electric - magnetic,
        air * more_electric - more_magnetic,
        air * electric + magnetic,
        air * more_electric + more_magnetic,
    )


def _refract(index: np.ndarray, pupil: float) -> tuple[np.ndarray, np.ndarray]:
    """The n_z and the admittances of all rays, each ``[rays, num]``."""
    normal = np.sqrt(index**2 - pupil * _RINGS[:, None])
    return np.vstack([normal, normal]), np.vstack([normal, index**2 / normal])


def _cross(
    film: tuple[np.ndarray, np.ndarray],
    phase: np.ndarray,
    electric: np.ndarray | float,
    magnetic: np.ndarray,
) -> tuple[np.ndarray, np.ndarray]:
    """The fields above a film from those below it; `phase` is that of as much vacuum."""
    normal, y = film
    cosine, sine = np.cos(normal * phase), np.sin(normal * phase)
    return (
        cosine * electric - 1j * (sine / y) * magnetic,
        cosine * magnetic - 1j * (sine * y) * electric,
    )
