"""Mixing matrices as weighted permutations, and topologies as periodic sequences of them.

Every doubly stochastic matrix is a convex combination of permutation matrices, W = sum_k w_k P_k
(Birkhoff's theorem), and a permutation is what a network moves in one step: a message that every
learner sends and receives.  A `Topology` therefore holds pairs (permutation, weight); the dense
matrix and the communication between devices both follow from them.  A topology that changes with
time is a periodic sequence of such mixtures.

The decomposition is not unique.  This one is greedy: it takes the permutation whose smallest entry
in what remains of W is largest, with that entry as its weight, and subtracts it.  Each subtraction
clears an entry, and so leads to a face of lower dimension of the Birkhoff polytope; an n x n matrix
thus needs at most (n - 1)^2 + 1 terms.  A matrix that is a disjoint union of k permutations of one
weight, like those of most communication graphs, needs k.

An `Exchange` is one pair (permutation, weight), and a mixing is the tuple of the exchanges that add
up to one W.

References:
    G. Birkhoff, "Tres observaciones sobre el algebra lineal", 1946.
    F. Dufossé, B. Uçar, "Notes on Birkhoff-von Neumann decomposition of doubly stochastic
        matrices", 2016, Linear Algebra and its Applications 497.
"""

import dataclasses
import math
import operator
from typing import NamedTuple

import numpy as np
from scipy.sparse import csgraph, csr_array

_NEGLIGIBLE = 1e-14  # What is left of an entry after subtractions in float64.


def decompose(matrix: np.ndarray) -> list[tuple[tuple[int, ...], float]]:
    """Writes a doubly stochastic matrix as a convex combination of permutations.

    Args:
        matrix: [n, n], entries at least 0, rows and columns summing to 1.

    Returns:
        Pairs (sources, weight), the weights falling and summing to 1: row i of the permutation
        matrix has its one in column ``sources[i]``.

    Example:
        >>> from gossamer.core.gossip.mixing_matrix import decompose
        >>> decompose(np.array([[0.75, 0.25], [0.25, 0.75]]))
        [((0, 1), 0.75), ((1, 0), 0.25)]
    """
    remainder = np.array(matrix, np.float64)
    _check_doubly_stochastic(remainder)
    rows = np.arange(len(remainder))
    terms = []
    while (sources := _find_bottleneck_permutation(remainder)) is not None:
        weight = remainder[rows, sources].min()
        remainder[rows, sources] -= weight
        remainder[remainder < _NEGLIGIBLE] = 0.0
        terms.append((tuple(sources.tolist()), float(weight)))
    total = math.fsum(weight for _, weight in terms)
    # Digits beyond the 15th are rounding error. Without them, equal weights compare equal, so
    # gossip can add their messages before it multiplies.
    return [(sources, round(weight / total, 15)) for sources, weight in terms]


def _find_bottleneck_permutation(matrix: np.ndarray) -> np.ndarray | None:
    """Finds the permutation whose smallest matrix entry is largest, by binary search.

    Returns each row's column, shape [n], or None if every permutation contains a zero.
    """
    thresholds = np.unique(matrix[matrix > 0.0])
    best, low, high = None, 0, len(thresholds)
    # Find the highest threshold at which the entries that reach it still hold a perfect matching.
    while low < high:
        middle = (low + high) // 2
        allowed = csr_array(matrix >= thresholds[middle])
        columns = csgraph.maximum_bipartite_matching(allowed, perm_type="column")
        if columns.min() >= 0:  # An unmatched row has -1.
            best, low = columns, middle + 1
        else:
            high = middle
    return best


def _check_doubly_stochastic(matrix: np.ndarray) -> None:
    """Raises unless `matrix` is square and non-negative, and its rows and columns sum to 1."""
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or not matrix.size:
        raise ValueError(f"`matrix` must be square, [n, n] with n >= 1, got shape {matrix.shape}.")
    if not matrix.min() >= 0.0:  # Also refuses NaN.
        raise ValueError(f"`matrix` must have no negative entries, got {matrix.min()}.")
    for axis, name in ((1, "row"), (0, "column")):
        sums = matrix.sum(axis=axis)
        worst = int(np.argmax(np.abs(sums - 1.0)))
        if not math.isclose(sums[worst], 1.0, rel_tol=1e-9):
            raise ValueError(
                "`matrix` must be doubly stochastic, meaning that every row and column sums to 1, "
                f"but {name} {worst} sums to {sums[worst]}. For an undirected graph with vertex "
                "degrees d, you can build a valid matrix by weighting each edge (i, j) with 1 / (1 "
                "+ max(d_i, d_j)) and setting the diagonal so that each row sums to 1."
            )


