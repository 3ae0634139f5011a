"""Batches for a script: fitted buckets, a device axis, and a position that resumes."""

import dataclasses
import itertools
import json
import math
import threading
import time

import grain
import jax
import numpy as np
import optax
import pytest
import soxr

import gossamer
from gossamer import speech
from gossamer.core.training.host_shares import Share
from gossamer.core.training.row_reader import RowReader
from gossamer.speech.corpora.corpus import Corpus, Utterance, Utterances
from gossamer.speech.features import resampling
from gossamer.speech.text import Vocabulary
from gossamer.speech.training import loader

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


@pytest.mark.parametrize(
    "changed",
    [{"batch_size": 4}, {"seed": 1}, {"speed": (0.9, 1.1)}, {"num_buckets": 1}, {"shuffle": False}],
)
def test_the_state_of_other_arguments_is_refused(corpus, changed):
    state = speech.batches(corpus, batch_size=2).get_state()
    with pytest.raises(ValueError, match=f"another .*`{next(iter(changed))}`.*same arguments"):
        speech.batches(corpus, **{"batch_size": 2} | changed).set_state(state)


def test_the_state_of_other_recordings_is_refused(corpus):
    state = speech.batches(corpus, batch_size=2).get_state()
    reordered = dataclasses.replace(corpus, train=corpus.train[::-1])
    with pytest.raises(ValueError, match="another `corpus`"):
        speech.batches(reordered, batch_size=2).set_state(state)


def test_a_run_resumes_with_the_same_rows_on_other_devices_and_readers():
    corpus = make_corpus([*np.random.default_rng(0).uniform(1, 5, 100), 55])
    options = {"batch_size": 8, "speed": (0.9, 1.1)}
    sharding = jax.NamedSharding(gossamer.make_mesh((4,), ("data",)), jax.P("data"))
    whole = speech.batches(corpus, num_readers=0, row_multiple=1, **options)
    next(whole)
    sharded = speech.batches(corpus, sharding=sharding, num_readers=3, **options)
    sharded.set_state(json.loads(json.dumps(whole.get_state())))
    sizes = set()
    for expected, batch in itertools.islice(zip(whole, sharded, strict=True), 20):
        sizes.add(len(expected["index"]))
        for name, rows in expected.items():
            assert batch[name].sharding == sharding
            np.testing.assert_array_equal(batch[name], np.resize(rows, batch[name].shape))
    assert sizes == {1, 8}


def test_each_share_reads_only_its_own_recordings():
    train, asked = make_corpus(np.full(8, 1.0)).train, []
    watched = dataclasses.replace(train, read=lambda index: asked.append(index) or train[index])
    options = {"sample_rate": 100, "buckets": [(1.0, 8)], "with_index": True}
    plan, load = loader.prepare(watched, Vocabulary.of("a"), **options)
    read = loader.ShareReader(plan, load, 4, RowReader(concurrent=False))
    second_half = read(0, Share(num_shards=2, shards=(1,)))["index"].tolist()
    assert asked == second_half
    assert read(0, Share())["index"][4:].tolist() == second_half


@pytest.mark.slow
def test_slow_storage_has_as_many_requests_under_way_as_grain_would_make():
    corpus, lock, active, peaks = make_corpus(np.full(64, 0.1)), threading.Lock(), [], []

    def read_slowly(index):
        with lock:
            active.append(index)
            peaks.append(len(active))
        time.sleep(0.05)
        with lock:
            active.remove(index)
        return corpus.train[index]

    remote = dataclasses.replace(corpus, train=dataclasses.replace(corpus.train, read=read_slowly))
    assert len(list(speech.batches(remote, batch_size=32, num_epochs=2))) == 4
    assert max(peaks) >= grain.ReadOptions().num_threads


def test_speed_perturbation_designs_one_filter_for_each_hundredth(monkeypatch):
    monkeypatch.delattr(soxr, "resample")  # which would design one for each recording
    resampling._design_filter.cache_clear()
    corpus = make_corpus(np.random.default_rng(0).uniform(1, 2, 300))
    list(speech.batches(corpus, batch_size=30, num_epochs=1, speed=(0.9, 1.1), num_readers=0))
    assert resampling._design_filter.cache_info().misses == 20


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


