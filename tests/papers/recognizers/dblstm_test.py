"""The frames of the DBLSTM's experiments, and how they are trained on and scored."""

import sys

import numpy as np
import pytest

from gossamer.papers.learners import workers
from gossamer.papers.recognizers import dblstm, four_bit_hybrid_trials
from gossamer.speech.graphs import lexicon


def make_frames(*lengths):
    """Frames whose features and targets are their positions."""
    positions = np.arange(sum(lengths), dtype=np.int32)
    recordings = np.repeat(np.arange(len(lengths)), lengths)
    return dblstm.Frames(np.float32(positions[:, None]), positions, recordings)


def test_segments_are_consecutive_frames_with_their_targets():
    features, targets = make_frames(10, 13).draw_segments(np.random.default_rng(0), 4, 8)
    np.testing.assert_array_equal(features[..., 0], targets)
    np.testing.assert_array_equal(np.diff(targets), np.ones((4, 8, 20)))
    assert set(targets[..., 0].flat) == {0, 1, 2}


def test_each_scored_recording_has_a_row_of_its_own():
    ((features, paddings, targets),) = four_bit_hybrid_trials._pad_recordings(make_frames(3, 2))
    assert targets[:3, :4].tolist() == [[0, 1, 2, -1], [3, 4, -1, -1], [-1] * 4]
    np.testing.assert_array_equal(paddings, targets == dblstm.NO_TARGET)
    np.testing.assert_array_equal(features[..., 0], np.maximum(targets, 0))


@pytest.mark.release
def test_the_frames_get_the_phones_of_the_cmu_dictionary_without_its_package(monkeypatch):
    cmu = lexicon.cmu()
    monkeypatch.setitem(sys.modules, "pocketsphinx", None)
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 2)
    found = dblstm.AlignedSpeech(None).alignment.lexicon.pronunciations
    assert len(found) > 20
    assert dict(found) == {word: cmu[word] for word in found}


@pytest.mark.release
def test_workers_learn_and_a_diverged_run_gets_the_loss_of_a_uniform_guess(monkeypatch):
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 6)
    data = dblstm.AlignedSpeech(None)
    training = workers.Training(workers.Recipe(1, 8, epoch=64), data, 0, is_pilot=False)
    arm, uniform = workers.Arm("fixed ring", 4, 32), np.log(data.alignment.num_pdfs)
    trained, diverged = (training.in_lockstep(arm, rate) for rate in (1.0, 1e4))
    assert trained["mean"] < 0.95 * uniform
    np.testing.assert_array_equal(trained["loss"] > 0, training.split.count_words() > 0)
    assert (diverged["mean"], diverged["converged"]) == (pytest.approx(uniform, abs=1e-4), False)
