"""Convergence of gossip averaging on a topology, and the stable step sizes.

With J = 11^T/n, the disagreement x - J x is what a product of mixing matrices shrinks.  In training
each step adds new disagreement.  On a quadratic of curvature h, with step size a and gradient noise
of standard deviation s, one coordinate of the n learners follows

    AWC:  x <- W x - a (h x + s xi)          A = W - a h I
    ATC:  x <- W (x - a (h x + s xi))        A = (1 - a h) W

a linear recursion whose stability is that of the product of the A over one
period.  For a static symmetric W of eigenvalues lambda_k this gives closed forms: AWC needs
a h < 1 + lambda_min, ATC a h < 2.

That AWC has the lower limit is a fact about quadratics; the spread of the learners also smooths a
loss that is none.

References:
    S. Boyd et al., "Randomized gossip algorithms", 2006, IEEE Transactions on
        Information Theory 52.
"""

from collections.abc import Sequence

import numpy as np

from .gossip import Order, check_order
from .mixing_matrix import Topology, check_positive

_ROUNDING = 1e-12  # below this a float64 matrix entry or norm counts as zero


def is_column_stochastic(matrix: np.ndarray) -> bool:
    """Whether entries are nonnegative and columns sum to 1 (column stochastic)."""
    return bool(np.min(matrix) >= 0.0 and np.allclose(np.sum(matrix, axis=0), 1.0, rtol=1e-9))


def is_symmetric(topology: Topology) -> bool:
    """Whether the matrix of every step is symmetric, up to rounding."""
    return all(np.allclose(w, w.T, rtol=0.0, atol=_ROUNDING) for w in _matrices(topology))


def lambda_min(topology: Topology) -> float:
    """The smallest eigenvalue of any step's matrix, all of which must be symmetric.

    Returns:
        A number in [-1, 1]; -1/3 for a ring of even n.
    """
    if not is_symmetric(topology):
        raise ValueError(
            "`topology` must have symmetric mixing matrices, because an asymmetric matrix can have "
            "complex eigenvalues. To analyze the stability of an asymmetric topology, use "
            "`step_size_limit`."
        )
    return float(min(np.linalg.eigvalsh(w)[0] for w in _matrices(topology)))


def contraction(topology: Topology, num_steps: int, start: int = 0) -> float:
    """What m steps from t on leave of the disagreement, at worst: ||W_{t+m-1} ... W_t - J||_2."""
    product = np.eye(topology.num_learners)
    for step in range(start, start + check_positive(num_steps, "num_steps")):
        product = topology.matrix(step) @ product
    return float(np.linalg.norm(product - 1.0 / topology.num_learners, ord=2))


def averaging_steps(topology: Topology, start: int = 0) -> int | None:
    """The number of steps, from `start` on, after which all learners hold the exact mean.

    Returns:
        The fewest such steps, at most one period; None if a period does not average exactly.

    Example:
        >>> from gossamer.core.gossip.mixing_analysis import averaging_steps
        >>> [averaging_steps(gossamer.topology.one_peer_exponential(n)) for n in (8, 6)]
        [3, None]
    """
    counts = range(1, topology.period + 1)
    return next((m for m in counts if contraction(topology, m, start) < _ROUNDING), None)


def step_size_limit(topology: Topology, order: Order = "atc", curvature: float = 1.0) -> float:
    """The step size below which gradient descent with gossip is stable on a quadratic.

    Args:
        topology: who averages with whom, symmetric or not, static or changing.
        order: "awc" or "atc", see `gossip.mix`.
        curvature: the largest curvature h > 0 of the quadratic.

    Returns:
        (1 + lambda_min) / h for AWC on a static symmetric topology, 2 / h for ATC.  A changing
        topology is searched in steps of 1/64 for the first instability, so that a narrower window
        of it may go unnoticed.

    Example:
        >>> from gossamer.core.gossip.mixing_analysis import step_size_limit
        >>> round(step_size_limit(gossamer.topology.ring(8), "awc"), 6)
        0.666667
    """
    check_order(order)
    if not curvature > 0.0:
        raise ValueError(f"`curvature` must be positive, got {curvature}.")

    def is_stable(scaled_step):
        return _spectral_radius(_propagators(topology, scaled_step, order)) < 1.0

    grid = np.linspace(0.0, 2.0, 129)  # At a h = 2 the mean itself stops to converge.
    index = next((i for i in range(1, 128) if not is_stable(grid[i])), 128)
    low, high = grid[index - 1], grid[index]
    while high - low > 1e-12:
        middle = 0.5 * (low + high)
        low, high = (middle, high) if is_stable(middle) else (low, middle)
    return float(low / curvature)


def _matrices(topology: Topology) -> list[np.ndarray]:
    return [topology.matrix(step) for step in range(topology.period)]


def _propagators(topology: Topology, scaled_step: float, order: Order) -> list[np.ndarray]:
    """The matrices A of one period, see the head of this file; `scaled_step` is a h."""
    if order == "awc":
        return [w - scaled_step * np.eye(len(w)) for w in _matrices(topology)]
    return [(1.0 - scaled_step) * w for w in _matrices(topology)]


def _spectral_radius(propagators: Sequence[np.ndarray]) -> float:
    """The largest magnitude of an eigenvalue of the product of the matrices of one period."""
    product = np.eye(len(propagators[0]))
    for propagator in propagators:
        product = propagator @ product
    return float(np.abs(np.linalg.eigvals(product)).max())