@pytest.mark.parametrize(
    ("options", "num_rows"),
    [
        ({}, 8),
        ({"num_devices": 4}, 8),
        ({"row_multiple": 1}, 1),
        ({"row_multiple": 1, "num_devices": 4}, 4),
        ({"row_multiple": 16}, 16),
    ],
)
def test_one_long_recording_comes_at_once_and_costs_only_its_own_batch(options, num_rows):
    corpus = make_corpus([*np.random.default_rng(0).uniform(1, 5, 500), 55])
    epoch = list(speech.batches(corpus, batch_size=32, num_epochs=1, **options))
    shapes = [batch["waveform"].shape for batch in epoch]
    assert set(shapes[: len(set(shapes))]) == set(shapes)
    (long,) = [batch for batch in epoch if batch["waveform"].shape[-1] > 500]
    assert long["index"].ravel().tolist() == [500] * num_rows
    assert {batch["index"].size for batch in epoch if batch is not long} == {32}


@pytest.mark.parametrize(
    ("batch_size", "num_existing", "options", "parts"),
    [
        (16, 1, {}, 8),
        (12, 1, {}, 4),
        (48, 6, {}, 24),
        (32, 16, {}, 16),
        (32, 4, {"batch_seconds": 60}, 4),
    ],
)
def test_a_script_may_divide_every_batch(batch_size, num_existing, options, parts, monkeypatch):
    monkeypatch.setattr(jax, "device_count", lambda: num_existing)
    corpus = make_corpus([*np.random.default_rng(0).uniform(1, 3, 200), 12, 13, 30])
    stream = speech.batches(corpus, batch_size=batch_size, num_epochs=1, **options)
    sizes = {len(batch["index"]) for batch in stream}
    assert min(sizes) == parts
    assert all(size % parts == 0 and size <= batch_size for size in sizes)


@pytest.mark.parametrize(("num_replicas", "num_parts"), [(1, 4), (4, 4), (2, 3)])
def test_every_batch_trains_with_microbatches_and_replicas(num_replicas, num_parts):
    def loss(weight, batch, key):
        return (weight * batch["waveform"]).mean(), {}

    corpus, optimizer = make_corpus([1.0] * 100 + [30.0] * 2), optax.sgd(0.1)
    step = gossamer.train_step(loss, optimizer, axis_name="learner", num_parts=num_parts)
    step = jax.vmap(step, axis_name="learner")
    state = gossamer.init_state(
        np.ones(()), optimizer, jax.random.key(0), num_learners=num_replicas
    )
    stream = speech.batches(corpus, batch_size=48, num_devices=num_replicas, num_epochs=1)
    by_size = {batch["index"].size: batch for batch in stream}
    assert by_size.keys() == {8, 48}
    for batch in by_size.values():
        assert jax.eval_shape(step, state, batch)[0].params.shape == (num_replicas,)


def test_one_long_text_widens_only_its_own_batch():
    seconds = np.random.default_rng(0).lognormal(1.2, 0.5, 500).clip(0.5, 15)
    texts = ["a" * int(14 * length) for length in seconds]

    def list_lattices(texts):
        corpus = make_corpus(seconds, texts)
        stream = speech.batches(corpus, batch_size=16, row_multiple=1, num_epochs=1)
        return sorted(map(count_lattice, stream))

    usual, widened = list_lattices(texts), list_lattices(["a" * 1200, *texts[1:]])
    assert sum(widened[:-1]) <= 1.1 * sum(usual)
    assert widened[-1] <= 2 * usual[-1]


def test_batch_seconds_bounds_the_audio_of_every_batch():
    corpus = make_corpus(np.random.default_rng(0).uniform(1, 10, 300))
    stream = speech.batches(corpus, batch_size=32, num_devices=2, batch_seconds=60, num_epochs=1)
    for devices, rows, samples in {batch["waveform"].shape for batch in stream}:
        assert devices * rows * samples <= 60 * 100
        assert devices * rows == 32 or 2 * devices * rows * samples > 60 * 100


@pytest.mark.release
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
        ({"row_multiple": 3}, "`row_multiple` must divide `batch_size`"),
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


def test_batches_of_subwords_are_as_wide_as_their_labels():
    corpus = speech.open_data("prompts", vocabulary=500)
    texts, vocabulary = corpus.dev.texts, corpus.vocabulary
    # More letters than the bucket has labels, but fewer pieces.
    other = "please enter your password followed by the pound key " * 3 + "now"
    alternatives = {utterance.name: [other] for utterance in corpus.dev}
    options = {"batch_size": 8, "num_buckets": 1, "num_epochs": 1, "alternatives": alternatives}
    width = max(len(vocabulary.encode(text)) for text in texts)
    assert len(vocabulary.encode(other)) <= width < len(other)
    seen = set()
    for batch in speech.batches(corpus, "dev", **options):
        assert batch["labels"].shape == (8, width)
        assert [*map(vocabulary.decode, batch["labels"])] == [texts[i] for i in batch["index"]]
        assert {vocabulary.decode(labels) for labels in batch["alternatives"][:, 0]} == {other}
        seen.update(batch["index"].tolist())
    assert len(seen) == len(texts)
