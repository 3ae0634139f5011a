"""Transfer matrices against sums of Fresnel's amplitudes, and indices against published ones."""

import numpy as np
import pytest

from gossamer.physics.excitons.measured._stack import Stack, build_mirror, refractive_index

from .samples import PLANCK, reflect

ENERGY = np.linspace(1500.0, 2500.0, 41)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("medium", "wavelength", "index", "tolerance"),
    [
        ("silica", 587.56, 1.45846, 1e-5),  # n_d
        ("sapphire", 587.56, 1.7682, 1e-4),
        ("hBN", 633.0, 2.12, 5e-3),
        # Green's table between the values that are kept
        ("silicon", 470.0, 4.497 + 0.0621j, 0.01),
        ("silicon", 630.0, 3.879 + 0.0164j, 0.005),
        ("silicon", 750.0, 3.717 + 0.0078j, 0.005),
    ],
)
def test_indices(medium, wavelength, index, tolerance):
    assert abs(refractive_index(medium, np.array([PLANCK / wavelength]))[0] - index) < tolerance


@pytest.mark.slow
@pytest.mark.parametrize("films", [(0.0, 0.0, 0.0), (0.0, 0.0, 285.0), (12.0, 47.0, 90.0)])
# Three rings integrate a phase of two radians to about 2^6 / 2016000 (Gauss), 3e-5.
@pytest.mark.parametrize(("aperture", "tolerance"), [(0.0, 1e-7), (0.8, 1e-4)])
def test_a_sheet_is_the_limit_of_a_thin_film(films, aperture, tolerance):
    hbn, silica, silicon = (refractive_index(x, ENERGY) for x in ("hBN", "silica", "silicon"))
    chi, thin = 10 + 400 / (1900 - ENERGY - 20j), 1e-6  # nm; the difference is of order `thin`
    indices = [hbn, np.sqrt(chi / thin), hbn, silica, silicon]
    expected = reflect(ENERGY, indices, [films[0], thin, *films[1:]], aperture)
    mirror, sheet = (
        build_mirror(ENERGY, np.array(films), silicon, aperture**2),
        -2j * np.pi * chi * ENERGY / PLANCK,
    )
    np.testing.assert_allclose(mirror.reflect(sheet), expected, atol=tolerance)
    step = 1e-6 * (1 + 2j)
    more, less = (mirror.reflect(sheet + each) for each in (step, -step))
    np.testing.assert_allclose((mirror.respond(sheet) * step).real, (more - less) / 2, atol=1e-14)


def test_thicknesses_are_checked():
    with pytest.raises(ValueError, match="`oxide` is a thickness from 0 to 2000 nm, got -1"):
        Stack(oxide=-1.0)
    with pytest.raises(ValueError, match="`aperture` must be from 0"):
        Stack(aperture=50.0)
