"""Communication topologies for gossip training.

In one gossip step, each data-parallel replica i replaces its parameters x_i with a weighted average
over itself and its neighbors:

    x_i <- sum_j W_ij x_j.

The mixing matrix W is doubly stochastic, so the mean over all replicas is preserved while the
differences between replicas shrink. Each function in this module returns a `Topology`: a periodic
sequence of mixing matrices, stored as weighted sums of permutations (see `mixing_matrix`).

The table shows how many copies of its parameters a replica sends per step, and how fast n replicas
converge to their mean. A larger spectral gap means faster convergence. For random graphs, "mean
square" bounds the expected fraction of the squared disagreement that remains after a step.

    graph                                 copies sent         spectral gap
    ring                                  2                   (2/3)(1 - cos(2 pi / n)), O(1/n^2)
    torus of side m, n = m^2              4                   (2/5)(1 - cos(2 pi / m)), O(1/n)
    star                                  center n - 1        1/n
    hypercube, exponential; n = 2^m       m                   2/(m + 1)
    random matching, random ring          1, 2                mean square 1/2, 1/3, for every n
    one-peer exponential, n = 2^m         1                   exact after m steps
    Base-(k+1)                            at most k           exact after O(log n / log k) steps
    complete                              n - 1               exact after one step

`mixing_analysis` computes these quantities and the resulting limits on the learning rate.

A permutation is an array `sources`, in which replica i receives from ``sources[i]``. An `Exchange`
is a permutation with its weight, and a mixing is the tuple of the exchanges that add up to one W.

References:
    X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", 2017,
        arXiv:1705.09056.
    B. Ying et al., "Exponential Graph is Provably Efficient for Decentralized Deep Training", 2021,
        arXiv:2110.13363 (exponential graphs).
    Y. Takezawa et al., "Beyond Exponential Graph: Communication-Efficient Topologies for
        Decentralized Learning via Finite-time Convergence", 2023, arXiv:2305.11420 (Base-(k+1)).
"""

from collections.abc import Iterable

import numpy as np

from .base_graph import build_matrices
from .mixing_matrix import Exchange, Topology, check_positive, decompose


def from_matrix(matrix: np.ndarray) -> Topology:
    """Builds a topology from a custom mixing matrix, or from a periodic sequence of matrices.

    The number of messages that a replica sends per step equals the largest number of neighbors of
    any replica (see `messages`). A matrix whose columns sum to 1 but whose rows do not raises a
    ``ValueError``; use push-sum for such a matrix.

    Args:
        matrix: a doubly stochastic matrix of shape [n, n], or a stack of shape [period, n, n].
            Entry (i, j) is the weight that replica i assigns to the parameters of replica j.

    Returns:
        A topology whose mixing matrices equal `matrix` to within about 1e-13.

    Example:
        >>> from gossamer import topology
        >>> topology.from_matrix(np.array([[0.9, 0.1], [0.1, 0.9]])).mixings[0][1]
        Exchange(sources=(1, 0), weight=0.1)
    """
    matrix = np.asarray(matrix, np.float64)
    matrices = matrix if matrix.ndim == 3 else matrix[None]
    mixings = tuple(tuple(Exchange(*term) for term in terms) for terms in map(decompose, matrices))
    return Topology(matrices.shape[-1], mixings)


def ring(num_learners: int) -> Topology:
    """Builds a ring, in which each replica averages its parameters with its two neighbors.

    A replica and its *distinct* neighbors have equal mixing weights: 1/3 for n >= 3 replicas, and
    1/2 for two replicas. A single replica keeps its parameters unchanged. For n >= 3, the
    eigenvalues of the mixing matrix are (1 + 2 cos(2 pi k / n)) / 3; the smallest is -1/3 for even
    n.

    Returns:
        A static topology (period 1). With up to 3 replicas, one step computes the exact mean.

    Example:
        >>> from gossamer import topology
        >>> round(topology.ring(8).spectral_gap(), 5)
        0.19526
    """
    learners = np.arange(check_positive(num_learners, "num_learners"))
    return _static(np.roll(learners, shift) for shift in (0, 1, -1))  # self, left, right


