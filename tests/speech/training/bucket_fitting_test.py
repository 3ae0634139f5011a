"""Fitted shapes against a search through all cuts."""

import itertools

import numpy as np
import pytest

from gossamer.speech.training.batch_plan import Bucket, Lengths
from gossamer.speech.training.bucket_fitting import fit_buckets


@pytest.mark.parametrize("num_buckets", [1, 2, 3, 4])
def test_the_bounds_pad_as_little_as_any(num_buckets):
    seconds = np.random.default_rng(0).geometric(0.3, 200).clip(max=12) / 2
    lengths = Lengths(seconds, (10 * seconds).astype(int))
    buckets = fit_buckets(lengths, batch_size=1, max_padding=0, num_buckets=num_buckets)

    def pad(bounds):
        return sum(min(bound for bound in bounds if bound >= length) for length in seconds)

    cuts = itertools.combinations(set(seconds), num_buckets - 1)
    least = min(pad([*cut, seconds.max()]) for cut in cuts)
    assert pad([bucket.seconds for bucket in buckets]) == least


def test_each_bucket_is_as_wide_as_its_own_texts():
    lengths = Lengths(np.repeat([1.0, 5.0], 40), np.repeat([15, 30], 40))
    buckets = fit_buckets(lengths, batch_size=8, max_padding=0.3)
    assert buckets == (Bucket(1.0, 15, 8), Bucket(5.0, 30, 8))


def test_a_split_of_one_batch_gets_one_shape():
    lengths = Lengths(np.linspace(1, 5, 10), np.full(10, 9))
    assert fit_buckets(lengths, batch_size=16, max_padding=0.3) == (Bucket(5.0, 9, 16),)
