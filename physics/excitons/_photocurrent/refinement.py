"""Least squares from a start to the best parameters, about ever nearer anchors."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares

from . import errors, maps, poles
from .maps import Map
from .model import Model, Parameters

_ROUNDS = 8  # fits in one basis, each about a new anchor, at most
_NARROWEST = 0.008  # half width, over the binding energy of 2s


class Round(NamedTuple):
    """A fit about one anchor."""

    parameters: Parameters
    measured: Map  # the part that was fitted
    fitted: np.ndarray  # [num_bias, num]
    errors: dict[str, float]


def converge(
    measured: Map, model: Model, parameters: Parameters, free: list[str], is_cropping: bool
) -> tuple[Round, bool]:
    """Fits about ever nearer anchors; also says whether the last fit stayed at its anchor."""
    anchor, result = model.anchor(parameters), None
    for _ in range(_ROUNDS):
        window = parameters.band_gap + model.exciton(parameters.dielectric).window
        part = measured.within(*window) if is_cropping else measured
        result = _refine(part, model, anchor, parameters, free)
        last, parameters = anchor, result.parameters
        anchor = model.anchor(parameters, last)
        if anchor == last:
            return result, True
    assert result is not None
    return result, False


def _refine(
    measured: Map, model: Model, anchor: poles.Anchor, start: Parameters, free: list[str]
) -> Round:
    """Least squares about an anchor, with the noise that the start leaves."""
    span = model.span(start, measured.photon_energy)
    places = [Parameters._fields.index(name) for name in free]
    center, prior, low, high = (
        np.array(column)[places] for column in _limits(measured, model, start)
    )

    origin = center - prior  # SciPy's first step is as long as its start, which must not be 0.

    def unpack(values: np.ndarray) -> Parameters:
        return start._replace(**dict(zip(free, (origin + prior * values).tolist(), strict=True)))

    def spectra(parameters: Parameters) -> np.ndarray:
        fields = parameters.fields(measured.bias)
        return model.spectra(parameters, anchor, span, fields, measured.photon_energy)

    measured = measured.despike(measured.project(spectra(start)))
    measured = measured.reweigh(measured.project(spectra(start)))

    def residuals(values: np.ndarray) -> np.ndarray:
        return np.append(measured.residuals(measured.project(spectra(unpack(values)))), values - 1)

    solution = least_squares(
        residuals,
        (np.clip(np.array(start)[places], low, high) - origin) / prior,
        bounds=((low - origin) / prior, (high - origin) / prior),
        x_scale="jac",
        ftol=0.02 / measured.current.size,  # in chi squared, 0.02
        max_nfev=20,
    )
    shape, points = measured.current.shape, measured.is_measured.sum()
    weighted = solution.fun[: -len(free)].reshape(shape)
    # A map without noise is still no better than the interpolation, which its weights know.
    freedom = min(points - maps.LINEAR * shape[0] - len(free), 2 * np.sum(weighted**2)) / points
    slopes = solution.jac[: -len(free)].reshape(*shape, -1) / prior
    deviations = errors.standard_errors(slopes, weighted, prior, freedom)
    parameters = unpack(solution.x)
    named = dict(zip(free, deviations.tolist(), strict=True))
    return Round(parameters, measured, measured.project(spectra(parameters)), named)


def _limits(measured: Map, model: Model, start: Parameters) -> Iterator[tuple[float, ...]]:
    """Centers and widths of weak priors, then lower and upper bounds, each of all parameters."""
    exciton, nominal = model.exciton(start.dielectric), float(model.material.dielectric)
    binding, volts, kappa = exciton.binding, np.ptp(measured.bias), start.dielectric
    slope = exciton.ionizing_field / volts
    # Splitting, gap and dielectric constant stay where the anchor and its table still tell the way.
    splittings = start.splitting - binding / 10, start.splitting + binding / 10
    gaps = start.band_gap - binding / 2, start.band_gap + binding / 2
    return zip(
        (start.field_per_volt, 10 * slope, 1e-3 * slope, np.inf),
        (start.splitting, binding, *splittings),
        (start.zero_field_bias, 10 * volts, -np.inf, np.inf),
        (start.band_gap, 3 * binding, *gaps),
        (nominal, 0.2 * nominal, max(1.0, kappa / 1.1), kappa * 1.1),
        (start.broadening, binding, _NARROWEST * binding, binding),
        (start.variance, binding**2, 0.0, (binding / 3) ** 2),
        (0.0, 3.0, -5.0, 7.0),
        strict=True,
    )
