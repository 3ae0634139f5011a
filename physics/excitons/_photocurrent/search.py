"""Where a fit starts: the best of a grid of band gaps, biases of zero field and fields per volt.

How well a spectrum is explained at a field does not depend on the bias that makes the field.  So
each spectrum is compared once with each field, and a calibration only adds up these numbers.
"""

import numpy as np
from scipy.interpolate import make_interp_spline

from .maps import FEWEST, Map
from .model import RUNGS, Model, Parameters

_WIDTHS = (0.05, 0.15)  # half widths that are tried, over the binding energy of 2s
_FIELDS = RUNGS[:114:2]


def find_start(measured: Map, model: Model, zero_field_bias: float | None) -> Parameters:
    """The parameters that leave the least share of the lines unexplained.

    The band gap moves by less than half the distance of 1s and 2s, or 1s could be taken for 2s.
    """
    dielectric, gap = float(model.material.dielectric), float(model.material.band_gap)
    exciton = model.exciton(dielectric)
    levels, binding = exciton.levels, exciton.binding
    splitting = levels.bright - levels.dark - float(model.material.p_shift)
    reach = (levels.bright - levels.ground) / 2
    gaps = [
        trial_gap
        for trial_gap in gap + np.arange(-reach, reach, binding / 20)
        if _shows_both(measured.photon_energy - trial_gap, levels.dark, levels.bright)
    ]
    if not gaps:
        low, high = measured.photon_energy[[0, -1]]
        raise ValueError(
            f"The map must show 2p and 2s, near {gap + levels.dark:.0f} and "
            f"{gap + levels.bright:.0f} meV, in {FEWEST[1]} photon energies or more; it has "
            f"{len(measured.photon_energy)} from {low:.5g} to {high:.5g} meV. Check their unit, "
            "`material` and its `band_gap` (`--unit`, `--material`, `--band-gap`)."
        )
    fields = _FIELDS * exciton.ionizing_field
    fields_per_volt, zero_biases = _calibrations(measured.bias, fields, zero_field_bias)
    # The field at each bias under each calibration, and the index of the nearest trial field.
    calibrated_fields = fields_per_volt[:, None] * np.abs(measured.bias - zero_biases[:, None])
    nearest = np.searchsorted(
        (fields[1:] + fields[:-1]) / 2, calibrated_fields
    )  # [num_calibrations, num_bias]
    offsets = np.linspace(exciton.window[0], exciton.window[1], 200)
    candidates = []
    for width in binding * np.array(_WIDTHS):
        start = Parameters(1.0, splitting, 0.0, 0.0, dielectric, width, 0.0, 0.0)
        near = model.anchor(start), model.span(start, offsets)
        spline = make_interp_spline(
            offsets, model.spectra(start, *near, fields, offsets), 1, axis=1
        )
        for trial_gap in gaps:
            part = measured.within(*(trial_gap + exciton.window))
            # Each spectrum is compared once with each trial field; a calibration then only adds up
            # the misfits at its own fields.
            unexplained = _unexplained(part, spline(part.photon_energy - trial_gap))
            shares = unexplained[np.arange(len(part.bias)), nearest].sum(axis=1)
            best = np.argmin(shares)
            changes = {
                "field_per_volt": fields_per_volt[best],
                "zero_field_bias": zero_biases[best],
            }
            candidates.append((shares[best], start._replace(band_gap=trial_gap, **changes)))
    return min(candidates)[1]


def _shows_both(energy: np.ndarray, dark: float, bright: float) -> bool:
    """Whether ascending energies from the gap cover both lines, with enough points."""
    near = np.count_nonzero((energy > 2 * dark) & (energy < 0))
    return bool(energy[0] < dark and energy[-1] > bright and near >= FEWEST[1])


def _calibrations(
    bias: np.ndarray, fields: np.ndarray, zero_field_bias: float | None
) -> tuple[np.ndarray, np.ndarray]:
    """Fields per volt and biases of zero field to try, each ``[num_calibrations]``."""
    shares = np.union1d(np.linspace(-2, 3, 21), np.linspace(-0.5, 1.5, 65))
    zeros = bias[0] + np.ptp(bias) * shares if zero_field_bias is None else [zero_field_bias]
    peaks, zeros = (grid.ravel() for grid in np.meshgrid(fields[2:], zeros))
    return peaks / np.maximum(zeros - bias[0], bias[-1] - zeros), zeros


def _unexplained(measured: Map, spectra: np.ndarray) -> np.ndarray:
    """The misfit of each measured spectrum at each trial field, ``[num_bias, num_fields]``.

    `spectra` ``[num_fields, num, 2]`` are absorption and photocurrent.  The misfit is a sum of
    squares, as a share of what straight backgrounds alone leave of the whole map.
    """
    line = np.linalg.qr(measured.backgrounds())[0]
    values = measured.current / measured.noise[:, None]
    values = values - values @ line @ line.T
    shapes = np.linalg.qr(spectra - line @ (line.T @ spectra))[0]
    squares = np.sum(values**2, axis=1)
    explained = np.sum((values @ shapes) ** 2, axis=2).T
    return (squares[:, None] - explained) / max(squares.sum(), np.finfo(float).tiny)
