"""What passes over a corpus holds neither all its scores nor all its sound."""

import dataclasses
import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
from rich.console import Console

from gossamer.speech.corpora.corpus import Utterance, Utterances
from gossamer.speech.decoding import word_search
from gossamer.speech.graphs import pronunciations
from gossamer.speech.graphs.hmm import tying
from gossamer.speech.training.hybrid import hybrid_targets

STATES, SAMPLES = 4000, 4000
Search = dataclasses.make_dataclass("Search", ["model", "acoustic_scale"])
STAGES = {
    "frame errors": hybrid_targets.frame_error,
    "alignment": lambda *x: hybrid_targets.find_targets(*x, Console(quiet=True)),
    "tuning": lambda model, rows, _: word_search.tune(
        Search(model, 1), (x.waveform for x in rows), len, [1, 2]
    ),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("stage", STAGES)
def test_ten_times_the_recordings_take_hardly_more_memory(stage, monkeypatch):
    monkeypatch.setattr(hybrid_targets, "ALIGNED_PART", 2)
    monkeypatch.setattr(word_search, "_MOST_SCORES", STATES)
    monkeypatch.setattr(word_search, "decode", lambda search, scores: [None] * len(scores))
    lexicon = pronunciations.load("graphemic", ["yes"], language="en")

    def score(waveforms):
        return [np.zeros((len(x) // 160, STATES), np.float32) for x in waveforms]

    model = SimpleNamespace(
        data=SimpleNamespace(sample_rate=8000),
        tying=tying.monophones(lexicon.phones, states=1),
        log_priors=np.zeros(STATES, np.float32),
        log_likelihoods=score,
        read_parts=score,
    )

    def read(index):
        return Utterance("a", "yes", np.zeros(SAMPLES, np.float32), 8000)

    peaks = []
    for number in 5, 50:
        tracemalloc.start()
        STAGES[stage](model, Utterances(read, np.full(number, 0.5), ("yes",) * number), lexicon)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.25 * peaks[0]
