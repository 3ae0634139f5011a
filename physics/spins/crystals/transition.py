"""The temperature at which a crystal orders, whatever its order is.

The amplitude m of the modes of lowest energy, see `order`, is the order parameter.  Two blocks, one
twice as long as the other, are simulated over all temperatures and then around the transition:

    continuous            their Binder cumulants cross; see `observables.crossing`
    first order           the energy of the larger one has two peaks; the specific heat has one
    Kosterlitz-Thouless   in a layer whose spins turn freely in a plane, m^2 falls as L^(-1/4)
    crossover             a field leaves no symmetry to break; the susceptibility has a peak

Blocks are as long in every direction as fluctuations see it: wide and flat where layers are hardly
coupled, or their crossing would be far too low.
"""

import dataclasses
import os
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from ...units import BOLTZMANN
from ..observables.curie import INDEPENDENT
from ._analysis import expectations, searches
from ._analysis.curves import average, join
from ._symmetry import isolate
from .crystal import Crystal
from .order import EQUAL, find_period, reduce_cell
from .saved_runs import Run, Runner, check_counts, prepare

ATTEMPTS = searches.ATTEMPTS
ORDERED = searches.ORDERED
ROOM = 6  # times as many sites as asked for, for blocks of thin layers
FREE = 2.0  # energy, about in kT, up to which the order of a small block turns freely
_LOOSE = 0.25  # of the energy of a spin, about kT: a large block turns if that costs less
_STIFF = 2.0  # field of dipoles on a spin, in kT, above which its auxiliary field holds it

_UNHELD = (
    "the anisotropy of this layer cancels in its order, or is too weak to hold that of the blocks, "
    "and an isotropic layer does not order (Mermin and Wagner); give an easy axis (`--axis`) or "
    "dipoles (`--dipoles`), or far more `sites`"
)
_WEAK: dict[expectations.Kind, str] = {  # reasons for layers whose axis does not hold a small block
    "unknown": _UNHELD,
    "continuous": "the Binder cumulants of both blocks cross; with so weak an axis they do so some "
    "percent too high, and lower with more `sites`",
}
_REASONS: dict[expectations.Kind, str] = {
    "continuous": "the Binder cumulants of both blocks cross",
    "first order": "the Binder cumulant dips below zero, as where two phases coexist, but the "
    "energy has no two peaks yet; give more `sites` to be sure",
    "Kosterlitz-Thouless": "spins of a layer that turn freely in a plane have no long-range order "
    "(Mermin and Wagner); below this temperature their correlations fall more slowly than "
    "r^(-1/4). An easy axis (`--axis`) or dipoles (`--dipoles`) give true order",
    "crossover": "the field polarizes the spins at all temperatures, so that there is no sharp "
    "transition; this is the peak of the susceptibility",
}


class Transition(NamedTuple):
    """Where a crystal orders."""

    temperature: float  # K
    error: float  # K, statistical
    period: tuple[int, int, int]  # cells after which the order repeats
    sizes: tuple[tuple[int, int, int], tuple[int, int, int]]  # of both blocks, in reduced cells
    temperatures: np.ndarray  # [num], K
    cumulants: np.ndarray  # [2, num], of both blocks
    cumulant_errors: np.ndarray  # [2, num]


@dataclasses.dataclass(frozen=True)
class Scan:
    """A transition and the curves around it.

    Args:
        transition: at 0 K if `kind` is "none", and at NaN if it is "unknown".
        kind: "continuous", "first order", "Kosterlitz-Thouless", "crossover", "none" or "unknown".
        reason: how that is known, in words.
        temperatures: ``[num]``, K; none if nothing had to be simulated.
        values: ``[2, num]`` of both blocks, for a spin, by name: "order", "susceptibility" (of the
            order, 1 / meV), "specific_heat" (k), "binder", "energy" (meV), and "magnetization"
            (Bohr magnetons, or of unit spins if the crystal has no moments).
        errors: their standard errors.
        histogram: at a transition of first order ``[2, bins]``, the energy of a spin of the larger
            block in meV and its density.
    """

    transition: Transition
    kind: expectations.Kind
    reason: str
    temperatures: np.ndarray
    values: dict[str, np.ndarray]
    errors: dict[str, np.ndarray]
    histogram: np.ndarray | None = None


