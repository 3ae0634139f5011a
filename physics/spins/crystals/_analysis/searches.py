"""Searches for each kind of transition, which move a window of temperatures until it holds one."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...observables.crossing import SURE, Crossing, fit_crossing
from ..saved_runs import Run, splice
from .curves import Peak, average, find_peak
from .expectations import Kind

ATTEMPTS = 6  # at temperatures around the transition
ORDERED = 0.5  # the cumulant at which a block seems to order
TURNING = 0.3  # the same along a weak axis: a component of a free vector has 0.4 at most
STEEP = 0.45  # fall of the cumulant from a temperature to the next that asks for finer steps
DIP = -0.15  # of the cumulant, which stays positive through a continuous transition
TWO_PEAKS = 2.0  # kurtosis of the energy below which two phases coexist
OVERLAP = 4.0  # widths of the energy that temperatures may be apart for that to be seen


class Finding(NamedTuple):
    """A transition as `Scan` tells it, in K."""

    kind: Kind
    temperature: float
    error: float
    reason: str = ""
    histogram: np.ndarray | None = None


Window = Callable[..., list[Run]]  # (center, width, spliced) -> runs of both blocks


def locate(run: Run, kind: Kind, is_held: bool) -> float:
    """About where a block orders, K; `is_held` unless its order turns away from a weak axis."""
    found = average(run)
    if kind == "crossover":
        return float(run.temperatures[np.argmax(found["susceptibility"][0])])
    # The cumulant of a plane is still 0.65 where vortices unbind.
    level = 0.63 if kind == "Kosterlitz-Thouless" else ORDERED if is_held else TURNING
    rising = np.maximum.accumulate(found["binder"][0, ::-1])
    return float(np.interp(level, rising, run.temperatures[::-1]))


def find_ordering(window: Window, center: float, width: float, attempts: int) -> Finding:
    """A crossing of cumulants or, where order sets in abruptly, two phases."""
    start, found = None, None
    for _ in range(attempts):
        runs = window(center, width, start)
        temperatures = runs[1].temperatures
        cumulants, errors, _ = np.stack([average(run)["binder"] for run in runs], 1)
        is_ordered, dips = cumulants[1] > ORDERED, (cumulants + 2 * errors)[1].min() < DIP
        crossing = fit_crossing(temperatures, cumulants, errors)
        if crossing is None and is_ordered.all():
            crossing = cross_in_order(temperatures, cumulants, errors)
        # Far above the transition both curves are noise around zero, and cross as well.
        lead = _lead(cumulants, errors)
        has_order = cumulants[1, 0] > STEEP or (cumulants[1, 0] > TURNING and lead[0] > SURE)
        if crossing is not None and crossing.error < width * center and has_order:
            found = Finding("continuous", crossing.temperature, crossing.error)
        if dips or (is_ordered[0] and not is_ordered[-1]):
            peak = find_peak(runs[1])
            if start is not None and (phases := _find_phases(runs[1], peak, dips)):
                return phases
            if dips or peak.kurtosis < TWO_PEAKS or -np.diff(cumulants[1]).min() > STEEP:
                if peak.is_inside or start is None:
                    width = min(np.diff(temperatures)[0] / center, width / 2)
                center = peak.temperature
                start = splice(runs[1]) if start is None else start
                continue
        # Curves from ordered starts may cross where that phase gives way, above the transition.
        if found is not None and (start is None or is_ordered[0] != is_ordered[-1]):
            return found
        center *= (1 + width) ** _choose_step(cumulants[1], lead)
    return found or Finding("unknown", np.nan, np.nan)


def _choose_step(cumulants: np.ndarray, lead: np.ndarray) -> float:
    """By how many widths a window without a crossing moves up, from its larger block."""
    is_ordered = cumulants > ORDERED
    if is_ordered.all() and lead[-1] < -SURE:
        return -1.0  # Both blocks are smaller than the correlations, and only seem to order.
    if is_ordered[-1] or (is_ordered[0] and np.mean(lead > 0) > 0.5):
        return 1.5
    return 1.0 if cumulants[-1] > TURNING and lead[0] > SURE else -1.5


def cross_in_order(
    temperatures: np.ndarray, cumulants: np.ndarray, errors: np.ndarray
) -> Crossing | None:
    """The crossing of curves too near to 2/3 for `fit_crossing`, as of layers with several axes."""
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
    """By how many errors the larger block is more ordered than the smaller one, ``[num]``."""
    return (cumulants[1] - cumulants[0]) / np.maximum(np.hypot(*errors), 1e-12)


def _find_phases(run: Run, peak: Peak, dips: bool) -> Finding | None:
    """A transition of first order, if a run that began with both phases shows one."""
    heat = np.median(average(run)["specific_heat"][0]) * len(run.spins)
    apart = np.diff(run.temperatures)[0] / peak.temperature * np.sqrt(heat)
    if apart > OVERLAP or not peak.is_inside:
        return None
    if peak.kurtosis < TWO_PEAKS:
        reason = f"two phases coexist, with a latent heat of {peak.latent_heat:.2g} meV a spin"
        return Finding("first order", peak.temperature, peak.error, reason, peak.histogram)
    return Finding("first order", peak.temperature, peak.error) if dips else None


def find_unbinding(window: Window, center: float, width: float) -> Finding:
    """Where m^2 of the larger block is 2^(-1/4) of that of the smaller one."""
    for _ in range(ATTEMPTS):
        runs = window(center, width)
        temperatures = runs[1].temperatures
        order, errors, _ = np.stack([average(run)["order"] for run in runs], 1)
        excess = np.log2(runs[0].order.mean((1, 2)) / runs[1].order.mean((1, 2))) - 1 / 4
        if excess[0] < 0 < excess[-1]:
            near = np.argmax(excess > 0) - np.array([1, 0])
            slope = np.diff(excess[near])[0] / np.diff(temperatures[near])[0]
            error = 2 / np.log(2) * np.hypot(*(errors / order)[:, near]).mean() / slope
            zero = np.interp(0, excess[near], temperatures[near])
            return Finding("Kosterlitz-Thouless", float(zero), float(error))
        center *= (1 + width) ** (1.5 if excess[0] < 0 else -1.5)
    return Finding("unknown", np.nan, np.nan)


def find_crossover(window: Window, center: float, width: float) -> Finding:
    """The peak of the susceptibility: the middle of the temperatures that noise may put on top."""
    for _ in range(ATTEMPTS):
        run = window(center, width)[1]
        values, errors, _ = average(run)["susceptibility"]
        draws = np.random.default_rng(0).normal(values, errors, (1000, len(values)))
        peaks, step = run.temperatures[np.argmax(draws, 1)], np.diff(run.temperatures)[0]
        if abs(peaks.mean() - center) < 0.75 * width * center:
            error = np.sqrt(peaks.var() + step**2 / 12)
            return Finding("crossover", float(peaks.mean()), float(error))
        center = float(peaks.mean())
    return Finding("unknown", np.nan, np.nan)
