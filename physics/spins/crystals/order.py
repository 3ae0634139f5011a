"""What orders in a crystal: the modes of lowest energy that fit into a periodic block of cells.

With the Fourier transform J(q) of the couplings, ``[3 sites, 3 sites]``, the energy of spins is

    H = - 1/2 sum_q S(q)^* (J(q) + 2 A) S(q),

so that its leading eigenvectors give the first instability of the disordered state:
ferromagnets, antiferromagnets of any period and spirals alike.  J(q) includes dipoles; terms of
fourth order in the spins do not change that instability.

The curvature of the leading eigenvalue around its maximum is the spin stiffness.  The correlation
length in a direction grows as the root of the stiffness there, so a distance divided by that root
is the distance "as fluctuations see it": it is long between layers that are hardly coupled.

References:
    J. M. Luttinger, L. Tisza, "Theory of dipole interaction in crystals", Physical Review 70, 954,
        1946.
"""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ....core.guards import user_warnings
from ....core.kernels import blas
from ...tracing import require_concrete
from ...units import BOLTZMANN
from ..model.applicability import EASY_PLANE
from . import _derivatives, _stiffness
from ._fourier import transform
from ._symmetry import change_cell, free_axes, has_field, isolate
from .crystal import Crystal

EQUAL = 1e-4  # relative difference up to which eigenvalues count as equal
FINEST = 12  # cells of the longest period that is looked for
_ALL_PERIODS = math.lcm(*range(1, FINEST + 1))  # cells that hold each of these periods
ROUNDING = 1e-9  # relative difference of eigenvalues that is safely above float64's error
MOST_MODES = 48  # of an order parameter that has to be cut: the largest star of a wave vector
# Modes times spins that a block may hold.  At 48 bytes each, a few copies stay below 1 GB.
_MOST_AMPLITUDES = 4_000_000


class Order(NamedTuple):
    """The degenerate modes of lowest energy of a crystal, which order at its transition."""

    vectors: np.ndarray  # [modes, 3], q in reciprocal lattice vectors
    shapes: np.ndarray  # [modes, sites, 3], complex, of norm 1
    eigenvalue: float  # the largest one of J(q) + 2 A, meV


def list_cells(size: Sequence[int]) -> np.ndarray:
    """Lists the cells of a block, ``[cells, 3]``, the last lattice vector running fastest."""
    return np.array(list(itertools.product(*map(range, size))))


@blas.single_threaded()
def find_order(crystal: Crystal, size: Sequence[int], *, within: float = EQUAL) -> Order:
    """Finds the magnetic order of a crystal: its modes of lowest energy in a periodic block.

    These are the leading eigenvectors of the Fourier transform of the couplings (Luttinger and
    Tisza), among the wave vectors q that fit into the block.

    Args:
        crystal: the spins and their couplings.
        size: cells of the block along each lattice vector.
        within: relative difference of eigenvalues up to which other modes with the same q belong to
            the order, too.

    Example:
        >>> from gossamer.physics.spins.crystals import Shell, find_order, with_shells
        >>> antiferromagnet = with_shells("square", [Shell(-1.0)], axis=0.1)
        >>> find_order(antiferromagnet, (4, 4, 1)).vectors.tolist()  # a checkerboard
        [[0.5, 0.5, 0.0]]
    """
    remedy = "`mean_field` and `magnon_bands` can be differentiated."
    require_concrete("find_order", vars(crystal), within, remedy=remedy)
    vectors = list_cells(size) / np.array(size)
    matrices = transform(crystal, vectors)
    # Eigenvectors take most of the time, and are needed only for the few q of the lowest energy.
    leading = np.linalg.eigvalsh(matrices)[:, -1]
    largest = float(leading.max())
    is_lowest = leading > largest - EQUAL * abs(largest)
    vectors, (values, states) = vectors[is_lowest], np.linalg.eigh(matrices[is_lowest])
    values, states = values[:, ::-1], states[:, :, ::-1]  # the lowest energy first
    where, which = np.nonzero(values > largest - within * abs(largest))
    shapes = states[where, :, which].reshape(len(where), len(crystal.positions), 3)
    return Order(vectors[where], shapes, largest)


def has_flat_band(crystal: Crystal) -> bool:
    """Tells whether modes of all wave vectors have the lowest energy, as on the kagome lattice."""
    size = _finest_size(crystal)
    return _fills_zone(find_order(crystal, size), size)


def count_frustrated_directions(crystal: Crystal) -> int:
    """Counts the directions in which couplings cancel while another direction stays stiff.

    It is 2 for a stack of kagome layers, and 1 for layers whose couplings to each other cancel.
    """
    stiffnesses = _find_stiffnesses(crystal)
    return 0 if stiffnesses is None else _stiffness.count_frustrated(*stiffnesses)


def has_flat_plane(crystal: Crystal) -> bool:
    """Tells whether frustration makes the lowest band flat in a plane, but not across it."""
    if not all(crystal.dimensions):
        return False
    lowest = np.unique(find_order(crystal, _finest_size(crystal)).vectors, axis=0)
    return len(lowest) >= FINEST**2 and count_frustrated_directions(crystal) == 2


