"""The temperature at which a crystal orders, whatever its order is.

The order parameter m is the amplitude of the modes of lowest energy (see `order`).  Two periodic
blocks of cells are simulated, one twice as long as the other, in three stages:

1. a survey of the smaller block, over two decades of temperature, finds the scale;
2. a wide scan of both blocks gives the curves, and a first estimate of the transition;
3. a narrow window of temperatures moves, and shrinks if need be, until it holds the transition.

What marks the transition depends on its kind:

    continuous            the Binder cumulants of both blocks cross; see `observables.crossing`
    first order           the larger block's energy has two peaks, and its specific heat a maximum
    Kosterlitz-Thouless   in a layer whose spins turn freely in a plane, m^2 falls as L^(-1/4)
    crossover             a field leaves no symmetry to break; the susceptibility has a peak

A block spans about as many correlation lengths in every direction.  It is wide and flat where
layers are hardly coupled: the cumulants of cubic blocks would cross at far too low a temperature.

If the modes of lowest energy are too many to name the order, as those of a flat band, both blocks
are first cooled to see which they select; see `_analysis.cooling`.
"""

import dataclasses
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from ....core.files import locks
from ....core.guards import user_warnings
from ....core.kernels import blas
from ...tracing import require_concrete
from ...units import BOLTZMANN
from ..observables.curie import INDEPENDENT
from ._analysis import cooling, expectations, frustration, searches
from ._analysis.curves import average, join
from ._symmetry import isolate
from .crystal import Crystal
from .order import (
    EQUAL,
    Order,
    find_coarse_period,
    find_order,
    find_period,
    has_flat_band,
    has_flat_plane,
    is_too_degenerate,
    list_periods,
    reduce_cell,
)
from .saved_runs import (
    LEAST,
    Run,
    Runner,
    Work,
    adopt_order,
    check_counts,
    count_steps,
    has_begun,
    prepare,
)

ATTEMPTS = searches.ATTEMPTS

# The numbers below are chosen by hand.  The tests check the search on magnets of known temperature.
ROOM = 6  # a block of hardly coupled layers may have this multiple of the sites asked for
# What it may cost to turn the order of a whole block for that direction to count as free, in units
# of the ordering energy of one spin, which is about kT at the transition.
FREE = 2.0  # for the smaller block
_FREE_LARGE = 0.25  # for the larger block
_STIFF_DIPOLES = 2.0  # kT; a stronger auxiliary field of the dipoles pins the spins
_SURVEY = (0.01, 1.1)  # range of the survey, in units of an upper bound of the transition
_WIDE = (0.15, 1.75)  # range of the wide scan, in units of the survey's estimate
_COOLING = 6  # a window's measurements over those of a stage of cooling