def transition_temperature(
    crystal: Crystal,
    *,
    key: jax.Array,
    sites: int = 200,
    measurements: int = 600,
    replicas: int = 4,
    num: int = 7,
    width: float = 0.12,
) -> Transition:
    """The temperature at which a crystal orders; see `scan_transition` for the arguments.

    Raises:
        ValueError: if a number is too small, or if no transition is found.

    Warns:
        UserWarning: if the temperature is not that of long-range order, as the 0 K of an isotropic
            layer, or if runs are so short that they depend on their start.

    Example:
        >>> transition_temperature(read("exchange.out"), key=jax.random.key(0)).temperature
    """
    scan = scan_transition(
        crystal, key=key, sites=sites, measurements=measurements, replicas=replicas, num=num,
        width=width,
    )  # fmt: skip
    if scan.kind == "unknown":
        raise ValueError(f"{scan.reason}.")
    if scan.kind not in ("continuous", "first order"):
        warnings.warn(f"{scan.reason}.", stacklevel=2)
    return scan.transition


def scan_transition(
    crystal: Crystal,
    *,
    key: jax.Array,
    sites: int = 200,
    measurements: int = 600,
    replicas: int = 4,
    num: int = 7,
    width: float = 0.12,
    folder: str | os.PathLike[str] | None = None,
    progress: Callable[[str, int, int], None] | None = None,
) -> Scan:
    """The transition of a crystal, its kind, and order and fluctuations against temperature.

    Args:
        crystal: the spins and their couplings.
        key: random key.
        sites: of the smaller block, at least; the other one has twice the cells along each vector.
        measurements: of each replica and temperature around the transition; half of it elsewhere.
        replicas: independent runs at each temperature around the transition.
        num: number of temperatures there.
        width: how far they go from the middle, relative.
        folder: keeps the runs; the same call goes on from there and ends with the same bits.
        progress: is told the title of a run, its steps so far, and all of them. It may raise to
            stop the scan.

    Warns:
        UserWarning: if runs are so short that they depend on their start, or if a layer is nearly
            isotropic.
    """
    check_counts(sites=sites, measurements=measurements, replicas=replicas, num=num)
    if not 0 < width < 1:
        raise ValueError(f"`width` must be between 0 and 1, got {width}.")
    repeats = find_period(crystal)
    if reason := expectations.explain_disorder(isolate(crystal)):
        nothing = np.zeros((2, 0))
        none = Transition(0.0, 0.0, repeats, ((0, 0, 0), (0, 0, 0)), nothing[0], nothing, nothing)
        return Scan(none, "none", reason, nothing[0], {}, {})
    crystal, lengths = reduce_cell(crystal)
    period = find_period(crystal)
    small = choose_size(crystal, period, sites, lengths)
    large = _double(crystal, small)
    free = FREE / (np.prod(small) * len(crystal.positions))
    loose = max(_LOOSE / (np.prod(large) * len(crystal.positions)), EQUAL)
    directions = expectations.count_directions(crystal, large, loose)
    is_held = expectations.count_directions(crystal, small, free) == 1
    if directions == 3:
        warnings.warn(f"{_UNHELD}.", stacklevel=2)
    if not all(crystal.dimensions):  # Layers have no order but that along their axis or plane.
        free = loose if directions == 2 else EQUAL
    pair = prepare(crystal, period, (small, large), free)
    kind = "Kosterlitz-Thouless" if directions == 2 else expectations.expect(crystal, pair[0])
    runner = Runner(key, None if folder is None else Path(folder), progress)
    # As many states as later, so that the program is compiled once.
    states, copies, few = max(num * replicas, 10), max(replicas // 2, 1), max(measurements // 2, 20)
    grid = expectations.bound(crystal) * np.geomspace(0.01, 1.1, states)
    center = searches.locate(runner.run("survey", pair[0], grid, 1, few), kind, is_held)
    grid = center * np.linspace(0.15, 1.75, states // copies)
    history = [[runner.run("wide", each, grid, copies, few) for each in pair]]

    def window(center: float, width: float, start: np.ndarray | None = None) -> list[Run]:
        name, grid = f"window-{len(history)}", center * np.linspace(1 - width, 1 + width, num)
        history.append([
            runner.run(name, each, grid, replicas, measurements, spins)
            for each, spins in zip(pair, (None, start), strict=True)
        ])  # fmt: skip
        return history[-1]

    center = searches.locate(history[0][1], kind, is_held)
    if kind == "crossover":
        found = searches.find_crossover(window, center, width)
    elif kind == "Kosterlitz-Thouless":
        found = searches.find_unbinding(window, center, width)
    else:
        found = searches.find_ordering(window, center, width, 1 if directions == 3 else ATTEMPTS)
        if not is_held:
            found = found._replace(reason=_WEAK.get(found.kind, found.reason))
    return _summarize(found, history, repeats)


def choose_size(
    crystal: Crystal, period: Sequence[int], sites: int, lengths: np.ndarray
) -> tuple[int, int, int]:
    """The smallest compact block of at least so many sites that holds whole periods.

    Layers that are hardly coupled would need blocks too wide to compute: these end at `ROOM` times
    as many sites.

    Args:
        crystal: in reduced cells, see `order.reduce_cell`.
        period: cells after which the order repeats.
        sites: at least.
        lengths: of the lattice vectors, as fluctuations see them.
    """
    grows = np.array(crystal.dimensions)
    # Even numbers of cells need fewer colors.
    step = np.where(grows & (np.array(period) == 1), 2, period)
    lengths = step * lengths
    reach = np.abs([bond.cell for bond in (*crystal.bonds, *crystal.biquadratic)]).max(0)
    least, size = reach // step + 1, step  # no site sees its own image
    for side in np.unique(np.outer(lengths[grows], np.arange(1, 64))):
        size = np.where(grows, np.maximum(np.round(side / lengths), least).astype(int) * step, 1)
        total = size.prod() * len(crystal.positions)
        compact = side >= (least * lengths)[grows].max()
        if total >= sites and (compact or total >= ROOM * sites):
            break
    return int(size[0]), int(size[1]), int(size[2])


def _double(crystal: Crystal, size: Sequence[int]) -> tuple[int, int, int]:
    """Twice the cells along the lattice vectors along which couplings go on."""
    i, j, k = (2 * n if goes_on else n for n, goes_on in zip(size, crystal.dimensions, strict=True))
    return i, j, k


def _summarize(
    found: searches.Finding, history: list[list[Run]], period: tuple[int, int, int]
) -> Scan:
    (temperatures, small), (_, large) = (join(runs) for runs in zip(*history, strict=True))
    values, errors = (
        {name: np.array([small[name][i], large[name][i]]) for name in small} for i in (0, 1)
    )
    last = history[-1]
    sizes = last[0].supercell.size, last[1].supercell.size
    cumulants, cumulant_errors, times = np.stack([average(run)["binder"] for run in last], 1)
    reason = found.reason or _REASONS.get(found.kind) or (
        f"the order parameters of blocks of {sizes[0]} and {sizes[1]} cells show no common "
        f"transition; the specific heat is largest near "
        f"{temperatures[np.argmax(values['specific_heat'][1])]:.3g} K. Give more `sites` or "
        "`measurements`"
    )  # fmt: skip
    number = last[0].order[0].size
    # Two phases take turns slowly however long a run is; their error is that of the replicas.
    if found.kind not in ("first order", "unknown") and number < 2 * INDEPENDENT * times.max():
        warnings.warn(
            f"the order remembers {times.max():.0f} of {number} measurements: the temperature may "
            "be off by more than its error. Give more `measurements`.",
            stacklevel=3,
        )
    dipoles = last[1].supercell.tables.dipoles
    if dipoles is not None and dipoles.shift > _STIFF * BOLTZMANN * last[1].temperatures.mean():
        warnings.warn(
            "the dipoles are stronger than kT and let the spins move only slowly: the temperature "
            "may be far too high. Compare with ten times the `measurements`.",
            stacklevel=3,
        )
    transition = Transition(
        found.temperature, found.error, period, sizes, last[0].temperatures, cumulants,
        cumulant_errors,
    )  # fmt: skip
    return Scan(transition, found.kind, reason, temperatures, values, errors, found.histogram)
