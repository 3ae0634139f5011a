"""Messages of irregular graphs: as few as the largest degree, and the same average."""

import numpy as np
import pytest

from gossamer.core import learners
from gossamer.core.gossip import gossip, messages, topology

from .gossip_cases import mix_densely, one_update, random_tree


def metropolis(edges):
    """A doubly stochastic matrix for any undirected graph."""
    degrees = edges.sum(axis=1)
    weights = edges / (1 + np.maximum(degrees[:, None], degrees))
    return weights + np.diag(1 - weights.sum(axis=1))


def draw(kind, n):
    generator, edges = np.random.default_rng(0), np.zeros((n, n))
    for i in range(1, n):
        others = [i - 1] if kind == "path" else [generator.integers(i)]
        others = np.flatnonzero(generator.random(i) < 0.3) if kind == "random" else others
        edges[i, others] = edges[others, i] = 1
    return edges


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["path", "tree", "random"])
@pytest.mark.parametrize("n", [5, 16, 40])
def test_there_are_as_many_as_the_largest_degree(kind, n):
    edges = draw(kind, n)
    matrix = metropolis(edges)
    (mixing,) = topology.from_matrix(matrix).mixings
    found, total = messages.find_messages(mixing), np.zeros((n, n))
    assert len(found) == edges.sum(axis=1).max()
    for sources, weights in found:
        assert sorted(sources) == list(range(n))
        total[np.arange(n), sources] += weights
    # What learners receive from themselves changes nothing.
    np.testing.assert_allclose(total * edges, matrix * edges, atol=1e-12)
    assert not np.any(total * (1 - edges - np.eye(n)))


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "n"), [("vmap", 8), ("shard_map", 8), ("vmap", 16)])
def test_they_average(engine, n):
    graph = topology.from_matrix(metropolis(draw("tree", n)))
    if n == 16:  # Only the larger tree has a message whose weight differs by receiver.
        assert any(len(set(x.weights)) > 1 for x in messages.find_messages(graph.mixings[0]))
    params, updates = random_tree(0, n), random_tree(1, n)
    transform = gossip.mix(graph, order="awc")
    state = learners.replicate(transform.init(params), n)
    found, _ = learners.parallelize(one_update(transform), n, engine=engine)(params, updates, state)
    for name, mixed in mix_densely(graph.matrix(), params).items():
        np.testing.assert_allclose(found[name], mixed + updates[name], rtol=1e-5, atol=1e-6)
