"""Fits of maps that the solver made."""

import dataclasses

import numpy as np
import pytest

from gossamer.physics.excitons import Basis, find, fit_photocurrent

from ._photocurrent.simulated import (
    BASIS,
    BIAS,
    ENERGY,
    FIELD_PER_VOLT,
    START,
    ZERO_FIELD_BIAS,
    measure,
    solve,
)


def fit(current, bias=BIAS, energy=ENERGY, material=START, **options):
    return fit_photocurrent(material, energy, bias, current, **{"basis": BASIS} | options)


def deviations(found):
    """Of the field per volt and the splitting from the truth, in their errors."""
    truth = {"field_per_volt": FIELD_PER_VOLT, "splitting": solve()[1]}
    return np.array([(getattr(found, name) - truth[name]) / found.errors[name] for name in truth])


@pytest.mark.release
def test_all_parameters_come_back_without_noise():
    found = fit(measure(0.0))
    # Interpolation leaves a thousandth of the height of the lines.
    assert found.field_per_volt == pytest.approx(FIELD_PER_VOLT, rel=2e-3)
    assert found.splitting == pytest.approx(solve()[1], abs=0.03)
    assert found.zero_field_bias == pytest.approx(ZERO_FIELD_BIAS, abs=3e-3)
    material = found.material
    assert (material.band_gap, material.p_shift) == pytest.approx((1872.0, 2.2), abs=0.05)
    assert material.dielectric == pytest.approx(4.3, rel=2e-3)
    assert (found.broadening, found.disorder, found.lifetime) == pytest.approx((2, 1, 2), rel=0.05)
    assert 1720 < found.photon_energy[0] < 1780  # 1s is left out


@pytest.mark.release
def test_errors_hold_in_repetitions():
    found = np.array([deviations(fit(measure(0.02, seed))) for seed in range(8)])
    # Of 8 normal numbers, in 99% of cases.
    assert np.all(np.abs(found.mean(axis=0)) < 0.91)
    assert np.all((np.std(found, axis=0, ddof=1) > 0.38) & (np.std(found, axis=0, ddof=1) < 1.70))


@pytest.mark.release
def test_order_sign_gaps_and_spikes_do_no_harm():
    current = -measure(0.02)
    current[3, 100:110], current[5], current[8, 112], current[10, 140] = np.nan, 0.0, 5e-9, -5e-9
    with pytest.warns(UserWarning, match="left out") as caught:
        found = fit(current[::-1, ::-1], BIAS[::-1], ENERGY[::-1], zero_field_bias=ZERO_FIELD_BIAS)
    assert [str(each.message).split()[0] for each in caught] == ["1", "2"]
    assert np.all(np.abs(deviations(found)) < 3)
    assert np.isnan(found.current).sum() == 12
    assert found.zero_field_bias == ZERO_FIELD_BIAS
    assert "zero_field_bias" not in found.errors


@pytest.mark.release
def test_a_map_without_an_effect_of_the_field_has_no_errors():
    current = np.outer(np.arange(1, 14), solve()[0][2, :, 0])
    current += (
        0.01 * current[:, ENERGY > 1780].max() * np.random.default_rng(0).normal(size=current.shape)
    )
    with pytest.warns(UserWarning) as caught:  # noqa: PT030
        found = fit(current, dielectric=4.3)
    assert "determines nothing" in str(caught[-1].message)
    assert found.errors["field_per_volt"] == found.errors["splitting"] == np.inf


@pytest.mark.release
def test_a_line_that_the_model_lacks_is_warned_of():
    current = measure(0.01) + 2e-10 / (1 + ((ENERGY - 1785) / 3) ** 2)
    with pytest.warns(UserWarning, match="scatters about the fit"):
        fit(current)
    assert np.all(np.abs(deviations(fit(current, window=(1797, 1895)))) < 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"bias": BIAS[1:]}, "`current` must have a row for each `bias`"),
        ({"bias": BIAS * np.nan}, "must be finite; only `current`"),
        ({"bias": BIAS > 1}, "at 4 biases or more, .* got 2"),
        ({"energy": ENERGY / 1000}, "`photon_energy` is in meV"),
        ({"energy": ENERGY - 200}, "must show 2p and 2s, near 1842 and 1853 meV"),
        ({"window": (1850, 1800)}, "`window` must hold 20 photon energies"),
        ({"material": dataclasses.replace(find("WS2/hBN"), band_gap=0.0)}, "has no `band_gap`"),
        ({"basis": Basis(rotation=0.0)}, "`rotation` of `basis` must be positive"),
        ({"zero_field_bias": np.nan}, "`zero_field_bias` must be finite"),
        ({"dielectric": 0.5}, "`dielectric` of a material must be at least 1"),
    ],
)
def test_bad_arguments_are_refused(changes, match):
    with pytest.raises(ValueError, match=match):
        fit(np.random.default_rng(0).normal(size=(len(BIAS), len(ENERGY))), **changes)
