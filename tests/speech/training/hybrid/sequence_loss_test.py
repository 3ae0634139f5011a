"""The sum over all paths against their enumeration."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.graphs.hmm import state_graph
from gossamer.speech.graphs.hmm.tying import monophones
from gossamer.speech.training.frame_targets import NO_TARGET
from gossamer.speech.training.hybrid.phone_graph import PhoneGraph, unite
from gossamer.speech.training.hybrid.sequence_loss import PART, log_total, mmi_loss

LEXICON = {"a": [("A",)], "ab": [("A", "B")], "ba": [("B", "A")]}
TYING = monophones("AB", states=2, silence_states=1)


@pytest.fixture(scope="module")
def graph():
    return unite(state_graph.build(text.split(), LEXICON, TYING) for text in ("a ab", "ba", "ba a"))


@pytest.fixture(scope="module")
def scores():
    return np.random.default_rng(0).normal(scale=3, size=(2, 5, TYING.num_pdfs)).astype(np.float32)


@pytest.fixture(scope="module")
def enumerate_paths(graph, walk):
    """Log probability of each sequence of states, without its normalization."""
    moves = walk(graph)

    def find(scores):
        found = {}
        for path in itertools.product(range(len(moves)), repeat=len(scores)):
            weight = graph.first[path[0]] * np.prod(moves[path[:-1], path[1:]])
            if weight > 0:
                emitted = scores[np.arange(len(path)), graph.pdfs[list(path)]]
                found[path] = np.log(weight) + emitted.sum(dtype=np.float64)
        return found

    return find


@pytest.mark.release
def test_the_sum_is_that_of_all_paths(graph, scores, enumerate_paths):
    expected = [np.logaddexp.reduce(list(enumerate_paths(x).values())) for x in scores]
    found = jax.jit(lambda x: log_total(graph, x, jnp.ones(x.shape[:2], bool)))(scores)
    np.testing.assert_allclose(found, expected, rtol=1e-5)


@pytest.mark.release
def test_arcs_may_lead_from_state_to_state(graph, scores, walk):
    moves = walk(graph)
    np.fill_diagonal(moves, moves.diagonal() - 0.5)  # the loops
    targets, sources = np.nonzero(moves.T)
    weights = moves[sources, targets].astype(np.float32)
    states = PhoneGraph(graph.pdfs, graph.first, sources, targets, weights)
    valid = jnp.ones(scores.shape[:2], bool)
    found = log_total(states, jnp.asarray(scores), valid)
    np.testing.assert_allclose(found, log_total(graph, jnp.asarray(scores), valid), rtol=1e-6)


@pytest.mark.slow
def test_frames_without_a_target_are_skipped(graph, scores, enumerate_paths):
    valid = np.array([[False, True, True, False, True], [True, True, False, False, False]])
    found = log_total(graph, jnp.asarray(scores), jnp.asarray(valid))
    for row in range(2):
        expected = np.logaddexp.reduce(list(enumerate_paths(scores[row][valid[row]]).values()))
        assert found[row] == pytest.approx(expected, rel=1e-5)
    nothing = log_total(graph, jnp.asarray(scores), jnp.zeros((2, 5), bool))
    np.testing.assert_array_equal(nothing, 0)


@pytest.mark.release
def test_the_gradient_is_expectation_less_alignment(graph, scores, enumerate_paths):
    targets = np.array([[0, 1, 1, 2, 0], [2, 2, 1, NO_TARGET, NO_TARGET]])
    scale, frames = 0.7, 8
    gradient = jax.jit(jax.grad(lambda x: mmi_loss(graph, x, targets, scale=scale)))(scores)
    expected = np.zeros_like(scores)
    for row, aligned in enumerate(targets):
        length = int(np.sum(aligned != NO_TARGET))
        paths = enumerate_paths(scale * scores[row, :length])
        total = np.logaddexp.reduce(list(paths.values()))
        for path, weight in paths.items():
            for frame, state in enumerate(path):
                expected[row, frame, graph.pdfs[state]] += np.exp(weight - total)
        expected[row, np.arange(length), aligned[:length]] -= 1
    np.testing.assert_allclose(gradient, scale * expected / frames, atol=2e-6)


@pytest.mark.release
def test_a_constant_of_a_frame_changes_nothing(graph, scores):
    targets = np.array([[0, 1, 1, 2, 0], [2, 2, 1, 1, 1]])
    shift = (
        np.random.default_rng(1).normal(size=(2, 5, 1)).repeat(TYING.num_pdfs, 2).astype(np.float32)
    )
    before, after = (mmi_loss(graph, x, targets, scale=0.5) for x in (scores, scores + shift))
    np.testing.assert_allclose(before, after, atol=1e-5)


@pytest.mark.release
def test_long_recordings_are_read_in_parts(graph):
    generator = np.random.default_rng(2)
    scores = generator.normal(size=(2, 2 * PART, TYING.num_pdfs)).astype(np.float32)
    targets = generator.integers(0, TYING.num_pdfs, (2, 2 * PART))
    whole = mmi_loss(graph, jnp.asarray(scores), targets, scale=0.5)
    halves = [
        mmi_loss(graph, jnp.asarray(scores[:, part]), targets[:, part], scale=0.5)
        for part in (slice(PART), slice(PART, None))
    ]
    assert whole == pytest.approx(np.mean(halves), rel=1e-5)
