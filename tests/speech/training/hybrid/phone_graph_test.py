"""The graph of all texts holds each of their paths, as often as they say it."""

import numpy as np
import pytest

from gossamer.speech.graphs.hmm import state_graph
from gossamer.speech.graphs.hmm.tying import monophones
from gossamer.speech.training.hybrid.phone_graph import WITHIN, unite

LEXICON = {"a": [("A",)], "ab": [("A", "B")], "ba": [("B", "A")]}
TYING = monophones("AB", states=2, silence_states=1)


def build(*texts):
    return [state_graph.build(text.split(), LEXICON, TYING) for text in texts]


@pytest.mark.slow
def test_probabilities_sum_to_one(walk):
    graph = unite(build("a ab", "ba", "ba a"))
    np.testing.assert_allclose(walk(graph).sum(axis=1), 1, rtol=1e-6)
    assert (np.diff(graph.targets) >= 0).all()
    assert (np.diff(graph.junctions[graph.junctions != WITHIN]) >= 0).all()


@pytest.mark.slow
def test_an_utterance_is_as_often_in_each_state_at_all_times(walk):
    graph = unite(build("a ab", "ba", "ba a"))
    assert graph.first.sum() == pytest.approx(1)
    np.testing.assert_allclose(graph.first @ walk(graph), graph.first, atol=1e-6)


@pytest.mark.slow
def test_phones_with_the_same_successor_and_states_are_one():
    once, twice = unite(build("a ab")), unite(build("a ab", "a ab"))
    for one, other in zip(once, twice, strict=True):
        np.testing.assert_array_equal(one, other)
    # A before B, silence or A, B before silence; without context, what stands before is the same.
    assert np.sum(unite(build("a ab", "ab", "a a")).junctions != WITHIN) == 5


@pytest.mark.slow
def test_what_is_said_more_often_is_likelier(walk):
    graph = unite(build("ab", "ab", "ba"))
    (silence,) = np.flatnonzero(graph.pdfs == TYING.pdf("SIL", "SIL", "SIL", 0))
    leaving = walk(graph)[silence]
    found = {
        phone: leaving[graph.pdfs == TYING.pdf("SIL", phone, "SIL", 0)].sum() for phone in "AB"
    }
    assert found == {"A": pytest.approx(1 / 3), "B": pytest.approx(1 / 6)}


def test_nothing_is_refused():
    with pytest.raises(ValueError, match="`graphs` must hold"):
        unite([])
