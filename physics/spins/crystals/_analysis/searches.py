"""Searches for each kind of transition, which move a window of temperatures until it holds one.

A window is a few evenly spaced temperatures from center (1 - width) to center (1 + width), at which
a smaller and a larger block are simulated.  Arrays ``[2, num]`` hold the smaller block first.

The Binder cumulant U is 2/3 in order and 0 in disorder.  The larger block is nearer to either
limit, so its U lies above the other's below a continuous transition, and beneath it above.  Through
a transition of first order, U of the larger block falls abruptly and dips below zero.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...observables.crossing import SURE, Crossing, fit_crossing
from ..saved_runs import Run, splice
from .curves import Peak, average, find_peak
from .expectations import Kind

# The thresholds are chosen by hand.  The tests check them against magnets of known temperature.
ATTEMPTS = 6  # windows that a search simulates before it gives up
STRIDE = 1.5  # widths by which a window moves; being two wide, it overlaps the one before

# Values of the Binder cumulant U.
ORDERED = 0.5  # a block seems ordered; Ising layers cross at 0.61
TURNING = 0.3  # a block with a weak axis seems ordered: a component of a free vector has 0.4
UNBINDING = 0.63  # an easy plane seems ordered: it still has 0.65 where vortices unbind
ABOVE_NOISE = 0.45  # U at the cold end of a window, from which a crossing in it is believed

# Signs of a transition of first order.
STEEP = 0.45  # fall of U from one temperature to the next that asks for finer steps
DIP = -0.15  # U below this is a dip: through a continuous transition U stays positive
TWO_PEAKS = 2.0  # kurtosis of the energy below which two phases coexist; a Gaussian has 3
OVERLAP = 4.0  # standard deviations by which energies of neighboring temperatures may differ

CENTRAL = 0.75  # share of a window's width within which the peak of a crossover must lie


class Finding(NamedTuple):
    """What a search has found; `transition.Scan` passes it on to the user."""

    kind: Kind
    temperature: float  # K
    error: float  # K
    reason: str = ""  # empty if the usual one of its kind holds
    histogram: np.ndarray | None = None  # [2, bins]: energies and density where two phases coexist


NOTHING = Finding("unknown", np.nan, np.nan)

# Simulates a window, given its center in K, its relative width, and optionally the spins from which
# the larger block starts.  Returns the runs of the smaller and the larger block.
Window = Callable[..., list[Run]]


def locate(run: Run, kind: Kind, is_held: bool) -> float:
    """Estimates the transition in K from a run of one block over a wide range of temperatures.

    `is_held` is False if an easy axis is too weak to keep the order of the block from turning.
    """
    averages = average(run)
    if kind == "crossover":
        return float(run.temperatures[np.argmax(averages["susceptibility"][0])])
    level = UNBINDING if kind == "Kosterlitz-Thouless" else ORDERED if is_held else TURNING
    # From hot to cold, and made monotonic, so that it passes the level once in spite of noise.
    rising = np.maximum.accumulate(averages["binder"][0, ::-1])
    return float(np.interp(level, rising, run.temperatures[::-1]))


def find_ordering(window: Window, center: float, width: float, attempts: int) -> Finding:
    """Searches for a crossing of the cumulants or, where order sets in abruptly, for two phases.

    Args:
        window: simulates both blocks around a temperature.
        center: of the first window, K.
        width: of the first window, to either side, as a share of its center.
        attempts: the most windows to simulate.
    """
    mixed_start = None  # half ordered and half disordered spins, once the transition seems abrupt
    continuous = None  # the latest crossing that is believed
    for _ in range(attempts):
        runs = window(center, width, mixed_start)
        large_run, temperatures = runs[1], runs[1].temperatures
        cumulants, errors, _ = np.stack([average(run)["binder"] for run in runs], 1)
        large, lead = cumulants[1], _lead(cumulants, errors)
        is_ordered = large > ORDERED

        crossing = fit_crossing(temperatures, cumulants, errors)
        if crossing is None and is_ordered.all():
            crossing = cross_in_order(temperatures, cumulants, errors)
        # Far above the transition both curves are noise around zero, and cross as well.
        has_order = large[0] > ABOVE_NOISE or (large[0] > TURNING and lead[0] > SURE)
        if crossing is not None and crossing.error < width * center and has_order:
            continuous = Finding("continuous", crossing.temperature, crossing.error)

        has_dip = np.min(large + 2 * errors[1]) < DIP  # by two standard errors
        if has_dip or (is_ordered[0] and not is_ordered[-1]):
            peak = find_peak(large_run)
            if mixed_start is not None and (first_order := _find_phases(large_run, peak, has_dip)):
                return first_order
            if has_dip or peak.kurtosis < TWO_PEAKS or np.diff(large).min() < -STEEP:
                # Abrupt: zoom in on the peak of the specific heat, to one step on either side.
                # If the peak lies at an end of a window that has zoomed in, only follow it.
                if peak.is_inside or mixed_start is None:
                    width = min(np.diff(temperatures)[0] / center, width / 2)
                center = peak.temperature
                if mixed_start is None:
                    mixed_start = splice(large_run)
                continue

        # Curves from ordered starts may cross where that phase gives way, above the transition.
        # So after zooming in, a crossing counts only once a window spans order and disorder.
        if continuous is not None and (mixed_start is None or is_ordered[0] != is_ordered[-1]):
            return continuous
        center *= (1 + width) ** _choose_step(large, lead)
    return continuous or NOTHING


def _choose_step(cumulants: np.ndarray, lead: np.ndarray) -> float:
    """Chooses by how many widths a window without a crossing moves up; negative is down.

    Args:
        cumulants: of the larger block, ``[num]``, from cold to hot.
        lead: by how many standard errors they exceed those of the smaller block, ``[num]``.
    """
    is_ordered = cumulants > ORDERED
    if is_ordered.all() and lead[-1] < -SURE:
        return -1.0  # Both blocks are smaller than the correlations, and only seem to order.
    if is_ordered[-1] or (is_ordered[0] and np.mean(lead > 0) > 0.5):
        return STRIDE  # Most of the window is below the transition.
    # A weak axis orders at a low U: go up if the larger block surely leads at the cold end.
    return 1.0 if cumulants[-1] > TURNING and lead[0] > SURE else -STRIDE


def cross_in_order(
    temperatures: np.ndarray, cumulants: np.ndarray, errors: np.ndarray
) -> Crossing | None:
    """Finds a crossing of cumulants too near 2/3 for `fit_crossing`, as in layers of several axes.

    A straight line is fitted to their difference, from the last temperature at which the larger
    block is surely more ordered to the first at which it is surely less so.  None without these.
    """
    lead = _lead(cumulants, errors)
    cold, hot = np.flatnonzero(lead > SURE), np.flatnonzero(lead < -SURE)
    if not (len(cold) and len(hot) and cold[-1] < hot[0]):
        return None
    near = slice(cold[-1], hot[0] + 1)
    gap, error = (cumulants[1] - cumulants[0])[near], np.hypot(*errors[:, near])
    (slope, offset), covariance = np.polyfit(
        temperatures[near], gap, 1, w=1 / error, cov="unscaled"
    )
    zero = float(-offset / slope)
    spread = np.sqrt([zero, 1] @ covariance @ [zero, 1]) / abs(slope)
    return Crossing(zero, float(spread), float(np.interp(zero, temperatures, cumulants[1])))


def _lead(cumulants: np.ndarray, errors: np.ndarray) -> np.ndarray:
    """Returns the lead ``[num]`` of the larger block's cumulant, in standard errors."""
    return (cumulants[1] - cumulants[0]) / np.maximum(np.hypot(*errors), 1e-12)


