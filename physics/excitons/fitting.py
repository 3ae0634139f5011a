"""Material parameters from measured lines, by least squares with exact derivatives.

Lines at zero field fix ``mass / kappa^2`` and ``r0 mass / kappa^2`` only: a field brings in a
length and separates all three parameters.  The fit takes the free ones, and returns how well the
lines determine them.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from scipy.optimize import least_squares

from ...core.guards import user_warnings
from ...core.kernels import blas
from ..tracing import require_concrete
from .materials import LEAST_ENERGY, Material, check_energy
from .solver import LETTERS, Basis, solve_exciton

POSITIVE = ("reduced_mass", "screening_length", "dielectric")  # fitted by their logarithms
FREE = ("band_gap", *POSITIVE, "p_shift")
PLAUSIBLE = {  # for monolayer semiconductors
    "reduced_mass": (0.03, 2.0),
    "screening_length": (0.3, 20.0),
    "dielectric": (1.0, 20.0),
    "p_shift": (-50.0, 50.0),
}
FIXED = {  # `choose_free` frees these in turn while errors stay below: meV, or shares of the value
    "band_gap": 50.0,
    "dielectric": 0.2,
    "screening_length": 0.2,
    "reduced_mass": 0.2,
    "p_shift": 5.0,
}
LOWEST = {"dielectric": 0.0, "band_gap": 0.0}  # bounds of what is varied; log kappa = 0 is vacuum


class Line(NamedTuple):
    """A measured line of an exciton, as `fit_material` takes it.

    Example:
        >>> from gossamer.physics.excitons import Line
        >>> Line("2s", 1852.6, error=0.3)
        Line(state='2s', photon_energy=1852.6, field=0.0, error=0.3)
    """

    state: str  # 1s, 2p, ...: its name at zero field
    photon_energy: float  # meV
    field: float = 0.0  # V/um
    error: float = 1.0  # standard deviation, meV


class Fit(NamedTuple):
    """A fitted material."""

    material: Material
    errors: dict[str, float]  # standard deviations of what was free; inf if the lines do not fix it
    residuals: np.ndarray  # [num_lines]: computed less measured, meV
    evaluations: int  # solutions of the exciton


@blas.single_threaded()
def fit_material(
    start: Material,
    lines: Sequence[Line],
    free: Sequence[str] = ("band_gap", "reduced_mass", "dielectric"),
    *,
    basis: Basis | None = None,
) -> Fit:
    """Fits parameters of a material to measured photon energies.

    Args:
        start: a guess; what is not free stays as it is there.  If it has no band gap, a free one
            starts where the lines put it.
        lines: at least as many as free parameters.
        free: the parameters to fit, among "band_gap", "reduced_mass", "screening_length",
            "dielectric" and "p_shift".
        basis: the `Basis` of the exciton; by default one that suits the lines.

    Returns:
        A `Fit` with the `material`, the `errors` of its free parameters, and the `residuals`.

    Warns:
        UserWarning: if a fitted parameter is none of a monolayer semiconductor.

    Example:
        >>> from gossamer.physics.excitons import Line, find, fit_material
        >>> lines = [Line("1s", 1728.6), Line("2s", 1852.6), Line("3s", 1873.9)]
        >>> fit = fit_material(find("WSe2/hBN"), lines, free=("band_gap", "reduced_mass"))
        >>> round(fit.material.band_gap), round(fit.material.reduced_mass, 2)
        (1890, 0.2)
    """
    remedy = "For a fit in JAX, differentiate a loss of `solve_exciton`."
    require_concrete("fit_material", start, lines, remedy=remedy)
    unknown = [name for name in free if name not in FREE]
    if unknown or not free:
        raise ValueError(f"`free` must name parameters of {', '.join(FREE)}; got {list(free)}.")
    if len(lines) < len(free):
        raise ValueError(
            f"{len(free)} free parameters need at least as many lines, got {len(lines)}; "
            "take some out of `free`."
        )
    if start.band_gap or "band_gap" in free:
        for line in lines:
            check_energy("photon_energy", line.photon_energy)
    measured, errors = (
        np.array([getattr(line, key) for line in lines]) for key in ("photon_energy", "error")
    )
    columns = [FREE.index(name) for name in free]
    solve = _solver(start, lines, basis)
    if not start.band_gap and np.all(measured >= LEAST_ENERGY):
        if "band_gap" not in free:
            raise ValueError(
                f"{start.name or 'The material'} has no band gap, which photon energies need: add "
                "it to `free`, or give it (`--band-gap`)."
            )
        start = dataclasses.replace(start, band_gap=float(np.mean(measured - solve(start)[0])))

    @remember_last
    def linearize(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        computed, slopes = solve(_replace(start, free, values))
        return (computed - measured) / errors, slopes[:, columns] / errors[:, None]

    solution = least_squares(
        lambda values: linearize(values)[0],
        _values(start, free),
        jac=lambda values: linearize(values)[1],  # pyright: ignore[reportArgumentType]
        x_scale="jac",
        bounds=([LOWEST.get(name, -np.inf) for name in free], np.inf),
    )
    material = _replace(start, free, solution.x)
    for name, (least, most) in PLAUSIBLE.items():
        if name in free and not least <= float(getattr(material, name)) <= most:
            user_warnings.warn(
                f"`{name}` came out as {float(getattr(material, name)):.3g}, where monolayers have "
                f"{least:g} to {most:g}: check names and units of the lines, or fit less."
            )
    unbounded = solution.x - np.linalg.lstsq(solution.jac, solution.fun, rcond=None)[0]
    if (
        dict(zip(free, unbounded, strict=True)).get("dielectric", 0) < -1e-3
        and float(material.dielectric) < 1.001
    ):
        user_warnings.warn(
            "`dielectric` ended at 1, which is vacuum: the lines lie further apart than this mass "
            "and screening length allow."
        )
    deviations = {
        name: float(error * _slope(material, name))
        for name, error in zip(free, _deviations(solution.jac), strict=True)
    }
    return Fit(material, deviations, solution.fun * errors, solution.nfev)


def choose_free(
    start: Material, lines: Sequence[Line], *, basis: Basis | None = None
) -> tuple[str, ...]:
    """The parameters that the lines determine together, tried in the order of `FIXED`.

    A parameter is freed if all errors then stay within the limits of `FIXED`.  The errors are
    linearized at `start`; the arguments mean what they do in `fit_material`.
    """
    _, slopes = _solver(start, lines, basis)(start)
    slopes = slopes / np.array([line.error for line in lines])[:, None]
    free: tuple[str, ...] = ()
    for name in FIXED:
        tried = (*free, name)
        errors = _deviations(slopes[:, [FREE.index(parameter) for parameter in tried]])
        if len(tried) <= len(lines) and all(errors < [FIXED[parameter] for parameter in tried]):
            free = tried
    return free or ("band_gap",)


def _solver(
    start: Material, lines: Sequence[Line], basis: Basis | None
) -> Callable[[Material], tuple[np.ndarray, np.ndarray]]:
    """Makes a function from a material to the photon energies of the lines and their slopes.

    Energies are ``[num_lines]``.  Slopes are ``[num_lines, len(FREE)]``, with respect to what the
    fit varies: the logarithms of the `POSITIVE` parameters, and the others themselves.
    """
    states = tuple(dict.fromkeys(line.state for line in lines))
    fields, rows = np.unique([float(line.field) for line in lines], return_inverse=True)
    fields = tuple(fields.tolist())
    if basis is None and not any(fields):  # Bound states of each channel by itself
        basis = Basis(angular=max(2, *(LETTERS.index(name[-1]) + 1 for name in states)), rotation=0)
        states = tuple(dict.fromkeys(("1s", "2s", "3s", *states)))  # compiled once for most lines
    columns = np.array([states.index(line.state) for line in lines])

    def solve(material: Material) -> tuple[np.ndarray, np.ndarray]:
        numbers = np.array([float(getattr(material, name)) for name in FREE])
        computed, slopes = jax.device_get(_linearize(numbers, states, fields, basis))
        chosen = rows, columns
        factors = [_slope(material, name) for name in FREE]
        return computed[chosen], slopes[chosen] * np.array(factors)

    return solve


@functools.partial(jax.jit, static_argnums=(1, 2, 3))
def _linearize(
    numbers: jax.Array,
    states: tuple[str, ...],
    fields: tuple[float, ...],
    basis: Basis | None,
) -> tuple[jax.Array, jax.Array]:
    """Photon energies ``[num_fields, num_states]`` and their derivatives, with another axis."""

    def solve(numbers: jax.Array) -> tuple[jax.Array, jax.Array]:
        material = Material(**dict(zip(FREE, numbers, strict=True)))
        spectrum = solve_exciton(material, fields, states=states, basis=basis)
        energies = spectrum.energies.real + material.band_gap
        return energies, energies

    slopes, energies = jax.jacfwd(solve, has_aux=True)(numbers)
    return energies, slopes


def _deviations(slopes: np.ndarray) -> np.ndarray:
    """Standard deviations of parameters ``[num]``, inf where lines do not fix them.

    Args:
        slopes: ``[num_lines, num]``, in standard deviations of the lines.
    """
    _, sizes, directions = np.linalg.svd(slopes, full_matrices=len(slopes) < slopes.shape[1])
    sizes = np.append(sizes, np.zeros(len(directions) - len(sizes)))
    fixed = sizes > 1e-8 * sizes[0]
    variances = np.sum((directions[fixed] / sizes[fixed, None]) ** 2, axis=0)
    loose = np.any(np.abs(directions[~fixed]) > 1e-4, axis=0)
    return np.where(loose, np.inf, np.sqrt(variances))


def remember_last(function: Callable[[np.ndarray], Any]) -> Callable[[np.ndarray], Any]:
    """Caches the last result of a function of an array: SciPy asks for value and slopes apart."""
    known: list[Any] = [None, None]

    def call(values: np.ndarray) -> Any:
        if known[0] is None or not np.array_equal(values, known[0]):
            known[:] = values.copy(), function(values)
        return known[1]

    return call


def _values(material: Material, free: Sequence[str]) -> np.ndarray:
    """What the fit varies, ``[num_free]``: logarithms, or energies."""
    numbers = [float(getattr(material, name)) for name in free]
    return np.array(
        [
            np.log(number) if name in POSITIVE else number
            for name, number in zip(free, numbers, strict=True)
        ]
    )


def _replace(start: Material, free: Sequence[str], values: np.ndarray) -> Material:
    """The material `start` with its `free` parameters set to the optimizer's `values`.

    The values of parameters in `POSITIVE` are logarithms.
    """
    changes = {
        name: float(np.exp(value) if name in POSITIVE else value)
        for name, value in zip(free, values, strict=True)
    }
    numbers = {name: getattr(start, name) for name in FREE} | changes
    return dataclasses.replace(start, **numbers, tag="user")


def _slope(material: Material, name: str) -> float:
    """The derivative of a parameter by what the fit varies, its logarithm or itself."""
    return float(getattr(material, name)) if name in POSITIVE else 1.0
