"""Confidences by hand, of likelihoods that are given."""

import numpy as np
import pytest

from gossamer.speech.decoding.confidence import confidences
from gossamer.speech.graphs import decoding_graph, graph_decoding, lexicon, ngram
from gossamer.speech.graphs.hmm import tying


def test_it_is_the_probability_of_the_phones():
    spoken = lexicon.graphemic(["ab", "b"])
    states = tying.monophones(spoken.phones, states=2, silence_states=1)
    graph = decoding_graph.build(spoken, ngram.train(["ab b"], order=2), states)
    pdfs = [states.pdf("SIL", phone, "SIL", state) for phone in "abb" for state in (0, 1)]
    probs = np.full((6, states.num_pdfs), 0.05)
    probs[np.arange(6), pdfs] = [0.8, 0.8, 0.6, 0.6, 0.4, 0.4]
    probs /= probs.sum(axis=1, keepdims=True)
    priors = np.random.default_rng(0).normal(size=states.num_pdfs)
    scores = np.log(probs) - priors
    found = graph_decoding.decode(graph, np.log(probs), acoustic_scale=1.0)
    assert found.text == "ab b"
    other = [states.pdf("SIL", phone, "SIL", 1 - state) for phone in "abb" for state in (0, 1)]
    by_phone = probs[np.arange(6), pdfs] + probs[np.arange(6), other]
    expected = [np.exp(np.log(by_phone[:4]).mean()), np.exp(np.log(by_phone[4:]).mean())]
    assert confidences(graph, found, scores, priors) == pytest.approx(expected, rel=1e-5)
