"""Standard errors of a least-squares fit to a map whose points are not independent.

A lock-in amplifier and a drifting wavelength tie the points of one spectrum together, a laser whose
power varies those of one photon energy.  The variance is that of independent points, each with its
own squared residual, plus what a jackknife over spectra finds beyond it, plus what one over bands
of photon energies does.

References:
    A. C. Cameron, J. B. Gelbach, D. L. Miller, "Robust inference with multiway clustering",
        Journal of Business & Economic Statistics 29, 238, 2011.
"""

import numpy as np

_BANDS = 60  # of photon energies that the second jackknife leaves out in turn, at most


def standard_errors(
    slopes: np.ndarray, residuals: np.ndarray, prior: np.ndarray, freedom: float
) -> np.ndarray:
    """The errors of the parameters, ``[num_free]``.

    Args:
        slopes: of the residuals, ``[num_bias, num, num_free]``.
        residuals: in units of the noise, ``[num_bias, num]``.
        prior: standard deviations known before, ``[num_free]``, finite.
        freedom: degrees of freedom over the number of points.
    """
    slopes = slopes * prior
    scores = slopes * residuals[..., None]
    known = np.eye(len(prior))
    curvature = _square(slopes) + known
    inverse = np.linalg.inv(curvature)
    independent = np.diagonal(inverse @ (_square(scores) / freedom + known) @ inverse)

    def jackknife(groups: list) -> np.ndarray:
        """The variance by one Gauss-Newton step without each of the groups."""
        moves = [
            np.linalg.solve(curvature - _square(slopes[group]), scores[group].sum(axis=(0, 1)))
            for group in groups
        ]
        return (len(groups) - 1) * np.var(moves, axis=0)

    num_bias, num = residuals.shape
    spectra = [np.s_[row : row + 1] for row in range(num_bias)]
    bands = [np.s_[:, band] for band in np.array_split(np.arange(num), min(_BANDS, num))]
    excess = sum(np.maximum(jackknife(groups) - independent, 0) for groups in (spectra, bands))
    return prior * np.sqrt(independent + excess)


def _square(rows: np.ndarray) -> np.ndarray:
    """The sum of the outer products of ``[..., num_free]``."""
    rows = rows.reshape(-1, rows.shape[-1])
    return rows.T @ rows
