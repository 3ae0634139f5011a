"""Batches for a script: fitted buckets, a device axis, and a position that resumes."""

import itertools

import numpy as np
import pytest

from gossamer import speech
from gossamer.speech.training.batching import fit_bounds

SECONDS = [0.3, 0.35, 0.4, 0.4, 0.9, 1.0, 1.0, 2.5]
TEXTS = ["a", "b", "a b a b a b a b a b a b", "ab", "ba", "bb", "aa", "b a"]


@pytest.fixture
def corpus():
    """Recording i has the constant value (i + 1) / 10."""
    examples = [
        {"speech": np.full(round(8000 * seconds), (i + 1) / 10, np.float32), "text": text}
        for i, (seconds, text) in enumerate(zip(SECONDS, TEXTS, strict=True))
    ]
    return speech.open_data({"train": examples}, source_rate=8000)


def test_an_epoch_has_every_recording_whole_with_its_text_and_index(corpus):
    seen, shapes = set(), set()
    for batch in speech.batches(corpus, batch_size=4, num_devices=2, num_epochs=1):
        assert {x.shape[:2] for x in batch.values()} == {(2, 2)}
        shapes.add(batch["waveform"].shape[-1] / 8000)
        for row in itertools.product(range(2), range(2)):
            index = batch["index"][row]
            samples = batch["waveform"][row][batch["waveform_paddings"][row] == 0]
            np.testing.assert_array_equal(samples, corpus.train[int(index)].waveform)
            assert corpus.vocabulary.decode(batch["labels"][row]) == TEXTS[index]
            seen.add(index)
    assert seen == {*range(len(TEXTS))}
    assert shapes == {0.4, 1.0, 2.5}


def test_a_stored_position_gives_the_same_batches(corpus):
    first, second = (speech.batches(corpus, batch_size=2, speed=(0.9, 1.1)) for _ in range(2))
    for _ in range(5):
        next(first)
    second.set_state(first.get_state())
    for _ in range(5):
        np.testing.assert_equal(next(first), next(second))


def test_long_recordings_are_left_out_only_on_request_and_indices_stay(corpus):
    with pytest.warns(UserWarning, match="Left out 3 of 8"):
        stream = speech.batches(corpus, batch_size=1, max_seconds=0.95, num_epochs=1)
    assert sorted(batch["index"].item() for batch in stream) == [0, 1, 2, 3, 4]


def test_the_second_bound_is_the_one_with_the_least_padding():
    seconds = np.array([1.0] * 10 + [2.0] + [5.0])
    assert fit_bounds(seconds, 2).tolist() == [1.0, 5.0]
    assert fit_bounds(seconds, 9).tolist() == [1.0, 2.0, 5.0]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"num_devices": 3}, "`num_devices` must divide `batch_size`"),
        ({"split": "dev"}, "name some in the column `split`"),
        ({"split": "validation"}, "`split` must be one of"),
        ({"max_seconds": 0.1}, "raise `max_seconds`"),
    ],
)
def test_bad_options_name_the_remedy(corpus, options, message):
    with pytest.raises(ValueError, match=message):
        speech.batches(corpus, batch_size=4, **options)