def is_too_degenerate(order: Order, size: Sequence[int]) -> bool:
    """Tells whether the lowest modes of a block are too many to serve as its order parameter.

    A flat band has too many.  Lines and surfaces of minima do only in blocks so large that their
    modes would fill the memory.
    """
    num_modes, num_spins = len(order.vectors), int(np.prod(size)) * order.shapes.shape[1]
    is_large = num_modes > 3 * MOST_MODES and num_modes * num_spins > _MOST_AMPLITUDES
    return is_large or _fills_zone(order, size)


def bound_modes(order: Order, size: Sequence[int], *, always: bool = False) -> Order:
    """Keeps the `MOST_MODES` of the shortest periods, `always` or if there are too many."""
    if not (always or is_too_degenerate(order, size)):
        return order
    kept = np.argsort(list_periods(order, size).prod(1), kind="stable")[:MOST_MODES]
    return order._replace(vectors=order.vectors[kept], shapes=order.shapes[kept])


def list_periods(order: Order, size: Sequence[int]) -> np.ndarray:
    """Lists the cells ``[modes, 3]`` after which each mode of a block of `size` cells repeats."""
    steps = np.round(order.vectors * size).astype(int)
    return np.array(size) // np.gcd(steps, size)


def find_period(crystal: Crystal, *, within: float = EQUAL) -> tuple[int, int, int]:
    """Finds the cells along each lattice vector after which the order repeats, 12 at most.

    Among the modes whose energy is relatively `within` the lowest one, periods that divide 12 are
    preferred, and then small cells.
    """
    steps, leading = _search_waves(crystal)
    is_lowest = leading >= leading.max() - within * abs(leading.max())
    periods = _ALL_PERIODS // np.gcd(steps[is_lowest], _ALL_PERIODS)
    divides = (FINEST % periods == 0).all(1)
    if divides.any() and within >= EQUAL:
        return find_coarse_period(crystal)
    i, j, k = periods[np.lexsort((periods.prod(1), ~divides))[0]].tolist()
    return i, j, k


def find_coarse_period(crystal: Crystal) -> tuple[int, int, int]:
    """Finds the shortest period of the best order among those that fit into 12 cells."""
    size = _finest_size(crystal)
    periods = list_periods(find_order(crystal, size), size)
    shortest = periods[np.argmin(periods.prod(1))]
    return int(shortest[0]), int(shortest[1]), int(shortest[2])


def reduce_cell(crystal: Crystal) -> tuple[Crystal, np.ndarray]:
    """Returns the same crystal in the cell that is most compact to fluctuations.

    Returns:
        The crystal, and ``[3]`` lengths of its lattice vectors as fluctuations see them.
    """
    crystal = isolate(crystal)
    metric = _find_metric(crystal)
    rows = np.eye(3, dtype=int)

    def length(row: np.ndarray) -> float:
        return float(np.sqrt(row @ crystal.cell @ metric @ crystal.cell.T @ row))

    # Shorten each lattice vector by adding or subtracting the others, until none gets shorter.
    going_on = np.flatnonzero(crystal.dimensions)
    is_shortened = True
    while is_shortened:
        is_shortened = False
        for here in going_on:
            others = rows[[there for there in going_on if there != here]]
            for signs in itertools.product((-1, 0, 1), repeat=len(others)):
                candidate = rows[here] + np.array(signs, int) @ others
                if length(candidate) < (1 - EQUAL) * length(rows[here]):
                    rows[here], is_shortened = candidate, True
    cells = np.floor(crystal.positions @ np.linalg.inv(rows) + EQUAL).astype(int)
    reduced = change_cell(crystal, rows, cells * np.array(crystal.dimensions))
    return reduced, np.array([length(row) for row in rows])


@blas.single_threaded()
def mean_field(crystal: Crystal) -> Any:
    """Computes the ordering temperature of a crystal in the mean-field approximation, K.

    It counts the exchange J and the dipoles, but no anisotropy of single sites.  Fluctuations make
    the true temperature lower, most of all in a layer.

    Returns:
        A float, or a JAX scalar under `jax.grad`.  `jax.jit` and `jax.vmap` are not supported.

    Warns:
        UserWarning: for a layer with an easy plane, which has no long-range order.

    Example:
        >>> from gossamer.physics.spins.crystals import Shell, mean_field, with_shells
        >>> round(mean_field(with_shells("square", [Shell(10.0)])), 1)  # 4 J / 3 k
        154.7
    """
    return _derivatives.differentiable("mean_field", _solve_mean_field, crystal)


def coarse_mean_field(crystal: Crystal) -> float:
    """Computes `mean_field` among the orders that fit into 12 cells, as a temperature scale; K."""
    size = _finest_size(crystal)
    vectors = list_cells(size) / np.array(size)
    couplings = transform(crystal, vectors, on_site=False)
    return float(np.linalg.eigvalsh(couplings).max()) / ((1 if crystal.ising else 3) * BOLTZMANN)


