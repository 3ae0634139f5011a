"""Memory is reused, but never while anything can still read it."""

import pickle

import jax
import numpy as np
import pytest

from gossamer.speech.training.buffer_pool import BufferPool


def test_a_dropped_array_serves_a_smaller_shape_but_no_larger_one():
    pool = BufferPool()
    pool.empty((4, 100))[:] = 7
    np.testing.assert_array_equal(pool.empty((3, 50)), np.full((3, 50), 7))
    assert pool.empty((5, 100)).shape == (5, 100)
    assert pickle.loads(pickle.dumps(pool)).empty((2,)).dtype == np.float32


@pytest.mark.parametrize(
    "keep", [lambda x: x[1].reshape(2, -1)[1:], memoryview, jax.device_put, np.from_dlpack]
)
def test_whatever_is_kept_of_an_array_keeps_its_values(keep):
    pool, kept = BufferPool(), []
    for number in range(20):  # JAX shares the memory of only those that happen to be aligned.
        array = pool.empty((2, 100))
        array[:] = number
        kept.append(keep(array))
        del array
    assert [np.unique(np.asarray(part)).tolist() for part in kept] == [[x] for x in range(20)]
