"""Spectra of known lines, made without the code under test."""

import numpy as np

from gossamer.physics.excitons.measured._free_shapes import fit_shapes
from gossamer.physics.excitons.measured.peaks import ShapedFit

PLANCK = 1239841.984  # meV nm


def fit_peaks(photon_energy, values, *, dispersive):
    return ShapedFit.of(fit_shapes(photon_energy, values, dispersive=dispersive))


def peaks(energy, lines, asymmetry=0.0):
    """Lorentzians of (position, half width, height)."""
    shapes = [((energy - position) / width, height) for position, width, height in lines]
    return sum(height * (1 + asymmetry * x) / (1 + x**2) for x, height in shapes)


def noisy(values, size, seed=0):
    return values + size * np.random.default_rng(seed).normal(size=len(values))


def with_shoulder():
    """Contrast whose 2s, at 1817 meV, is further from the model than a shoulder ninefold weaker."""
    energy = np.arange(1620.0, 1920.0, 0.5)
    lines = [(1715.5, 2.2, 2.0), (1817.0, 2.0, 0.135), (1825.0, 2.0, 0.015)]
    return energy, noisy(peaks(energy, lines, -1.0), 0.002)


def luminescence():
    """Counts of a cold WSe2 flake: localized excitons and a trion outshine 1s at 1759 meV."""
    energy = PLANCK / np.arange(800.0, 660.0, -0.3)
    lines = [(1672, 14, 4000), (1700, 9, 9000), (1727, 4, 1500), (1759, 3.5, 600)]
    return energy, 320.0 + np.random.default_rng(0).poisson(peaks(energy, lines) + 20)


def reflect(energy, indices, thicknesses, aperture=0.0):
    """The reflectance: Fresnel's amplitudes, summed over the bounces in each film upwards.

    It is the mean of both polarizations and of 200 rings of a pupil that have equal areas.
    """
    sines = aperture * np.sqrt((np.arange(200) + 0.5) / 200)[:, None]
    media = [(n + 0 * energy, np.sqrt(1 - (sines / n) ** 2)) for n in (1.0, *indices)]
    faces, total = [*zip(media, media[1:], [*thicknesses, 0], strict=False)], 0.0
    for (n, a), (m, b), thickness in faces[::-1]:
        face = np.array([(n * a - m * b) / (n * a + m * b), (n * b - m * a) / (n * b + m * a)])
        back = total * np.exp(4j * np.pi * m * b * thickness * energy / PLANCK)
        total = (face + back) / (1 + face * back)
    return np.mean(np.abs(total) ** 2, (0, 1))


def slab(energy, lines, thickness=0.65):
    """The index of a monolayer with lines of (position, half width, radiative half width)."""
    chi = 10.0 + sum(PLANCK / (np.pi * at) * rate / (at - energy - 1j * x) for at, x, rate in lines)
    return np.sqrt(1 + chi / thickness)


def reflectances(energy, lines, top, bottom, oxide, aperture=0.0):
    """R and R0 of a slab in hBN on silicon, with rounded indices for 1.75 eV."""
    silicon, hbn, silica = 3.76 + 0.01j + 3.5e-4 * (energy - 1750), 2.11, 1.455
    indices = [hbn, slab(energy, lines), hbn, silica, silicon]
    sample = reflect(energy, indices, [top, 0.65, bottom, oxide], aperture)
    return sample, reflect(energy, [hbn, silica, silicon], [top + bottom, oxide], aperture)


def gaussians(energy, lines):
    """Of (position, full width, height)."""
    return sum(height * 0.5 ** ((2 * (energy - at) / width) ** 2) for at, width, height in lines)


def varshni(temperature):
    return 1740 - 0.44 * temperature**2 / (temperature + 168)


def warmed(energy, temperature):
    """Counts of 1s, whose width is 10 meV and a twelfth of the temperature, and of a trion."""
    at, width = varshni(temperature), 10 + temperature / 12
    lines = [(at, width, 3000), (at - 31, 1.4 * width, 2000 * np.exp(-temperature / 150))]
    return np.random.default_rng(temperature).poisson(gaussians(energy, lines) + 350)


def counted(lines, seed):
    """Energies and counts of MoSe2 in hBN, with Lorentzians of (position, half width, height)."""
    energy = np.arange(1590.0, 1700.0, 0.25)
    return energy, np.random.default_rng(seed).poisson(50 + peaks(energy, lines)).astype(float)
