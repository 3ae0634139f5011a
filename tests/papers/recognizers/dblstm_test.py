"""The frames of the DBLSTM's experiments, and how they are trained on and scored."""

import sys

import numpy as np
import pytest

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


@pytest.fixture(scope="module")
def aligned():
    """24 recordings of unequal lengths, whose frames hold their positions."""
    data = dblstm.AlignedSpeech.__new__(dblstm.AlignedSpeech)
    frames = make_frames(*range(10, 34))
    parts = [frames.recordings == index for index in range(24)]
    data._by_index = dict(enumerate((frames.features[x], frames.targets[x]) for x in parts))
    return data


def test_one_draw_of_indices_gives_the_segments_of_a_draw_in_each_step(aligned):
    indices = np.array([3, 20, 7])
    generator, frames = np.random.default_rng(0), aligned.frames_of(indices)
    starts = [generator.integers(len(frames.targets) - 20, size=3) for _ in range(5)]
    expected = frames.targets[np.add.outer(starts, np.arange(21))]
    draws = aligned.draw(indices, np.random.default_rng(0), 5, 3)
    features, targets = dblstm.take_segments(aligned.on_device(), *draws)
    np.testing.assert_array_equal(targets, expected)
    np.testing.assert_array_equal(features[..., 0], expected)
