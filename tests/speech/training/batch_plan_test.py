import collections
import concurrent.futures
import itertools
import sys

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.speech.training import batch_plan

BUCKETS = batch_plan.make_buckets(((1.0, 8), (2.0, 4), (6.0, 2)), labels_per_second=20)


def make_lengths(count=53, seed=0):
    seconds = np.random.default_rng(seed).uniform(0.2, 5.5, count)
    return batch_plan.Lengths(seconds, np.ceil(seconds * 12).astype(np.int64))


def make_plan(lengths=None, *, num_epochs=None, seed=0, **options):
    lengths = lengths or make_lengths()
    return batch_plan.BatchPlan(lengths, BUCKETS, seed=seed, num_epochs=num_epochs, **options)


def count_utterances(batches):
    return collections.Counter(
        index for batch in batches for item in batch.items for index in item.indices
    )


def test_without_augmentation_every_utterance_is_heard_once_per_epoch():
    plan = make_plan(num_epochs=3)
    counts = count_utterances(plan)
    # One batch of each epoch may repeat up to rows - 1 rows.
    extra = sum(counts.values()) - 3 * 53
    assert all(count >= 3 for count in counts.values())
    assert len(counts) == 53
    assert 0 <= extra <= 3 * (BUCKETS[0].rows - 1)


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(
    count=st.integers(1, 60),
    seed=st.integers(0, 5),
    join=st.sampled_from([0.0, 0.5, 1.0]),
    speed=st.sampled_from([(1.0, 1.0), (0.8, 1.25)]),
    tempo=st.sampled_from([(1.0, 1.0), (0.9, 1.1)]),
)
def test_rows_fit_and_all_are_heard(count, seed, join, speed, tempo):
    lengths = make_lengths(count, seed)
    plan = make_plan(
        lengths, num_epochs=2, seed=seed, join_probability=join, speed=speed, tempo=tempo
    )
    for batch in plan:
        bucket = BUCKETS[batch.bucket]
        assert len(batch.items) == bucket.rows
        for item in batch.items:
            assert len(item.gaps) == len(item.indices) - 1 <= 2
            spoken = lengths.seconds[list(item.indices)].sum() / (item.speed * item.tempo)
            seconds = spoken + sum(item.gaps)
            assert seconds <= bucket.seconds * (1 + 1e-6)
            assert lengths.labels[list(item.indices)].sum() + len(item.gaps) <= bucket.labels
            assert speed[0] <= item.speed <= speed[1]
            assert tempo[0] <= item.tempo <= tempo[1]
    counts = count_utterances(plan)
    assert set(counts) == set(range(count))
    assert min(counts.values()) >= 2


@pytest.mark.slow
def test_a_batch_repeats_no_utterance_while_data_last():
    # Each bucket gets far more new items per epoch than it has rows.
    plan = make_plan(make_lengths(600), join_probability=0.2, speed=(0.8, 1.25))
    for index in range(1000):
        counts = count_utterances([plan[index]])
        assert max(counts.values()) == 1


@pytest.mark.parametrize("every_shape", [False, True])
@pytest.mark.parametrize("count", [1, 7, 53, 200])
def test_each_epoch_of_an_endless_plan_has_every_row_and_one_batch_with_filler(count, every_shape):
    options = {"lengths": make_lengths(count), "speed": (0.9, 1.1), "every_shape": every_shape}
    ends = [0, *(len(make_plan(num_epochs=number, **options)) for number in (1, 2, 3))]
    plan = make_plan(**options)
    for first, end in itertools.pairwise(ends):
        heard = count_utterances(plan[index] for index in range(first, end))
        assert set(heard) == set(range(count))
        if count >= 53:
            assert heard.total() - count < BUCKETS[0].rows


def test_a_lone_short_row_does_not_fill_a_batch_with_its_copies():
    plan = make_plan(batch_plan.Lengths(np.array([0.5, *[5.0] * 6]), np.full(7, 5)), num_epochs=1)
    assert all(max(count_utterances([batch]).values()) == 1 for batch in plan)


def test_the_first_batches_have_every_shape_and_begin_with_the_most_frequent():
    seconds = np.array([*[1.5] * 400, *[0.5] * 40, 5.0])
    plan = make_plan(batch_plan.Lengths(seconds, np.full(441, 5)))
    assert [plan[index].bucket for index in range(3)] == [1, 0, 2]