def torus(rows: int, columns: int) -> Topology:
    """Builds a 2D grid with wraparound, in which each replica averages with its four neighbors.

    Replica ``r * columns + c`` is in row r and column c. A replica and its neighbors each have
    mixing weight 1/5. If a side has length 1 or 2, duplicate neighbors count only once, as in
    `ring`. If both sides have length 3 or more, the eigenvalues of the mixing matrix are
    (1 + 2 cos(2 pi a / rows) + 2 cos(2 pi b / columns)) / 5.

    Args:
        rows: the number of grid rows, at least 1.
        columns: the number of grid columns, at least 1. The closer the grid is to a square, the
            faster the replicas converge to their mean.

    Example:
        >>> from gossamer import topology
        >>> round(topology.torus(2, 4).spectral_gap(), 3)
        0.5
    """
    num_learners = check_positive(rows, "rows") * check_positive(columns, "columns")
    grid = np.arange(num_learners).reshape(rows, columns)
    steps = ((0, 0), (1, 0), (-1, 0), (0, 1), (0, -1))
    return _static(np.roll(grid, step, axis=(0, 1)).ravel() for step in steps)


def hypercube(num_learners: int) -> Topology:
    """Builds a hypercube, in which replicas are neighbors if their indices differ in one bit.

    The number of replicas must be a power of two, 2^m. A replica and its m neighbors each have
    mixing weight 1/(m + 1). The eigenvalues of the mixing matrix are 1 - 2 d / (m + 1) for
    d = 0 ... m, with multiplicity (m choose d).

    Example:
        >>> from gossamer import topology
        >>> topology.hypercube(8).matrix()[0].nonzero()[0].tolist()  # learner 0 and its neighbors
        [0, 1, 2, 4]
    """
    num_learners = check_positive(num_learners, "num_learners")
    if num_learners & (num_learners - 1):
        raise ValueError(
            f"`num_learners` for a hypercube must be a power of 2, got {num_learners}; "
            "`exponential` and `base_graph` support any number of replicas."
        )
    learners = np.arange(num_learners)
    return _static([learners, *(learners ^ hop for hop in _powers_of_two_below(num_learners))])


def complete(num_learners: int) -> Topology:
    """Builds the complete graph, in which every step computes the exact mean of all replicas.

    For n replicas, every entry of the mixing matrix is 1/n.

    Example:
        >>> from gossamer import topology
        >>> topology.complete(2).matrix().tolist()
        [[0.5, 0.5], [0.5, 0.5]]
    """
    learners = np.arange(check_positive(num_learners, "num_learners"))
    return _static(np.roll(learners, -shift) for shift in range(num_learners))


def star(num_learners: int) -> Topology:
    """Builds a star, in which every replica communicates only with replica 0.

    In each step, replica 0 computes the mean of all n replicas, and every other replica moves its
    parameters 1/n of the way toward those of replica 0. Replica 0 communicates with one replica at
    a time, so a step needs n - 1 messages.

    The mixing matrix is W = I - L/n, where L is the graph Laplacian. Its eigenvalues are 1, 1 - 1/n
    (with multiplicity n - 2) and 0.

    Example:
        >>> from gossamer import topology
        >>> topology.star(4).matrix()[1].tolist()  # the weights of learner 1
        [0.25, 0.75, 0.0, 0.0]
    """
    n = check_positive(num_learners, "num_learners")
    # W is the mean of n permutations, of which the k-th swaps replicas 0 and k. For n = 3, they are
    # (0, 1, 2), (1, 0, 2) and (2, 1, 0).
    swaps = []
    for k in range(n):
        sources = np.arange(n)
        sources[0], sources[k] = k, 0
        swaps.append(sources)
    return _static(swaps)


