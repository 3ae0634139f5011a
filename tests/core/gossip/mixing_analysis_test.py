"""Rates and limits against closed forms and against simulated quadratics."""

import numpy as np
import pytest

from gossamer.core.gossip import mixing_analysis, topology

ORDERS = ("awc", "atc")
GRAPHS = {
    "ring": topology.ring(8),
    "odd ring": topology.ring(5),
    "torus": topology.torus(3, 4),
    "hypercube": topology.hypercube(8),
    "star": topology.star(6),
    "complete": topology.complete(4),
}
CHANGING = {
    "one-peer exponential": topology.one_peer_exponential(6),
    "random ring": topology.random_ring(8, seed=0, period=5),
    "random matching": topology.random_matching(7, seed=0, period=4),
    "base graph": topology.base_graph(6),
    "exponential": topology.exponential(6),
}


def eigenvalues(graph):
    """Ascending; the last is 1."""
    return np.linalg.eigvalsh(graph.matrix())


def step_once(w, x, noise, step_size, order):
    """One step on x^2 / 2 with additive gradient noise."""
    update = -step_size * (x + noise)
    return w @ x + update if order == "awc" else w @ (x + update)


def test_stochasticity():
    push_sum = np.array([[0.5, 0.2], [0.5, 0.8]])
    assert mixing_analysis.is_column_stochastic(push_sum)
    assert not mixing_analysis.is_column_stochastic(push_sum.T)
    assert not mixing_analysis.is_column_stochastic(np.array([[1.5, 0.0], [-0.5, 1.0]]))


def test_symmetry():
    assert all(mixing_analysis.is_symmetric(graph) for graph in GRAPHS.values())
    assert mixing_analysis.is_symmetric(CHANGING["base graph"])
    assert not mixing_analysis.is_symmetric(topology.exponential(8))
    assert mixing_analysis.is_symmetric(topology.exponential(4)) is False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "expected"),
    [
        (topology.ring(8), -1.0 / 3.0),
        (topology.ring(5), (1.0 + 2.0 * np.cos(0.8 * np.pi)) / 3.0),
        (topology.hypercube(8), -0.5),
        (topology.complete(4), 0.0),
        (topology.complete(1), 1.0),
    ],
)
def test_lambda_min(graph, expected):
    assert mixing_analysis.lambda_min(graph) == pytest.approx(expected, rel=1e-12, abs=1e-14)


@pytest.mark.parametrize("num_steps", [1, 4])
def test_contraction_of_static_graphs_is_a_power(num_steps):
    for graph in GRAPHS.values():
        second = np.sort(np.abs(eigenvalues(graph)))[-2]
        found = mixing_analysis.contraction(graph, num_steps, start=3)
        assert found == pytest.approx(second**num_steps, rel=1e-10, abs=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "expected"),
    [
        (topology.one_peer_exponential(8), 3),
        (topology.one_peer_exponential(6), None),
        (topology.base_graph(6), 4),
        (topology.complete(5), 1),
        (topology.ring(3), 1),
        (topology.ring(4), None),
    ],
)
def test_averaging_steps(graph, expected):
    assert mixing_analysis.averaging_steps(graph) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", GRAPHS)
def test_step_size_limits_of_symmetric_graphs(name):
    graph = GRAPHS[name]
    awc = mixing_analysis.step_size_limit(graph, order="awc")
    assert awc == pytest.approx(1.0 + eigenvalues(graph)[0], rel=1e-9)
    assert mixing_analysis.step_size_limit(graph, "atc", curvature=4.0) == pytest.approx(0.5)
    assert mixing_analysis.step_size_limit(graph, curvature=0.1, order="awc") == pytest.approx(
        10.0 * awc
    )


def test_step_size_limit_of_a_circulant_graph():
    """|lambda_k - a h| < 1 for the complex eigenvalues, the discrete Fourier transform of a row."""
    graph = topology.exponential(6)
    modes = np.fft.fft(graph.matrix()[0])
    expected = np.min(modes.real + np.sqrt(1.0 - np.minimum(modes.imag**2, 1.0)))
    assert mixing_analysis.step_size_limit(graph, order="awc") == pytest.approx(expected, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("name", CHANGING)
def test_step_size_limit_parts_decay_from_growth(name, order):
    graph = CHANGING[name]
    limit = mixing_analysis.step_size_limit(graph, order)
    start = np.random.default_rng(0).standard_normal(graph.num_learners)
    sizes = []
    for step_size in (0.98 * limit, 1.02 * limit):
        x = start
        for step in range(200 * graph.period):
            x = step_once(graph.matrix(step), x, 0.0, step_size, order)
        sizes.append(np.linalg.norm(x) / np.linalg.norm(start))
    assert sizes[0] < 0.5
    assert sizes[1] > 2.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda ring: mixing_analysis.lambda_min(topology.exponential(8)), "`topology` must have"),
        (lambda ring: mixing_analysis.contraction(ring, 0), "`num_steps` must be at least 1"),
        (lambda ring: mixing_analysis.step_size_limit(ring, "cta"), '`order` must be "awc" or'),
        (
            lambda ring: mixing_analysis.step_size_limit(ring, curvature=0.0, order="awc"),
            "`curvature` must be",
        ),
    ],
)
def test_bad_arguments_are_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call(topology.ring(8))
