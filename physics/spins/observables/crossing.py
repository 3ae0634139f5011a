"""Where the Binder cumulants of two lattices cross.

Both curves fall from 2/3 in the ordered phase to 0 in the other one.  They are fitted together by

    U_s(T) = 2/3 / (1 + exp(a + b_s t + c_s t^2)),      t = T / T_c - 1,

with one height a at T_c and slopes of their own.  The curves bend, and lie together below T_c: a
line through their difference is off by more than its statistical error.
"""

from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares

MISFIT = 2e-3  # error of U by which the formula misses real curves, added to the statistical one
STARTS = 4  # initial guesses of T_c, spread evenly over the temperatures
SURE = 3.0  # standard errors from which a difference of two curves counts as real
HEIGHTS = (-4.0, 2.0)  # bounds of a: far from T_c, where U is 2/3 or 0, curves lie together too


class Crossing(NamedTuple):
    """Where two curves meet."""

    temperature: float
    error: float
    height: float  # U there


def fit_crossing(
    temperatures: np.ndarray, values: np.ndarray, errors: np.ndarray
) -> Crossing | None:
    """The crossing of two curves, the second of the larger lattice.

    Args:
        temperatures: ``[num]``, rising.
        values: ``[2, num]``, U.
        errors: ``[2, num]``, standard errors of U.

    Returns:
        The crossing, or None if there is none within the temperatures.
    """
    if len(temperatures) < 2:
        return None
    low, high = temperatures[0], temperatures[-1]
    orders = 2 if len(temperatures) >= 5 else 1  # the highest power of t
    sigma = np.hypot(errors, MISFIT)

    def powers(center: float) -> np.ndarray:
        """The design matrix of a and both curves' slopes for a T_c, ``[2 num, 1 + 2 orders]``."""
        t = ((temperatures - center) / (high - low))[:, None] ** np.arange(1, orders + 1)
        blocks = [np.hstack([t * (curve == place) for place in (0, 1)]) for curve in (0, 1)]
        return np.hstack([np.ones((2 * len(t), 1)), np.vstack(blocks)])

    def residuals(parameters: np.ndarray) -> np.ndarray:
        exponent = np.clip(powers(parameters[0]) @ parameters[1:], -50, 50)
        return (2 / 3 / (1 + np.exp(exponent)) - values.ravel()) / sigma.ravel()

    # Without noise the exponent is linear in all but T_c.
    part = np.clip(1.5 * values.ravel(), 1e-3, 1 - 1e-3)
    weight = part * (1 - part) / sigma.ravel()
    fits = []
    for center in np.linspace(low, high, STARTS + 2)[1:-1]:
        matrix = powers(center) * weight[:, None]
        slopes = np.linalg.lstsq(matrix, np.log(1 / part - 1) * weight, rcond=None)[0]
        slopes[0] = np.clip(slopes[0], *HEIGHTS)
        bounds = np.full((2, 1 + len(slopes)), [[-np.inf], [np.inf]])
        bounds[:, :2] = np.transpose([(low, high), HEIGHTS])
        start = [center, *slopes]
        fits.append(least_squares(residuals, start, bounds=bounds, x_scale="jac"))
    best = min(fits, key=lambda fit: fit.cost)
    center, height = best.x[:2]
    shallow, steep = best.x[2], best.x[2 + orders]
    # No crossing if the fit ends at a bound, or the larger lattice's curve is not the steeper one.
    if (
        any(best.active_mask)
        or steep <= shallow
        or _is_one_sided(center, temperatures, values, sigma)
    ):
        return None
    freedom = max(values.size - len(best.x), 1)
    variance = np.linalg.pinv(best.jac.T @ best.jac)[0, 0] * max(2 * best.cost / freedom, 1.0)
    return Crossing(float(center), float(np.sqrt(variance)), float(2 / 3 / (1 + np.exp(height))))


def _is_one_sided(
    center: float, temperatures: np.ndarray, values: np.ndarray, sigma: np.ndarray
) -> bool:
    """Whether the larger lattice is surely less ordered below T_c, or more ordered above it."""
    weights = 1 / np.sum(sigma**2, axis=0)
    excess = np.sign(center - temperatures) * (values[1] - values[0]) * weights
    sides = (temperatures < center, temperatures > center)
    return any(excess[side].sum() < -SURE * np.sqrt(weights[side].sum()) for side in sides)