_NEARLY_ISOTROPIC = (
    "the anisotropy of this layer cancels in its order, or is too weak to hold that of the blocks, "
    "and an isotropic layer does not order (Mermin and Wagner); give an easy axis (`--axis`) or "
    "dipoles (`--dipoles`), or far more `sites`"
)
_WEAK_AXIS_REASONS: dict[expectations.Kind, str] = {  # if a small block's order turns freely
    "unknown": _NEARLY_ISOTROPIC,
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
    """The ordering temperature of a crystal, and the Binder cumulants around it."""

    temperature: float  # K
    error: float  # K, statistical
    period: tuple[int, int, int]  # cells after which the order repeats
    sizes: tuple[tuple[int, int, int], tuple[int, int, int]]  # of both blocks, in reduced cells
    temperatures: np.ndarray  # [num], K, of the last window that was simulated
    cumulants: np.ndarray  # [2, num], of the smaller and the larger block
    cumulant_errors: np.ndarray  # [2, num]


@dataclasses.dataclass(frozen=True)
class Scan:
    """A transition and the curves around it.

    Args:
        transition: at 0 K if `kind` is "none", and at NaN if it is "unknown".
        kind: "continuous", "first order", "Kosterlitz-Thouless", "crossover", "none" or "unknown".
        reason: how the kind was recognized, in words.
        temperatures: ``[num]``, K; none if nothing had to be simulated.
        values: curves ``[2, num]`` of the smaller and the larger block, per spin, by name: "order",
            "susceptibility" (of the order, 1 / meV), "specific_heat" (k), "binder", "energy" (meV),
            and "magnetization" (Bohr magnetons, or of unit spins if the crystal has no moments).
        errors: their standard errors.
        histogram: at a transition of first order ``[2, bins]``, the energy of a spin of the larger
            block in meV and its density.
        sublattices: ``[2, num, sites of the cell]``, the ordered moment of each site in both
            blocks, in the unit of "magnetization"; None if nothing had to be simulated.  It is NaN
            where a folder holds runs that did not measure it.
        sublattice_errors: its standard errors.
    """

    transition: Transition
    kind: expectations.Kind
    reason: str
    temperatures: np.ndarray
    values: dict[str, np.ndarray]
    errors: dict[str, np.ndarray]
    histogram: np.ndarray | None = None
    sublattices: np.ndarray | None = None
    sublattice_errors: np.ndarray | None = None


@blas.single_threaded()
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
    """Finds the temperature at which a crystal orders, by Monte Carlo simulations of two blocks.

    `scan_transition` also returns the kind of the transition and curves against temperature.

    Args:
        crystal: the spins and their couplings.
        key: random key.
        sites: of the smaller block, as nearly as can be.  The larger one is twice as long.
        measurements: of each replica at each temperature around the transition.
        replicas: independent runs at each of these temperatures.
        num: number of these temperatures.
        width: how far they reach to either side, as a share of the one in the middle.

    Raises:
        ValueError: if a number is too small, or if no transition is found.

    Warns:
        UserWarning: if the temperature is not that of long-range order, as the 0 K of an isotropic
            layer, or if runs are so short that they depend on their start.

    Example:
        >>> import dataclasses
        >>> from gossamer.physics.spins.crystals import Shell, transition_temperature, with_shells
        >>> layer = dataclasses.replace(with_shells("square", [Shell(1.0)]), ising=True)
        >>> quick = {"sites": 16, "measurements": 100, "replicas": 2, "num": 5}
        >>> transition = transition_temperature(layer, key=jax.random.key(0), **quick)
        >>> transition.temperature, transition.error  # K; Onsager's exact value is 26.3 K
    """
    remedy = "`mean_field` is an estimate that can be differentiated."
    require_concrete("transition_temperature", vars(crystal), width, key, remedy=remedy)
    scan = scan_transition(
        crystal, key=key, sites=sites, measurements=measurements, replicas=replicas, num=num,
        width=width,
    )  # fmt: skip
    if scan.kind == "unknown":
        raise ValueError(f"{scan.reason}.")
    if scan.kind not in ("continuous", "first order"):
        user_warnings.warn(f"{scan.reason}.")
    return scan.transition


@locks.holding("folder")
@blas.single_threaded()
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
    share: Callable[[float], None] | None = None,
) -> Scan:
    """Finds the transition of a crystal and its kind, with curves of order against temperature.

    Args:
        crystal: the spins and their couplings.
        key: random key.
        sites: of the smaller block, as nearly as can be.  The larger one is twice as long.
        measurements: of each replica at each temperature around the transition; the scans over all
            temperatures take half as many.
        replicas: independent runs at each temperature around the transition.
        num: number of temperatures around the transition.
        width: how far they reach to either side, as a share of the one in the middle.
        folder: keeps the runs.  The same call resumes from it, with bit-identical results.
        progress: is called with the title of a run, its steps so far and its steps in all.  It may
            raise an exception to stop the scan.
        share: is called before that with the share of the whole scan that is done.  It falls back
            whenever the search needs one more window of temperatures.

    Warns:
        UserWarning: if runs are so short that they depend on their start, if a layer is nearly
            isotropic, or if frustration makes the temperature depend on the blocks.

    Example:
        An isotropic layer cannot order, and needs no simulation.  With ``axis=0.1`` it does order,
        and ``scan.values["specific_heat"]`` holds curves at ``scan.temperatures``.

        >>> from gossamer.physics.spins.crystals import Shell, scan_transition, with_shells
        >>> layer = with_shells("square", [Shell(1.0)], axis=0.0)
        >>> scan = scan_transition(layer, key=jax.random.key(0))
        >>> scan.kind, scan.transition.temperature
        ('none', 0.0)
        >>> print(scan.reason)
        isotropic spins of a layer have no magnetic order at any temperature above zero ...
    """
    remedy = "`mean_field` is an estimate that can be differentiated."
    require_concrete("scan_transition", vars(crystal), width, key, remedy=remedy)
    check_counts(sites=sites, measurements=measurements, replicas=replicas, num=num)
    if not 0 < width < 1:
        raise ValueError(f"`width` must be between 0 and 1, got {width}.")
    given_period = find_period(crystal)  # in the user's cell, for the result
    if reason := expectations.explain_disorder(isolate(crystal)):
        empty, no_sizes = np.zeros((2, 0)), ((0, 0, 0), (0, 0, 0))
        at_zero = Transition(0.0, 0.0, given_period, no_sizes, empty[0], empty, empty)
        return Scan(at_zero, "none", reason, empty[0], {}, {})

    given_cell = crystal.cell
    crystal, lengths = reduce_cell(crystal)
    folder = None if folder is None else Path(folder)
    period, small = _choose_block(crystal, sites, lengths, folder)
    large = _double(crystal, small)

    # An anisotropy holds the order of a block only if it exceeds kT for all its spins together.
    # Modes whose energies differ by less, relatively, than these tolerances are degenerate.
    tolerance = FREE / (np.prod(small) * len(crystal.positions))
    large_tolerance = max(_FREE_LARGE / (np.prod(large) * len(crystal.positions)), EQUAL)
    is_held = expectations.count_directions(crystal, small, tolerance) == 1
    directions = expectations.count_directions(crystal, large, large_tolerance)
    is_plane, is_isotropic = directions == 2, directions == 3
    if is_isotropic:
        user_warnings.warn(f"{_NEARLY_ISOTROPIC}.")
    if not all(crystal.dimensions):  # A layer orders only along its easy axis or in its easy plane.
        tolerance = large_tolerance if is_plane else EQUAL
    blocks = prepare(crystal, period, (small, large), tolerance)

    # The survey and the wide scan simulate as many states (temperatures times replicas) as a
    # window does, so that one compiled program for each block serves all stages.
    num_states = max(num * replicas, 10)
    wide_replicas = max(replicas // 2, 1)
    wide_measurements = max(measurements // 2, LEAST["measurements"])
    small_sites, large_sites = (len(block.ordered) for block in blocks)
    of_window = (small_sites + large_sites) * count_steps(measurements)
    of_scans = (2 * small_sites + large_sites) * count_steps(wide_measurements)
    work = Work(share or (lambda _: None), planned=of_scans + of_window)
    runner = Runner(key, folder, progress, work)
    hottest = expectations.upper_bound(crystal)

    lowest_modes = find_order(crystal, large, within=tolerance)
    is_degenerate = is_too_degenerate(lowest_modes, large) or has_flat_plane(crystal)
    if is_degenerate and not blocks[0].is_polarized:
        falling = hottest * np.geomspace(*_SURVEY, cooling.STAGES)[::-1]
        per_stage = max(measurements // _COOLING, LEAST["measurements"])
        of_cooling = cooling.STAGES * (small_sites + large_sites) * count_steps(per_stage)
        work.planned = of_cooling
        cooled = [cooling.cool(runner, block, falling, per_stage) for block in blocks]
        coldest = [runs[-1] for runs in cooled]
        selected = cooling.find_selected_order(crystal, *coldest)
        if selected is None:
            finding = searches.NOTHING._replace(reason=_explain_liquid(crystal, falling[-1]))
            stages = [list(runs) for runs in zip(*cooled, strict=True)]
            return _summarize(crystal, finding, stages, given_period)
        blocks = [adopt_order(crystal, run, selected) for run in coldest]
        given_period = _express_period(selected, crystal, small, given_cell)
        of_scans += of_cooling
        work.planned = of_scans + of_window

    kind = "Kosterlitz-Thouless" if is_plane else expectations.expected_kind(crystal, blocks[0])
    grid = hottest * np.geomspace(*_SURVEY, num_states)
    survey = runner.run("survey", blocks[0], grid, 1, wide_measurements)
    center = searches.locate(survey, kind, is_held)

    grid = center * np.linspace(*_WIDE, num_states // wide_replicas)
    wide = [runner.run("wide", block, grid, wide_replicas, wide_measurements) for block in blocks]
    center = searches.locate(wide[1], kind, is_held)
    history = [wide]  # the runs of the smaller and the larger block, stage by stage

    def run_window(center: float, width: float, start: np.ndarray | None = None) -> list[Run]:
        """Simulates both blocks around `center` in K, the larger one from the spins `start`."""
        name, work.planned = f"window-{len(history)}", of_scans + len(history) * of_window
        temperatures = center * np.linspace(1 - width, 1 + width, num)
        runs = [
            runner.run(name, block, temperatures, replicas, measurements, spins)
            for block, spins in zip(blocks, (None, start), strict=True)
        ]
        history.append(runs)
        return runs

    if kind == "crossover":
        finding = searches.find_crossover(run_window, center, width)
    elif kind == "Kosterlitz-Thouless":
        finding = searches.find_unbinding(run_window, center, width)
    else:  # An isotropic layer is not expected to order: it gets a single window.
        finding = searches.find_ordering(run_window, center, width, 1 if is_isotropic else ATTEMPTS)
        if not is_held:
            finding = finding._replace(reason=_WEAK_AXIS_REASONS.get(finding.kind, finding.reason))
    return _summarize(crystal, finding, history, given_period)


def choose_size(
    crystal: Crystal,
    period: Sequence[int],
    sites: int,
    lengths: np.ndarray,
    *,
    nearest: bool = False,
) -> tuple[int, int, int]:
    """Chooses the cells of the smallest compact block that has `sites` and holds whole periods.

    A block is compact if its sides are equally long as fluctuations see them.  Layers that are
    hardly coupled would need blocks too wide to compute: these end at `ROOM` times `sites`.

    Args:
        crystal: in reduced cells, see `order.reduce_cell`.
        period: cells along each lattice vector after which the order repeats.
        sites: least number of sites.
        lengths: ``[3]``, of the lattice vectors, divided by the root of the spin stiffness.
        nearest: whether a compact block with fewer sites is taken, if it is nearer by their ratio.
    """
    grows = np.array(crystal.dimensions)
    # Sides grow by whole periods, or by two cells: even sides need fewer colors in a sweep.
    step = np.where(grows & (np.array(period) == 1), 2, period)
    lengths = step * lengths
    reach = np.abs([bond.cell for bond in (*crystal.bonds, *crystal.biquadratic)]).max(0)
    least_steps, size = reach // step + 1, step  # no site sees its own image
    smaller = None  # the last compact size
    # Try, in ascending order, every length that a side of up to 63 steps can have.
    for side in np.unique(np.outer(lengths[grows], np.arange(1, 64))):
        size = np.where(
            grows, np.maximum(np.round(side / lengths), least_steps).astype(int) * step, 1
        )
        num_sites = size.prod() * len(crystal.positions)
        is_compact = side >= (least_steps * lengths)[grows].max()
        if num_sites >= sites and (is_compact or num_sites >= ROOM * sites):
            break
        smaller = size if is_compact else smaller
    if nearest and smaller is not None:
        is_nearer = size.prod() * smaller.prod() * len(crystal.positions) ** 2 > sites**2
        size = smaller if is_nearer else size
    return int(size[0]), int(size[1]), int(size[2])


def _choose_block(
    crystal: Crystal, sites: int, lengths: np.ndarray, folder: Path | None
) -> tuple[tuple[int, int, int], tuple[int, int, int]]:
    """Chooses the period of the order and the size of the smaller block, in cells.

    A run in `folder` that an earlier release has begun keeps its blocks.
    """
    period = find_period(crystal)
    size = choose_size(crystal, period, sites, lengths, nearest=True)
    if folder is None or has_begun(folder, "survey", size):
        return period, size
    earlier_period = find_coarse_period(crystal)
    for nearest in False, True:
        earlier_size = choose_size(crystal, earlier_period, sites, lengths, nearest=nearest)
        if not has_begun(folder, "survey", earlier_size):
            continue
        if np.any(np.mod(earlier_size, period)):
            user_warnings.warn(
                f"the run in {folder} continues with blocks of {earlier_size} cells, which do not "
                f"fit the order's period of {period}. Use a new folder for blocks that do."
            )
        return earlier_period, earlier_size
    return period, size


def _double(crystal: Crystal, size: Sequence[int]) -> tuple[int, int, int]:
    """Doubles the size of a block in each direction in which the couplings go on."""
    i, j, k = (2 * n if goes_on else n for n, goes_on in zip(size, crystal.dimensions, strict=True))
    return i, j, k


def _express_period(
    order: Order, crystal: Crystal, size: Sequence[int], cell: np.ndarray
) -> tuple[int, int, int]:
    """Expresses the period of the first mode of a block of `size` cells in another `cell`."""
    vectors = order.vectors @ np.linalg.inv(crystal.cell).T @ cell.T
    common = [int(np.lcm.reduce(size))] * 3  # a block that holds the mode in any cell
    i, j, k = list_periods(order._replace(vectors=vectors), common)[0].tolist()
    return i, j, k


def _explain_liquid(crystal: Crystal, coldest: float) -> str:
    """Says that blocks with degenerate modes did not order down to the `coldest` temperature, K."""
    degeneracy = "the modes of lowest energy are degenerate along lines or surfaces of wave vectors"
    if has_flat_band(crystal):
        degeneracy = frustration.FLAT_BAND
    elif has_flat_plane(crystal):
        degeneracy = frustration.FLAT_PLANE
    return (
        f"{degeneracy}. Blocks that were cooled to {coldest:.3g} K show no clear Bragg peak; order "
        "of another kind, such as nematic order, would show only in the specific heat"
    )


def _summarize(
    crystal: Crystal,
    finding: searches.Finding,
    history: list[list[Run]],
    period: tuple[int, int, int],
) -> Scan:
    """Joins the runs of all stages into a `Scan`, and warns if they may not be in equilibrium."""
    (temperatures, small), (_, large) = map(join, zip(*history, strict=True))
    values, errors = (
        {name: np.array([small[name][row], large[name][row]]) for name in small} for row in (0, 1)
    )
    sublattices, sublattice_errors = values.pop("sublattices"), errors.pop("sublattices")
    last = history[-1]
    sizes = last[0].supercell.size, last[1].supercell.size
    cumulants, cumulant_errors, times = np.stack([average(run)["binder"] for run in last], 1)
    reason = finding.reason or _REASONS.get(finding.kind) or (
        f"the order parameters of blocks of {sizes[0]} and {sizes[1]} cells show no common "
        f"transition; the specific heat is largest near "
        f"{temperatures[np.argmax(values['specific_heat'][1])]:.3g} K"
    )  # fmt: skip
    if finding.kind == "unknown":
        if cause := frustration.explain_frustration(crystal):
            reason += f". {cause}. If it does order, more `sites` or `measurements` may show it"
        elif not finding.reason:
            reason += ". Give more `sites` or `measurements`"
    elif doubt := frustration.doubt_blocks(crystal, sizes[0]):
        user_warnings.warn(f"{doubt}.")

    num_measurements = last[0].order[0].size  # at one temperature, of all replicas
    autocorrelation_time = times.max()  # in measurements; a sample is independent after twice that
    is_short = num_measurements < 2 * INDEPENDENT * autocorrelation_time
    # Two phases take turns slowly however long a run is; their error comes from the replicas.
    if is_short and finding.kind not in ("first order", "unknown"):
        user_warnings.warn(
            f"the order remembers {autocorrelation_time:.0f} of {num_measurements} measurements: "
            "the temperature may be off by more than its error. Give more `measurements`."
        )
    dipoles, temperature = last[1].supercell.tables.dipoles, last[1].temperatures.mean()
    if dipoles is not None and dipoles.shift > _STIFF_DIPOLES * BOLTZMANN * temperature:
        user_warnings.warn(
            "the dipoles are stronger than kT and let the spins move only slowly: the temperature "
            "may be far too high. Compare with ten times the `measurements`."
        )
    transition = Transition(
        finding.temperature, finding.error, period, sizes, last[0].temperatures, cumulants,
        cumulant_errors,
    )  # fmt: skip
    return Scan(
        transition, finding.kind, reason, temperatures, values, errors, finding.histogram,
        sublattices, sublattice_errors,
    )  # fmt: skip
