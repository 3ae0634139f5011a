"""The features that all splits of a study share."""

import jax
import numpy as np
import pytest

from gossamer.papers.recognizers import speakers
from gossamer.papers.recognizers.speed_replicas import SpeedReplicas

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def data():
    return speakers.load(None, 10)


@pytest.fixture(scope="module")
def replicas(data):
    return SpeedReplicas(data.corpus, num_replicas=2, num_shapes=2)


@pytest.mark.release
def test_every_split_trains_on_its_own_recordings_in_the_same_shapes(data, replicas):
    shapes = []
    for split in map(data.split, range(3)):
        buckets = jax.device_get(replicas.on_device)
        batches = [
            {name: column[rows] for name, column in buckets[shape].items()}
            for shape, rows in zip(*replicas.schedule(split.train_indices, 0, 12), strict=True)
        ]
        assert {index for batch in batches for index in batch["index"]} == set(split.train_indices)
        assert {replica for batch in batches for replica in batch["replica"]} == {0, 1}
        shapes.append({(batch["log_mel"].shape, batch["labels"].shape) for batch in batches})
    assert shapes[0] == shapes[1] == shapes[2]
    assert len(shapes[0]) == 2


@pytest.mark.release
def test_results_come_in_the_order_of_the_test_recordings(data, replicas):
    split = data.split(0)
    labels = replicas.map(lambda batch: batch["labels"], split.test_indices, replica=1)
    assert tuple(map(data.corpus.vocabulary.decode, labels)) == split.corpus.test.texts


@pytest.mark.release
def test_replicas_have_other_speeds(data, replicas):
    def count_frames(batch):
        return (batch["paddings"] == 0).sum(1)

    indices = data.split(0).test_indices
    ratios = np.divide(*(replicas.map(count_frames, indices, replica) for replica in (0, 1)))
    assert 0.8 < ratios.min() < 0.95 < 1.05 < ratios.max() < 1.25


@pytest.mark.release
def test_a_batch_that_is_larger_than_a_split_repeats_its_recordings(data, replicas):
    indices = data.split(0).train_indices
    shapes, rows = replicas.schedule(indices, 0, steps=2, batch=250)
    assert rows.shape == (2, 250)
    seen = [replicas.on_device[shape]["index"][x] for shape, x in zip(shapes, rows, strict=True)]
    assert set(np.ravel(seen)) == set(indices)
