"""Batches for a script: fitted buckets, a device axis, and a position that resumes."""

import itertools
import math

import numpy as np
import pytest

from gossamer import speech
from gossamer.speech.corpora.corpus import Corpus, Utterance, Utterances
from gossamer.speech.text import Vocabulary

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
    seen = set()
    options = {"batch_size": 4, "num_devices": 2, "batch_seconds": math.inf}
    for batch in speech.batches(corpus, num_epochs=1, **options):
        assert {x.shape[:2] for x in batch.values()} == {(2, 2)}
        for row in itertools.product(range(2), range(2)):
            index = batch["index"][row]
            samples = batch["waveform"][row][batch["waveform_paddings"][row] == 0]
            np.testing.assert_array_equal(samples, corpus.train[int(index)].waveform)
            assert corpus.vocabulary.decode(batch["labels"][row]) == TEXTS[index]
            seen.add(index)
    assert seen == {*range(len(TEXTS))}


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


def make_corpus(seconds, texts=None):
    """Returns a corpus at 100 Hz, since only lengths matter; texts have 12 letters a second."""
    texts = texts or ["a" * math.ceil(12 * length) for length in seconds]
    train = Utterances.of(
        Utterance(str(index), text, np.ones(int(100 * length), np.float32), 100)
        for index, (length, text) in enumerate(zip(seconds, texts, strict=True))
    )
    return Corpus("lengths", train, train[:0], train[:0], Vocabulary.of(texts), 100)


def count_lattice(batch):
    return batch["waveform"].size * batch["labels"].shape[-1]


@pytest.mark.slow
@pytest.mark.parametrize("speed", [(1.0, 1.0), (0.9, 1.1)])
@pytest.mark.parametrize(
    ("options", "most_computed", "most_shapes"), [({}, 1.3, 8), ({"max_padding": 0.15}, 1.15, 16)]
)
def test_conversations_are_padded_little(options, most_computed, most_shapes, speed):
    corpus = make_corpus(np.random.default_rng(0).gamma(1.5, 2.8, 2000).clip(0.4, 20))
    stream = speech.batches(corpus, batch_size=16, num_epochs=1, speed=speed, **options)
    paddings = [batch["waveform_paddings"] for batch in stream]
    assert sum(x.size for x in paddings) <= most_computed * sum((x == 0).sum() for x in paddings)
    assert len({x.shape for x in paddings}) <= most_shapes


@pytest.mark.parametrize("num_devices", [None, 4])
def test_one_long_recording_comes_at_once_and_costs_only_its_own_batch(num_devices):
    corpus = make_corpus([*np.random.default_rng(0).uniform(1, 5, 500), 55])
    epoch = list(speech.batches(corpus, batch_size=32, num_devices=num_devices, num_epochs=1))
    shapes = [batch["waveform"].shape for batch in epoch]
    assert set(shapes[: len(set(shapes))]) == set(shapes)
    (long,) = [batch for batch in epoch if batch["waveform"].shape[-1] > 500]
    assert len(set(long["index"].flat)) == long["index"].size == (num_devices or 1)
    assert 500 in long["index"]
    assert {batch["index"].size for batch in epoch if batch is not long} == {32}


def test_one_long_text_widens_only_its_own_batch():
    seconds = np.random.default_rng(0).lognormal(1.2, 0.5, 500).clip(0.5, 15)
    texts = ["a" * int(14 * length) for length in seconds]

    def list_lattices(texts):
        stream = speech.batches(make_corpus(seconds, texts), batch_size=16, num_epochs=1)
        return sorted(map(count_lattice, stream))

    usual, widened = list_lattices(texts), list_lattices(["a" * 1200, *texts[1:]])
    assert sum(widened[:-1]) <= 1.1 * sum(usual)
    assert widened[-1] <= 2 * usual[-1]


def test_batch_seconds_bounds_the_audio_of_every_batch():
    corpus = make_corpus(np.random.default_rng(0).uniform(1, 10, 300))
    stream = speech.batches(corpus, batch_size=32, num_devices=2, batch_seconds=60, num_epochs=1)
    for devices, rows, samples in {batch["waveform"].shape for batch in stream}:
        assert devices * rows * samples <= 60 * 100
        assert devices * rows == 32 or devices * (rows + 1) * samples > 60 * 100


@pytest.mark.slow
@pytest.mark.parametrize("num_buckets", [None, 1, 2])
def test_a_script_may_reshape_batches_of_ordinary_recordings_by_their_size(num_buckets):
    prompts = speech.open_data("prompts")
    stream = speech.batches(prompts, batch_size=16, num_buckets=num_buckets, num_epochs=1)
    shapes = {batch["waveform"].shape for batch in stream}
    assert {rows for rows, _ in shapes} == {16}
    assert num_buckets in (None, len(shapes))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"num_devices": 3}, "`num_devices` must divide `batch_size`"),
        ({"split": "dev"}, "name some in the column `split`"),
        ({"split": "validation"}, "`split` must be one of"),
        ({"batch_seconds": 0}, "`batch_seconds` must be positive"),
        ({"max_padding": -1}, "`max_padding` must be at least 0"),
        ({"speed": (0, 1)}, "`speed` must be a range of positive factors"),
        ({"max_seconds": 0.1}, "raise `max_seconds`"),
    ],
)
def test_bad_options_name_the_remedy(corpus, options, message):
    with pytest.raises(ValueError, match=message):
        speech.batches(corpus, batch_size=4, **options)
