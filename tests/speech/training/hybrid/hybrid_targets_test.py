"""Targets of a flat start on tones whose bounds are known."""

import numpy as np
import pytest
from rich.console import Console

from gossamer.speech.config.hybrid import HybridRun
from gossamer.speech.corpora.corpus import Utterance, Utterances
from gossamer.speech.graphs import lexicon
from gossamer.speech.graphs.hmm import tying
from gossamer.speech.graphs.hmm.alignment import Alignment
from gossamer.speech.training.hybrid import hybrid_targets

PITCHES = {"a": 400, "b": 1800}
TEXTS = ["ab", "ba", "a", "b", "aba", "bab", "ab", "ba"]


def speak(text, generator):
    """A tone for each letter, of 0.2 to 0.4 s, and where they end in frames of 20 ms."""
    lengths = generator.integers(10, 20, len(text)) * 160
    tones = [
        0.3 * np.sin(2 * np.pi * PITCHES[letter] * np.arange(length) / 8000)
        for letter, length in zip(text, lengths, strict=True)
    ]
    sound = np.concatenate([np.zeros(800), *tones, np.zeros(800)])
    sound += generator.normal(scale=1e-3, size=len(sound))
    return sound.astype(np.float32), 5 + np.cumsum(lengths) // 160


@pytest.fixture(scope="module")
def spoken():
    generator = np.random.default_rng(0)
    sounds, ends = zip(*(speak(text, generator) for text in TEXTS), strict=True)
    rows = [Utterance(text, text, x, 8000) for text, x in zip(TEXTS, sounds, strict=True)]
    return Utterances.of(rows), ends


@pytest.mark.slow
@pytest.mark.parametrize("number", [8, 3])
def test_a_flat_start_finds_the_bounds_in_all_recordings(spoken, number):
    utterances, ends = spoken
    config = HybridRun(states=1, pdfs=5, rounds=4, flat_recordings=number)
    known = lexicon.graphemic(TEXTS)
    found = hybrid_targets.start_flat(config, utterances, known, Console(quiet=True))
    for text, frames, bounds in zip(TEXTS, found.targets, ends, strict=True):
        assert frames is not None
        letters = {x: set(tying.leaves(found.tying.trees[x][0])) for x in "ab"}
        middles = (np.array([5, *bounds[:-1]]) + bounds) // 2
        for letter, middle in zip(text, middles, strict=True):
            assert frames[middle] in letters[letter]


def test_statistics_are_those_of_the_frames_of_each_context():
    known = lexicon.graphemic(["ab", "ba"])
    graphs = hybrid_targets.build_graphs(tying.monophones("ab", states=1), ["ab", "ba"], known)
    generator = np.random.default_rng(0)
    features = [generator.normal(size=(6, 2)).astype(np.float32) for _ in range(3)]
    paths = [Alignment(np.sort(generator.integers(0, 4, 6)), 0.0) for _ in range(2)]
    found = hybrid_targets.gather(features, [*graphs, graphs[0]], [*paths, None])
    rows = [
        (graph.contexts[state], frame)
        for x, graph, path in zip(features, graphs, paths, strict=False)
        for state, frame in zip(path.states, x, strict=True)
    ]
    assert found.keys() == {context for context, _ in rows}
    for context, moments in found.items():
        frames = np.array([frame for other, frame in rows if other == context], float)
        assert moments.number == len(frames)
        np.testing.assert_allclose(moments.total, frames.sum(axis=0), atol=1e-12)
        np.testing.assert_allclose(moments.squares, (frames**2).sum(axis=0), atol=1e-12)
