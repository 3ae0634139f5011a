"""New top layers for the bundled recognizer, on two recordings."""

import dataclasses
import math

import jax
import pytest

from gossamer.benchmarks.analysis import encoded_speech, speech_study
from gossamer.speech.config.hybrid_folder import ENGLISH, PACKED
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import word_search
from gossamer.speech.runtime import packed_hybrid


@pytest.fixture(scope="module")
def recordings():
    return corpus.telephone_prompts().train[:2]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("frames")


@pytest.fixture(scope="module")
def frames(recordings, folder):
    return encoded_speech.cached(ENGLISH, recordings, folder)


@pytest.mark.release
def test_recordings_are_encoded_once_and_others_anew(frames, recordings, folder):
    assert frames.lengths == pytest.approx(50 * recordings.seconds, abs=2)
    assert len(frames.hidden) == len(frames.states) == frames.lengths.sum()
    unreadable = dataclasses.replace(recordings, read=None)
    assert (encoded_speech.cached(ENGLISH, unreadable, folder).hidden == frames.hidden).all()
    with pytest.raises(ValueError, match="A split has no recordings"):
        encoded_speech.cached(ENGLISH, recordings[:0], folder)


@pytest.mark.release
def test_learners_learn_recordings_by_heart(frames, tmp_path):
    search = word_search.open_run(ENGLISH, model=packed_hybrid.read(ENGLISH / PACKED))
    num_states = len(search.model.log_priors)
    config = speech_study.configure("dpsgd", batch=1, rate=1.0, steps=100, seed=0)
    layers = speech_study.train(config, frames, num_states, tmp_path)
    found = speech_study.evaluate(layers, frames, search)
    assert found["loss"] < 0.1
    assert found["wer"] == 0

    def scaled(factor):
        return speech_study.evaluate(jax.tree.map(lambda x: factor * x, layers), frames, search)

    assert scaled(0.0) == {"loss": pytest.approx(math.log(num_states))}
    assert scaled(math.nan) == {}


def test_a_larger_batch_takes_fewer_and_larger_steps():
    config = speech_study.configure("scalecom_65", batch=8, rate=0.5, steps=4096, seed=0)
    assert (config.batch_size, config.steps, config.learning_rate) == (2048, 512, 0.4)


@pytest.mark.parametrize(("batch", "rate"), [(0, 1.0), (11, 1.0), (1, 0.0), (1, math.nan)])
def test_a_run_that_cannot_step_is_refused(batch, rate):
    with pytest.raises(ValueError, match="`batch` must be from 1 to the 10 steps"):
        speech_study.configure("ssgd", batch=batch, rate=rate, steps=10, seed=0)