def _solve_mean_field(crystal: Crystal) -> tuple[float, _derivatives.Expectation]:
    """Returns the mean-field temperature in K, and the function that has its derivatives."""
    if _is_easy_plane_layer(isolate(crystal)):
        user_warnings.warn(EASY_PLANE)
    steps, leading = _search_waves(crystal, on_site=False)
    vector = steps[np.argmax(leading)] / _ALL_PERIODS
    values, states = np.linalg.eigh(transform(crystal, vector[None], on_site=False)[0])
    is_leading = values >= values[-1] - ROUNDING * abs(values[-1])
    modes = states.T[is_leading].reshape(-1, len(crystal.positions), 3)
    per_kelvin = (1 if crystal.ising else 3) * BOLTZMANN

    def expectation(traced: Crystal) -> Any:
        return _derivatives.expect_exchange(traced, vector, modes) / per_kelvin

    return float(leading.max()) / per_kelvin, expectation


def _is_easy_plane_layer(crystal: Crystal) -> bool:
    """Tells whether a crystal is a layer whose order lies across its one axis of symmetry."""
    axes = free_axes(crystal)
    if sum(crystal.dimensions) != 2 or len(axes) != 1 or has_field(crystal):
        return False
    shapes = find_order(crystal, _finest_size(crystal), within=ROUNDING).shapes
    return bool(np.sum(np.abs(shapes @ axes[0]) ** 2) < len(shapes) / 2)


def _search_waves(crystal: Crystal, *, on_site: bool = True) -> tuple[np.ndarray, np.ndarray]:
    """Evaluates J(q) at wave vectors with periods of up to `FINEST` cells.

    There are 46^3 of them in the bulk. So the whole zone is searched with one period for all axes,
    and mixed periods only around the best wave vector of that search.

    Returns:
        The q ``[num, 3]`` in units of 1 / `_ALL_PERIODS`, and their leading eigenvalues in meV.
    """

    def combine(choices: Sequence[np.ndarray]) -> np.ndarray:
        """All wave vectors with these components along the axes on which couplings go on."""
        pairs = zip(choices, crystal.dimensions, strict=True)
        return np.array(list(itertools.product(*(row if used else [0] for row, used in pairs))))

    def evaluate(steps: np.ndarray) -> np.ndarray:
        batches = np.array_split(steps / _ALL_PERIODS, len(steps) // FINEST**3 + 1)  # for memory
        matrices = (transform(crystal, batch, on_site=on_site) for batch in batches)
        return np.concatenate([np.linalg.eigvalsh(batch)[:, -1] for batch in matrices])

    grids = [np.arange(0, _ALL_PERIODS, _ALL_PERIODS // n) for n in range(1, FINEST + 1)]
    uniform = np.unique(np.concatenate([combine([grid] * 3) for grid in grids]), axis=0)
    uniform = uniform[uniform[:, 0] <= _ALL_PERIODS // 2]  # q and -q have the same eigenvalues
    leading = evaluate(uniform)

    components = np.unique(np.concatenate(grids))
    offsets = np.abs(components - uniform[np.argmax(leading), :, None])
    is_near = np.minimum(offsets, _ALL_PERIODS - offsets) <= _ALL_PERIODS // FINEST
    mixed = combine([components[row] for row in is_near])
    return np.concatenate([uniform, mixed]), np.concatenate([leading, evaluate(mixed)])


def _finest_size(crystal: Crystal) -> list[int]:
    """Returns a size of `FINEST` cells along each lattice vector along which couplings go on."""
    return [FINEST if goes_on else 1 for goes_on in crystal.dimensions]


def _fills_zone(order: Order, size: Sequence[int]) -> bool:
    """Tells whether an order has modes at every wave vector of a block of several cells."""
    return len(np.unique(order.vectors, axis=0)) == int(np.prod(size)) > 1


def _find_metric(crystal: Crystal) -> np.ndarray:
    """Finds the matrix ``[3, 3]`` that gives squared distances as fluctuations see them."""
    if (stiffnesses := _find_stiffnesses(crystal)) is None:
        return np.eye(3)  # Distances are those of space.
    stiffness, unfrustrated = stiffnesses
    # With a single stiff direction a block would be a needle, too thin to hold the frustration
    # across it.  The spins there are strongly correlated all the same, so the bonds give the shape.
    num_frustrated = _stiffness.count_frustrated(stiffness, unfrustrated)
    is_needle = num_frustrated > 0 and sum(crystal.dimensions) - num_frustrated <= 1
    return _stiffness.as_metric(unfrustrated if is_needle else stiffness)


def _find_stiffnesses(crystal: Crystal) -> tuple[np.ndarray, np.ndarray] | None:
    """Finds the stiffness of the order, and that without frustration; None for a flat band."""
    # The energy of dipoles has a kink at q = 0.
    crystal, size = dataclasses.replace(crystal, dipoles=False), _finest_size(crystal)
    order = find_order(crystal, size)
    if _fills_zone(order, size):  # Its curvature is rounding.
        return None
    stiffness = _stiffness.find_stiffness(crystal, np.unique(order.vectors, axis=0))
    return stiffness, _stiffness.find_unfrustrated(crystal)
