import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.speech.audio import pauses

RATE = 8000


def test_short_recordings_stay_whole():
    assert pauses.cut(np.ones(RATE), RATE, max_seconds=2.0) == [0, RATE]


def test_cuts_inside_the_pause():
    waveform = np.random.default_rng(0).normal(size=10 * RATE).astype(np.float32)
    waveform[int(4.2 * RATE) : int(4.6 * RATE)] *= 1e-3
    boundaries = pauses.cut(waveform, RATE, max_seconds=6.0)
    assert len(boundaries) == 3
    assert 4.2 * RATE < boundaries[1] < 4.6 * RATE


@pytest.mark.slow
@given(st.integers(1, 60 * RATE), st.floats(0.5, 20.0), st.integers(0, 5))
def test_pieces_cover_the_recording_and_are_short_enough(samples, max_seconds, seed):
    waveform = np.random.default_rng(seed).normal(size=samples).astype(np.float32)
    boundaries = pauses.cut(waveform, RATE, max_seconds=max_seconds)
    pieces = np.diff(boundaries)
    assert boundaries[0] == 0
    assert boundaries[-1] == samples
    assert np.all(pieces > 0)
    assert np.all(pieces <= max_seconds * RATE)


@pytest.mark.slow
@given(st.lists(st.integers(0, 3 * RATE), min_size=1), st.integers(0, 5))
def test_a_recording_that_comes_in_blocks_is_cut_at_the_same_places(sizes, seed):
    waveform = np.random.default_rng(seed).normal(size=sum(sizes)).astype(np.float32)
    blocks = np.split(waveform, np.cumsum(sizes)[:-1])
    pieces = list(pauses.split(blocks, RATE, max_seconds=2.0))
    boundaries = [*(start for start, _ in pieces), len(waveform)]
    assert boundaries == pauses.cut(waveform, RATE, max_seconds=2.0)
    np.testing.assert_array_equal(np.concatenate([piece for _, piece in pieces]), waveform)


def test_a_stream_is_cut_in_pauses_or_when_it_is_twice_too_long():
    waveform = np.random.default_rng(0).normal(size=20 * RATE).astype(np.float32)
    waveform[4 * RATE : 5 * RATE] *= 0.01
    pieces = np.array_split(waveform, 200)
    found = [(start / RATE, np.concatenate(list(part))) for start, part in split_stream(pieces)]
    np.testing.assert_allclose([start for start, _ in found], [0.0, 4.5, 10.5, 16.5], atol=0.11)
    np.testing.assert_array_equal(np.concatenate([part for _, part in found]), waveform)
    assert not list(split_stream([]))


def split_stream(pieces):
    return pauses.split_stream(pieces, RATE, min_seconds=3.0)


def test_refuses_no_length():
    with pytest.raises(ValueError, match="max_seconds"):
        pauses.cut(np.ones(8), RATE, max_seconds=0.0)
