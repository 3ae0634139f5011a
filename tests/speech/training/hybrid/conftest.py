import numpy as np
import pytest

from gossamer.speech.training.hybrid.phone_graph import WITHIN


@pytest.fixture(scope="session")
def walk():
    """The probabilities of going from each state of a `PhoneGraph` to each other."""

    def find(graph):
        moves = 0.5 * np.eye(len(graph.pdfs))
        for state, junction in enumerate(graph.junctions):
            if junction == WITHIN:
                moves[state, state + 1] += 0.5
            for arc in np.flatnonzero(graph.sources == junction):
                moves[state, graph.targets[arc]] += graph.weights[arc]
        return moves

    return find
