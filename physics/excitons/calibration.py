"""The field per volt and the 2s-2p splitting from a map of photocurrent.

    I(w, V) = a_V A(w; F) + b_V P(w; F) + c_V + d_V w,    F = k |V - V_0|

with the absorption A and the photocurrent P of `spectra`.  The field pushes 2p away from 2s,
brightens it, and ionizes both: positions, widths and strengths together calibrate k, and the
distance of the lines in weak fields is the splitting.  A search on a grid and a fit in a small
basis lead to the fit in the full one.

References:
    B. Zhu et al., "In-Plane Electric Field Induced Orbital Hybridization of Excitonic States In
        Monolayer WSe2", 2023, arXiv:2302.11373.
"""

import dataclasses
from collections.abc import Iterator
from typing import NamedTuple

import jax
import numpy as np
from numpy.typing import ArrayLike

from ...core.guards import user_warnings
from ...core.kernels import blas
from ..tracing import require_concrete
from ._photocurrent import maps, search
from ._photocurrent.maps import Map
from ._photocurrent.model import RUNGS, Model, Parameters
from ._photocurrent.refinement import Round, converge
from .hamiltonian import Basis
from .line_shapes import Profile, Spot, abrupt_junction
from .materials import Material

_ROUGH = Basis(radial=16, angular=7)  # for the search and the first fit
_MISFIT = 1.5  # a larger `PhotocurrentFit.misfit` is warned of
_LOOSE = 0.15  # relative error beyond which a fit is far from linear


class PhotocurrentFit(NamedTuple):
    """A fitted map; made by `fit_photocurrent`."""

    field_per_volt: float  # V/um per V, positive
    splitting: float  # 2s above 2p without a field, meV
    zero_field_bias: float  # V: it cancels the built-in field
    material: Material  # with the fitted band gap, dielectric constant and shift of p states
    broadening: float  # homogeneous half width at half maximum, meV
    disorder: float  # standard deviation of the band gap, meV
    lifetime: float  # ps, of excitons that are not ionized
    errors: dict[str, float]  # by name: of the numbers above, band_gap and dielectric, unless held
    photon_energy: np.ndarray  # [num], meV, ascending: those that were fitted
    bias: np.ndarray  # [num_bias], V, ascending
    current: np.ndarray  # [num_bias, num]: as measured; NaN where missing or a spike
    fitted: np.ndarray  # [num_bias, num]
    misfit: float  # scatter about the fit over that from point to point; 1 if only noise is left


@blas.single_threaded()
def fit_photocurrent(
    material: Material,
    photon_energy: ArrayLike,
    bias: ArrayLike,
    current: ArrayLike,
    *,
    zero_field_bias: float | None = None,
    dielectric: float | None = None,
    window: tuple[float, float] | None = None,
    spot: Spot | None = None,
    basis: Basis | None = None,
) -> PhotocurrentFit:
    """Fits a map of photocurrent for the field per volt and the splitting of 2s and 2p.

    Errors are those of the noise, which is estimated from the map.  The mass is not fitted: the
    field per volt is proportional to its root.

    Args:
        material: its mass and screening length are held; its band gap must be right within half
            the distance of 1s and 2s, about 60 meV in hBN.
        photon_energy: meV, ``[num]``, in any order; it must cover 2p and 2s.
        bias: V, ``[num_bias]``, in any order; at least 4 different ones.
        current: ``[num_bias, num]``, of any unit and sign; NaN where it was not measured.
        zero_field_bias: V, to hold it; by default it is fitted.
        dielectric: to hold it; by default it is fitted, from that of `material`.
        window: lowest and highest photon energy to fit, meV; by default from half way between 1s
            and 2p to just above the gap.
        spot: light on a junction, over which the field varies; then it is the peak field that is
            calibrated.  By default the field is uniform.
        basis: see `Basis`; it must be rotated.

    Returns:
        A `PhotocurrentFit`.

    Warns:
        UserWarning: of points left out, of a model that misses the map, and of a map that shows
            no effect of the field; then errors are infinite.

    Example:
        >>> from gossamer.physics import solve_exciton
        >>> from gossamer.physics.excitons import Basis, find, fit_photocurrent, photocurrent
        >>> material, basis = find("WSe2/hBN"), Basis(radial=20, angular=7)
        >>> energy, bias = np.arange(1820.0, 1875.0), np.array([0.0, 0.5, 1.0, 1.5, 2.0])
        >>> with jax.enable_x64(True):  # a simulated map with 1.2 V/um per V
        ...     current = photocurrent(solve_exciton(material, 1.2 * bias, basis=basis), energy)
        >>> current = np.asarray(current) + np.random.default_rng(0).normal(0, 2e-6, (5, 55))
        >>> known = {"zero_field_bias": 0.0, "dielectric": 4.5, "basis": basis}
        >>> round(fit_photocurrent(material, energy, bias, current, **known).field_per_volt, 1)
        1.2
    """
    remedy = "For a fit in JAX, differentiate a loss of `solve_exciton`."
    require_concrete("fit_photocurrent", material, photon_energy, bias, current, remedy=remedy)
    with jax.enable_x64(True):
        basis = (Basis() if basis is None else basis).check()
    if not basis.rotation:
        raise ValueError("`rotation` of `basis` must be positive, for the widths; got 0.")
    if not material.band_gap:
        raise ValueError(
            f"{material.name or '`material`'} has no `band_gap`; give a rough one (`--band-gap`)."
        )
    if zero_field_bias is not None and not np.isfinite(zero_field_bias):
        raise ValueError(f"`zero_field_bias` must be finite, in V; got {zero_field_bias}.")
    if dielectric is not None:
        material = dataclasses.replace(material, dielectric=dielectric)
    measured = maps.prepare(photon_energy, bias, current)
    if window is not None:
        measured = _crop(measured, window)
    profile = abrupt_junction(1.0, *spot, 32) if spot else Profile(np.ones(1), np.ones(1))
    held = {"zero_field_bias": zero_field_bias, "dielectric": dielectric}
    free = [name for name in Parameters._fields if held.get(name) is None]
    rough = Model(material, profile, _ROUGH, stride=4, coarseness=4)
    start = search.find_start(measured, rough, zero_field_bias)
    first, _ = converge(measured, rough, start, free, window is None)
    exciton = rough.exciton(first.parameters.dielectric)
    is_narrow = (
        first.parameters.broadening**2 + first.parameters.variance < (exciton.binding / 40) ** 2
    )
    model = Model(material, profile, basis, stride=1 if is_narrow else 2, coarseness=1)
    last, is_settled = converge(first.measured, model, first.parameters, free, False)
    fit = _collect(last, model)
    notes = [*_omissions(np.size(bias), measured, last.measured), *_doubts(fit, model, is_settled)]
    if not last.measured.shows_field(last.fitted):
        fit = fit._replace(errors=dict.fromkeys(fit.errors, np.inf))
        notes.append(
            "One spectrum for all biases explains the map as well as the fit, which therefore "
            "determines nothing: the field is too weak for the noise, or the lines are not 2s and "
            "2p. Check `material` and its `band_gap` (`--material`, `--band-gap`)."
        )
    for note in notes:
        user_warnings.warn(note)
    return fit