def exponential(num_learners: int) -> Topology:
    """Builds the static exponential graph: replica i averages with i + 1, i + 2, i + 4, and so on.

    Indices wrap around, and a replica and its neighbors have equal mixing weights. The mixing
    matrix is not symmetric in general. For n = 2^m replicas, the spectral gap is 2/(m + 1).

    Example:
        >>> from gossamer import topology
        >>> topology.exponential(8).matrix()[1].nonzero()[0].tolist()  # learner 1 and its sources
        [1, 2, 3, 5]
    """
    learners = np.arange(check_positive(num_learners, "num_learners"))
    return _static(np.roll(learners, -hop) for hop in (0, *_powers_of_two_below(num_learners)))


def one_peer_exponential(num_learners: int) -> Topology:
    """Builds a time-varying exponential graph with one neighbor per step.

    In step k of each period, replica i averages its parameters equally with those of replica
    (i + 2^k) mod n. Each replica sends one copy of its parameters per step, half as much as in a
    ring. If the number of replicas n is a power of 2, any log2(n) consecutive steps compute the
    exact mean. `base_graph` reaches the exact mean for any n.

    Returns:
        A topology with period max(1, ceil(log2 n)).

    Example:
        >>> from gossamer import topology
        >>> graph = topology.one_peer_exponential(8)
        >>> graph.period, graph.spectral_gap()  # the exact mean after three steps
        (3, 1.0)
    """
    learners = np.arange(check_positive(num_learners, "num_learners"))
    hops = _powers_of_two_below(num_learners) or [0]
    return _sequence((learners, np.roll(learners, -hop)) for hop in hops)


def base_graph(num_learners: int, num_peers: int = 1) -> Topology:
    """Builds the Base-(k+1) graph, which computes the exact mean of all replicas in one period.

    Args:
        num_learners: the number of data-parallel replicas n, at least 1.
        num_peers: the maximum number k of neighbors that a replica has in one step, at least 1.

    Returns:
        A topology with spectral gap 1, symmetric mixing matrices and a period of at most
        2 log(n) / log(k + 1) + 2 steps.

    Example:
        >>> from gossamer import topology
        >>> [topology.base_graph(n).period for n in (4, 5, 6, 7, 8)]
        [2, 5, 4, 5, 3]
    """
    num_learners = check_positive(num_learners, "num_learners")
    num_peers = check_positive(num_peers, "num_peers")
    return from_matrix(build_matrices(num_learners, num_peers))


def random_ring(num_learners: int, seed: int, period: int = 16) -> Topology:
    """Builds a ring whose replicas are randomly reordered in every step.

    It sends as much data as a fixed ring, but the replicas converge quickly to their mean for any
    number of replicas n. The mixing matrix is W = P^T T P, where T is the matrix of `ring` and P is
    a uniformly random permutation. The second-largest eigenvalue of E[W^T W] is
    (n - 3) / (3 (n - 1)) < 1/3, compared with 1 - O(1/n^2) for the fixed ring.

    Args:
        num_learners: the number of data-parallel replicas n, at least 1.
        seed: the random seed for the permutations. All processes in a training run must use the
            same seed.
        period: the number of random rings to draw before the sequence repeats. All of them are
            compiled into the training step, so compilation time grows with `period`.

    Example:
        >>> from gossamer import topology
        >>> shuffled, fixed = topology.random_ring(32, seed=0), topology.ring(32)
        >>> shuffled.spectral_gap() > 10 * fixed.spectral_gap()
        True
    """
    generator = np.random.default_rng(seed)
    mixings = []
    for _ in range(check_positive(period, "period")):
        order = generator.permutation(check_positive(num_learners, "num_learners"))
        # `order` lists the replicas around the ring, and `positions` gives each one's place in it.
        # Rolling `order` moves a neighbor to each place; `positions` sorts those by replica.
        positions = np.argsort(order)
        mixings.append([np.roll(order, shift)[positions] for shift in (0, 1, -1)])
    return _sequence(mixings)


