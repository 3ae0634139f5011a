"""The mean in four bits: its error, what it says was sent, and its bytes."""

import jax
import numpy as np
import pytest

from gossamer.benchmarks.analysis import traffic
from gossamer.core import learners
from gossamer.core.gradient_compression import four_bits

from ...arrays import draw


def exchange(number, engine="vmap"):
    return learners.parallelize(lambda x: four_bits.mean(x, "learner"), number, engine=engine)


@pytest.mark.slow
@pytest.mark.parametrize(("number", "engine"), [(2, "shard_map"), (3, "vmap"), (8, "shard_map")])
def test_the_mean_is_that_of_the_contributions_and_near_the_true_one(number, engine):
    arrays = [1e6 * draw(number, 7, 30), 1e-12 * draw(number, 5, seed=1), 0 * draw(number)]
    means, contributions = jax.device_get(exchange(number, engine)(arrays))
    for array, mean, contribution in zip(arrays, means, contributions, strict=True):
        largest = np.abs(array).max()
        assert np.all(mean == mean[0])
        np.testing.assert_allclose(contribution.mean(axis=0), mean[0], rtol=0, atol=1e-6 * largest)
        # Two roundings, each by half of a seventh of the largest element, whose scale is bfloat16.
        assert np.abs(mean[0] - array.mean(axis=0)).max() <= 1.01 * largest / 7


@pytest.mark.slow
@pytest.mark.parametrize(("number", "num_messages"), [(2, 1), (8, 2)])
def test_it_sends_the_bytes_of_a_ring_in_few_rounds(number, num_messages):
    compiled = exchange(number, "shard_map").lower([draw(number, 1024)]).compile()
    found = traffic.measure(compiled)
    assert found.mean == 2 * (number - 1) / number * 1024 * 4.25 / 8
    assert len(found.collectives) == num_messages