def _crop(measured: Map, window: tuple[float, float]) -> Map:
    """The part of a map within a window of photon energies in meV; refuses too few points."""
    part = measured.within(*window)
    if len(part.photon_energy) < maps.FEWEST[1]:
        low, high = measured.photon_energy[[0, -1]]
        raise ValueError(
            f"`window` must hold {maps.FEWEST[1]} photon energies or more of the map, which has "
            f"them from {low:.5g} to {high:.5g} meV; got {window[0]:g} to {window[1]:g} meV."
        )
    return part


def _collect(last_round: Round, model: Model) -> PhotocurrentFit:
    """The user's result from the last round of a fit, with disorder and lifetime in their units."""
    parameters, measured, deviations = (
        last_round.parameters,
        last_round.measured,
        dict(last_round.errors),
    )
    disorder, lifetime = parameters.variance**0.5, float(np.exp(parameters.log_lifetime))
    # The fit varies the variance and the log of the lifetime; their errors are converted. That of
    # the root is a difference, which stays finite at a variance of 0.
    deviations["disorder"] = (parameters.variance + deviations.pop("variance")) ** 0.5 - disorder
    deviations["lifetime"] = lifetime * deviations.pop("log_lifetime")
    return PhotocurrentFit(
        field_per_volt=parameters.field_per_volt,
        splitting=parameters.splitting,
        zero_field_bias=parameters.zero_field_bias,
        material=dataclasses.replace(
            model.material,
            band_gap=parameters.band_gap,
            dielectric=parameters.dielectric,
            p_shift=model.exciton(parameters.dielectric).p_shift(parameters.splitting),
            tag="user",
        ),
        broadening=parameters.broadening,
        disorder=disorder,
        lifetime=lifetime,
        errors=deviations,
        photon_energy=measured.photon_energy,
        bias=measured.bias,
        current=np.where(measured.is_measured, measured.current, np.nan),
        fitted=last_round.fitted,
        misfit=measured.misfit(last_round.fitted),
    )


def _omissions(num_bias: int, given: Map, used: Map) -> Iterator[str]:
    """Notes on the spectra and the points that the fit left out."""
    if empty := num_bias - len(given.bias):
        yield f"{empty} of {num_bias} spectra are constant or nearly empty, and were left out."
    given = given.within(*used.photon_energy[[0, -1]])
    if spikes := np.count_nonzero(given.is_measured & ~used.is_measured):
        yield f"{spikes} of {given.is_measured.sum()} points are spikes, and were left out."


def _doubts(fit: PhotocurrentFit, model: Model, is_settled: bool) -> Iterator[str]:
    """Notes on whatever makes a fit less reliable than its errors say."""
    if not is_settled:
        yield "The fit did not settle; hold `dielectric` or `zero_field_bias`, if you know them."
    if fit.misfit > _MISFIT:
        yield (
            f"The map scatters about the fit {fit.misfit:.1f} times as much as from point to "
            "point. If the residuals show lines, the model misses them and the errors may be too "
            "small: narrow `window` (`--window`), or describe an uneven field (`--junction-width`)."
        )
    if fit.errors["field_per_volt"] > _LOOSE * fit.field_per_volt:
        yield "The map hardly fixes the field per volt; errors so large are only rough."
    limit = RUNGS[-4] * model.exciton(float(fit.material.dielectric)).ionizing_field
    if fit.field_per_volt * np.abs(fit.bias - fit.zero_field_bias).max() > limit:
        yield f"Fields above {limit:.3g} V/um, where 2s and 2p are long gone, were fitted as that."