def _find_phases(run: Run, peak: Peak, has_dip: bool) -> Finding | None:
    """Finds a transition of first order, if a run that began with both phases shows one.

    Two peaks of the energy prove it; a dip of the cumulant alone only suggests it.
    """
    heat_capacity = np.median(average(run)["specific_heat"][0]) * len(run.spins)
    # From one temperature to the next the energy moves by C dT, and it scatters by T sqrt(k C).
    # Reweighting needs distributions that overlap.
    separation = np.diff(run.temperatures)[0] / peak.temperature * np.sqrt(heat_capacity)
    if separation > OVERLAP or not peak.is_inside:
        return None
    if peak.kurtosis < TWO_PEAKS:
        reason = f"two phases coexist, with a latent heat of {peak.latent_heat:.2g} meV a spin"
        return Finding("first order", peak.temperature, peak.error, reason, peak.histogram)
    return Finding("first order", peak.temperature, peak.error) if has_dip else None


def find_unbinding(window: Window, center: float, width: float) -> Finding:
    """Searches for the transition of Kosterlitz and Thouless, at which vortices unbind.

    The squared order parameter falls with the length of a block as L^(-eta), and eta = 1/4 at the
    transition.  As one block is twice as long as the other, eta is log2 of the ratio of their m^2.
    """
    for _ in range(ATTEMPTS):
        runs = window(center, width)
        temperatures = runs[1].temperatures
        order, errors, _ = np.stack([average(run)["order"] for run in runs], 1)
        eta = np.log2(runs[0].order.mean((1, 2)) / runs[1].order.mean((1, 2)))
        excess = eta - 1 / 4
        if excess[0] < 0 < excess[-1]:
            near = np.argmax(excess > 0) - np.array([1, 0])  # the temperatures around the zero
            slope = np.diff(excess[near])[0] / np.diff(temperatures[near])[0]
            # The relative error of m^2 is twice that of m.
            error = 2 / np.log(2) * np.hypot(*(errors / order)[:, near]).mean() / slope
            zero = np.interp(0, excess[near], temperatures[near])
            return Finding("Kosterlitz-Thouless", float(zero), float(error))
        center *= (1 + width) ** (STRIDE if excess[0] < 0 else -STRIDE)
    return NOTHING


def find_crossover(window: Window, center: float, width: float) -> Finding:
    """Searches for the peak of the larger block's susceptibility.

    The peak is broad and noisy, so the curve is redrawn many times within its errors.  The mean and
    the scatter of the temperatures at which these draws are largest give the result.
    """
    for _ in range(ATTEMPTS):
        run = window(center, width)[1]
        values, errors, _ = average(run)["susceptibility"]
        draws = np.random.default_rng(0).normal(values, errors, (1000, len(values)))
        peaks, step = run.temperatures[np.argmax(draws, 1)], np.diff(run.temperatures)[0]
        if abs(peaks.mean() - center) < CENTRAL * width * center:
            error = np.sqrt(peaks.var() + step**2 / 12)  # with the variance of rounding to a step
            return Finding("crossover", float(peaks.mean()), float(error))
        center = float(peaks.mean())
    return NOTHING