def test_speeds_are_all_hundredths_of_their_range():
    plan = make_plan(make_lengths(300), num_epochs=2, speed=(0.9, 1.1))
    speeds = {item.speed for batch in plan for item in batch.items}
    assert speeds == {hundredths / 100 for hundredths in range(90, 111)}


def test_access_is_random_and_seeded():
    forward, backward = make_plan(join_probability=0.3), make_plan(join_probability=0.3)
    batches = [forward[index] for index in range(100)]
    assert [backward[index] for index in reversed(range(100))] == batches[::-1]
    other = make_plan(seed=1, join_probability=0.3)
    assert [other[index] for index in range(100)] != batches


def test_epochs_are_shuffled_anew():
    plan = make_plan(batch_plan.Lengths(np.full(16, 0.5), np.full(16, 5)))
    epochs = [(plan[2 * epoch], plan[2 * epoch + 1]) for epoch in range(3)]
    assert len(set(epochs)) == 3
    assert all(set(count_utterances(epoch).values()) == {1} for epoch in epochs)


@pytest.mark.slow
def test_threads_see_the_same_plan():
    plan, alone = make_plan(), make_plan()
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        batches = list(pool.map(plan.__getitem__, range(500)))
    assert batches == [alone[index] for index in range(500)]


def test_unshuffled_plan_keeps_the_order():
    plan = make_plan(num_epochs=1, shuffle=False)
    num_filler = count_utterances(plan).total() - 53
    for bucket in range(len(BUCKETS)):
        rows = [i.indices[0] for batch in plan if batch.bucket == bucket for i in batch.items]
        if bucket == 0:
            rows = rows[: len(rows) - num_filler]
        assert rows == sorted(set(rows))


def test_slowing_never_pushes_an_utterance_out():
    plan = make_plan(batch_plan.Lengths(np.full(4, 5.9), np.full(4, 9)), speed=(0.5, 0.5))
    # 5.9 s may become 6 s at most: the speed is 5.9 / 6, rounded up.
    assert all(item.speed == 0.99 for item in plan[0].items)


def test_length_and_bounds():
    assert len(make_plan()) == sys.maxsize
    finite = make_plan(num_epochs=1)
    assert len(list(finite)) == len(finite)
    with pytest.raises(IndexError):
        finite[len(finite)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("buckets", "rate", "message"),
    [
        ((), 18, "`buckets` must ascend"),
        (((2, 1), (1, 1)), 18, "`buckets` must ascend"),
        (((0, 1),), 18, "positive seconds"),
        (((1, 0),), 18, "at least one row"),
        (((1, 1),), 0, "`labels_per_second` must be positive, got 0"),
    ],
)
def test_malformed_buckets_are_refused(buckets, rate, message):
    with pytest.raises(ValueError, match=message):
        batch_plan.make_buckets(buckets, labels_per_second=rate)


def test_replicas_change_speed_or_tempo_but_never_both():
    lengths = batch_plan.Lengths(np.full(8, 0.5), np.full(8, 5))
    plan = make_plan(lengths, num_epochs=1, speed=(0.9, 1.1), tempo=(0.9, 1.1), replicas=True)
    rows = [(*item.indices, item.speed, item.tempo) for batch in plan for item in batch.items]
    factors = [(0.9, 1), (1, 0.9), (1, 1), (1, 1.1), (1.1, 1)]
    assert sorted(rows) == [(index, *pair) for index in range(8) for pair in factors]


def test_each_epoch_of_a_curriculum_goes_from_short_to_long():
    lengths = batch_plan.Lengths(np.linspace(5.5, 0.2, 53), np.full(53, 5))
    plan = make_plan(lengths, shortest_first=True, num_epochs=2)
    assert len(plan) % 2 == 0
    for steps in np.split(np.arange(len(plan)), 2):
        indices = [item.indices[0] for step in steps for item in plan[step].items]
        assert set(indices) == set(range(53))
        # The first batch also has the filler.
        assert np.all(np.diff(lengths.seconds[indices[BUCKETS[0].rows :]]) > 0)
        assert plan[steps[0]].bucket == 0


def test_resuming_makes_the_rows_of_one_batch(monkeypatch):
    made, make = [], batch_plan.Item
    monkeypatch.setattr(batch_plan, "Item", lambda *x: made.append(x) or make(*x))
    batch = make_plan(speed=(0.9, 1.1), replicas=True, join_probability=0.5)[2001]
    assert len(made) == len(batch.items)