def random_matching(num_learners: int, seed: int, period: int = 16) -> Topology:
    """Builds a topology in which random pairs of replicas average their parameters.

    Each step uses a uniformly random pairing, and each replica sends one copy of its parameters. If
    the number of replicas n is odd, one replica is left unpaired. For the mixing matrix W, the
    second-largest eigenvalue of E[W^T W] is (n - 2) / (2 (n - 1)) for even n, and 1/2 for odd
    n >= 3.

    Args:
        num_learners: the number of data-parallel replicas n, at least 1.
        seed: the random seed for the pairings. All processes in a training run must use the same
            seed.
        period: the number of random pairings to draw before the sequence repeats. All of them are
            compiled into the training step, so compilation time grows with `period`.

    Example:
        >>> from gossamer import topology
        >>> sorted(topology.random_matching(4, seed=0).matrix()[0].tolist())  # itself and one peer
        [0.0, 0.0, 0.5, 0.5]
    """
    generator = np.random.default_rng(seed)
    learners = np.arange(check_positive(num_learners, "num_learners"))
    mixings = []
    for _ in range(check_positive(period, "period")):
        shuffled = generator.permutation(learners)
        first, second = shuffled[0 : num_learners - 1 : 2], shuffled[1::2]
        peers = learners.copy()
        peers[first], peers[second] = second, first
        mixings.append((learners, peers))
    return _sequence(mixings)


def hierarchical(across: Topology, learners_per_node: int) -> Topology:
    """Builds a two-level topology: exact averaging within each node, and gossip between nodes.

    Here a node is a group of m replicas, and replica ``node * m + i`` is the i-th replica of its
    node. After each step, all replicas of a node hold the same average. The mixing matrix is the
    Kronecker product W = T kron 11^T/m, which has the same spectral gap as `across`. Each replica
    receives messages from all m replicas of every neighboring node.

    Args:
        across: the topology that connects the nodes, with mixing matrices T.
        learners_per_node: the number of replicas m in each node, at least 1.

    Example:
        >>> from gossamer import topology
        >>> topology.hierarchical(topology.ring(4), learners_per_node=2).num_learners
        8
    """
    size = check_positive(learners_per_node, "learners_per_node")
    members = np.arange(size)

    def spread(exchange: Exchange) -> list[Exchange]:
        """Expands a permutation of nodes into `size` permutations of replicas, of equal weight.

        Together they bring each replica the parameters of every member of its source node. For two
        nodes of two replicas, the swap (1, 0) becomes (2, 3, 0, 1) and (3, 2, 1, 0).
        """
        first_of_source_node = size * np.array(exchange.sources)[:, None]  # [nodes, 1]
        exchanges = []
        for shift in range(size):  # Member i receives from member (i + shift) % size.
            sources = first_of_source_node + np.roll(members, -shift)  # [nodes, size]
            exchanges.append(Exchange(tuple(sources.ravel().tolist()), exchange.weight / size))
        return exchanges

    mixings = []
    for node_mixing in across.mixings:
        mixings.append(tuple(term for exchange in node_mixing for term in spread(exchange)))
    return Topology(across.num_learners * size, tuple(mixings))


def _static(permutations: Iterable[np.ndarray]) -> Topology:
    """Builds a topology of period 1 that averages uniformly over these permutations."""
    return _sequence([permutations])


def _sequence(steps: Iterable[Iterable[np.ndarray]]) -> Topology:
    """Builds a topology whose steps each average uniformly over their *distinct* permutations.

    In a ring of two, the left and the right neighbor coincide: (0, 1), (1, 0) and (1, 0) give two
    permutations of weight 1/2.
    """
    mixings = []
    for permutations in steps:
        distinct = dict.fromkeys(tuple(sources.tolist()) for sources in permutations)
        mixings.append(tuple(Exchange(sources, 1.0 / len(distinct)) for sources in distinct))
    num_learners = len(mixings[0][0].sources)  # the length of any permutation
    return Topology(num_learners, tuple(mixings))


def _powers_of_two_below(num_learners: int) -> list[int]:
    """The powers of 2 below the number of replicas."""
    return [2**k for k in range(int(num_learners - 1).bit_length())]
