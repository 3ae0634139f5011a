"""Alignments against enumeration of every path of small utterances."""

import itertools
import math
import sys

import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.graphs.hmm import alignment
from gossamer.speech.graphs.hmm.alignment import Alignment, Segment
from gossamer.speech.graphs.hmm.state_graph import NO_WORD, build
from gossamer.speech.graphs.hmm.tying import monophones
from gossamer.speech.graphs.lexicon import SILENCE

LEXICON = {"a": [("A",)], "ab": [("A", "B"), ("B",)], "b": [("B",)]}
TYING = monophones("AB", states=2)


def best_path(graph, log_likelihoods):
    """By all sequences of states of that many frames."""
    frames = len(log_likelihoods)
    best = -math.inf, None

    def extend(path, score):
        nonlocal best
        if len(path) == frames:
            if graph.is_last[path[-1]] and score > best[0]:
                best = score, path
            return
        now = len(path)
        state = path[-1]
        options = [(state, math.log(alignment.STAY))]
        options += [
            (other, math.log(1 - alignment.STAY))
            for other in range(len(graph.pdfs))
            if state in graph.predecessors[other]
        ]
        for other, cost in options:
            extend([*path, other], score + cost + log_likelihoods[now, graph.pdfs[other]])

    for first in np.flatnonzero(graph.is_first):
        extend([int(first)], log_likelihoods[0, graph.pdfs[first]])
    return best


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_best_path_is_found(seed):
    generator = np.random.default_rng(seed)
    utterances = [["ab"], ["b", "a"], ["a"]]
    lengths = [7, 6, 3]
    graphs = [build(words, LEXICON, TYING) for words in utterances]
    scores = generator.normal(size=(3, 7, TYING.num_pdfs)).astype(np.float32)
    paddings = np.arange(7)[None] >= np.array(lengths)[:, None]
    found = alignment.align(jnp.asarray(scores), jnp.asarray(paddings, jnp.float32), graphs)
    for one, graph, frames, length in zip(found, graphs, scores, lengths, strict=True):
        score, path = best_path(graph, frames[:length])
        assert one is not None
        np.testing.assert_allclose(one.score, score, rtol=1e-5)
        assert one.states.tolist() == path


@pytest.mark.slow
def test_too_few_frames():
    graph = build(["ab", "ab"], LEXICON, TYING)
    assert graph.num_frames == 4
    scores, paddings = jnp.zeros((2, 4, TYING.num_pdfs)), jnp.array([[0.0] * 4, [0.0] * 3 + [1.0]])
    long_enough, too_short = alignment.align(scores, paddings, [graph, graph])
    assert long_enough is not None
    assert too_short is None


def test_segments_of_phones_and_words():
    graph = build(["b", "a"], LEXICON, TYING)
    phones = [graph.phones[slot].phone for slot in graph.slots]
    b, a = phones.index("B"), phones.index("A")
    path = np.array([0, 0, b, b + 1, b + 1, a, a + 1], np.int32)
    spoken = [graph.contexts[state].phone for state in path]
    assert spoken == [SILENCE, SILENCE, *"BBBAA"]
    found, words = alignment.segments(Alignment(path, 0.0), graph, ["b", "a"], frame_seconds=0.5)
    assert found == [
        Segment(SILENCE, 0.0, 1.0, NO_WORD),
        Segment("B", 1.0, 2.5, 0),
        Segment("A", 2.5, 3.5, 1),
    ]
    assert words == [Segment("b", 1.0, 2.5, 0), Segment("a", 2.5, 3.5, 1)]


def test_the_first_alignment_is_even():
    graph = build(["b", "a"], LEXICON, TYING)
    found = alignment.uniform(graph, 100)
    assert found is not None
    assert len(found.states) == 100
    labels = [graph.contexts[state] for state in found.states]
    runs = [(key, len(list(group))) for key, group in itertools.groupby(labels)]
    assert [context.phone for context, _ in runs] == [SILENCE, *"BBAA", SILENCE]
    assert all(abs(length - 20) <= 1 for context, length in runs if context.phone != SILENCE)
    assert all(abs(length - 10) <= 1 for context, length in runs if context.phone == SILENCE)
    steps = np.flatnonzero(np.diff(found.states))
    for step in steps:  # a path of the graph
        before, after = found.states[step], found.states[step + 1]
        assert before in graph.predecessors[after]
    assert alignment.uniform(graph, 5) is None


@pytest.mark.slow
def test_refusals():
    graph = build(["a"], LEXICON, TYING)
    with pytest.raises(ValueError, match=r"must be .batch, frames, pdfs"):
        alignment.align(jnp.zeros((4, 5)), jnp.zeros(4), [graph])
    with pytest.raises(ValueError, match="one for each of 2"):
        alignment.align(jnp.zeros((2, 4, 5)), jnp.zeros((2, 4)), [graph])
    graph = build(["ab"] * 1000, LEXICON, TYING)
    with pytest.raises(ValueError, match="at most 4096 states"):
        alignment.align_states([np.zeros((4, len(graph.pdfs)))], [graph])


def speak(graph, frames, seed=0, loudness=2):
    """Likelihoods of a recording that takes the frames of each state evenly, with some noise."""
    path = alignment.uniform(graph, frames)
    number = graph.pdfs.max() + 1
    scores = np.random.default_rng(seed).normal(size=(frames, number)).astype(np.float32)
    scores[np.arange(frames), graph.pdfs[path.states]] += loudness
    return scores


@pytest.mark.release
def test_parts_are_followed_like_a_whole():
    graph = build(["ab", "b", "a"] * 30, LEXICON, TYING)
    scores = speak(graph, 2000)
    (expected,) = alignment.align(scores[None], np.zeros((1, 2000)), [graph])
    passed = scores[np.arange(2000), graph.pdfs[expected.states]].sum(dtype=np.float64)
    score = passed + 1999 * math.log(alignment.STAY)  # leaving a state costs as much
    found = alignment.follow(np.array_split(scores, 7), graph)
    np.testing.assert_array_equal(found.states, expected.states)
    np.testing.assert_allclose(found.score, score, rtol=1e-5)
    assert alignment.follow([scores[:50]], graph) is None
    assert alignment.follow([], graph) is None


@pytest.mark.release
def test_graphs_beyond_a_batch_are_aligned():
    graph = build(["ab", "b", "a"] * 200, LEXICON, TYING)
    assert len(graph.pdfs) > alignment.LARGEST
    scores = speak(graph, 4500)
    (found,) = alignment.align(scores[None], np.zeros((1, 4500)), [graph])
    expected = alignment.uniform(graph, 4500).states
    assert np.abs(graph.slots[found.states] - graph.slots[expected]).max() < 30


@pytest.mark.release
def test_a_long_recording_keeps_no_more_than_what_is_open():
    phones = "ABCDEFGH"
    texts = np.random.default_rng(0).choice(list(phones), (200, 4)).tolist()
    words = {"".join(text): [text] for text in texts}
    graph = build(list(words), words, monophones(phones, states=2))
    allocated = []

    def read():
        for part in np.array_split(speak(graph, 9000, loudness=4), 20):
            yield part
            allocated.append(sys.getallocatedblocks())  # two for each frame that is kept

    found = alignment.follow(read(), graph, band=400)
    expected = alignment.uniform(graph, 9000).states
    assert np.mean(found.states == expected) > 0.99
    assert max(allocated) - allocated[0] < 9000