class Exchange(NamedTuple):
    """One term of a mixing matrix: each learner receives from one source, all at one weight."""

    sources: tuple[int, ...]  # [num_learners]: learner i receives from sources[i]; a permutation
    weight: float  # in (0, 1]


@dataclasses.dataclass(frozen=True)
class Topology:
    """A periodic sequence of doubly stochastic mixing matrices over `num_learners` learners.

    Invariants, checked at construction: the sources of each exchange are a permutation (hence equal
    column and row sums), the weights are positive, and those of one mixing sum to one.  Topologies
    with equal fields compare and hash equal, so one may be a static argument of ``jax.jit``.

    Example:
        >>> from gossamer.core.gossip import Topology
        >>> Topology(3, ((((0, 1, 2), 0.75), ((1, 2, 0), 0.25)),)).matrix()[0].tolist()
        [0.75, 0.25, 0.0]
    """

    num_learners: int  # n >= 1
    mixings: tuple[tuple[Exchange, ...], ...]
    """One sequence of `Exchange` (or plain pairs) for each step of the period."""

    def __post_init__(self):
        """Checks every step, and stores tuples of plain numbers, so that a topology hashes."""
        object.__setattr__(self, "num_learners", check_positive(self.num_learners, "num_learners"))
        if not self.mixings:
            raise ValueError(
                "`mixings` must hold at least one step of gossip averaging, got an empty sequence."
            )
        mixings = tuple(
            tuple(
                Exchange(tuple(operator.index(source) for source in sources), float(weight))
                for sources, weight in mixing
            )
            for mixing in self.mixings
        )
        for step, mixing in enumerate(mixings):
            _check_mixing(mixing, step, self.num_learners)
        object.__setattr__(self, "mixings", mixings)

    @property
    def period(self) -> int:
        """Number of steps after which the matrices repeat."""
        return len(self.mixings)

    def matrix(self, step: int = 0) -> np.ndarray:
        """The dense mixing matrix W of a step.

        Args:
            step: number of the step, from 0; matrices repeat after `period` steps.

        Returns:
            [num_learners, num_learners] float64; row i holds the weights of learner i's average.
        """
        mixing_matrix = np.zeros((self.num_learners, self.num_learners))
        receivers = np.arange(self.num_learners)
        for sources, weight in self.mixings[step % self.period]:
            mixing_matrix[receivers, sources] += weight
        return mixing_matrix

    def spectral_gap(self) -> float:
        """How much of the disagreement one step removes, at worst, averaged over the period.

        With J = 11^T/n, the gap is 1 - ||W_{p-1} ... W_0 - J||_2^(1/p) for period p; for a static
        symmetric W that is 1 minus the second largest absolute eigenvalue.

        Returns:
            A number in [0, 1]: 1 averages exactly within one period, 0 never mixes some learners.
        """
        product = np.eye(self.num_learners)
        for step in range(self.period):
            product = self.matrix(step) @ product
        contraction = np.linalg.norm(product - 1.0 / self.num_learners, ord=2)
        if contraction < 1e-12:  # Rounding: the p-th root would blow up an exact zero.
            return 1.0
        return float(max(1.0 - contraction ** (1.0 / self.period), 0.0))


def check_positive(value: int, name: str) -> int:
    """Returns `value` as an int; raises an error that names the argument if it is below 1."""
    value = operator.index(value)
    if value < 1:
        raise ValueError(f"`{name}` must be at least 1, got {value}.")
    return value


def _check_mixing(mixing: tuple[Exchange, ...], step: int, num_learners: int) -> None:
    """Raises unless a step consists of permutations with positive weights that add up to 1."""
    for sources, weight in mixing:
        if sorted(sources) != list(range(num_learners)):
            raise ValueError(
                f"`sources` in step {step} of `mixings` must be a permutation of 0 ... "
                f"{num_learners - 1}, got {sources}. Every replica must send and receive exactly "
                "once per exchange, so that the mixing matrix is doubly stochastic."
            )
        if not weight > 0.0:
            raise ValueError(
                f"`weight` in step {step} of `mixings` must be positive, got {weight}. If an "
                "`Exchange` has zero weight, remove it from the step."
            )
    total = math.fsum(weight for _, weight in mixing)
    if not math.isclose(total, 1.0, rel_tol=1e-9):
        raise ValueError(
            f"The weights in step {step} of `mixings` must sum to 1, so that the mixing matrix is "
            f"doubly stochastic; got {total}."
        )
