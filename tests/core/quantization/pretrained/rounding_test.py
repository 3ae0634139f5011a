"""The smoothing of one matrix's inputs."""

import jax
import numpy as np
import pytest

from gossamer.core.quantization import quantize_pretrained


def measure_error(units):
    """The share of the mean square that a linear model loses, whose columns have these units."""
    generator = np.random.default_rng(0)
    weight = (generator.normal(size=(64, 32)) / units[:, None]).astype("f4")
    rows = (generator.normal(size=(3, 200, 64)) * units).astype("f4")
    rows[..., 5] = 0  # a column that is never filled
    options = {"mixed": False, "compare": False, "show_progress": False}
    small = quantize_pretrained(lambda w, x: x @ w["w"], {"w": weight}, [*rows[:2]], **options)
    exact = rows[2] @ weight
    return np.mean((jax.jit(small.apply)(small.params, rows[2]) - exact) ** 2) / np.mean(exact**2)


@pytest.mark.release
def test_columns_in_their_own_units_lose_no_more_than_standardized_ones():
    standardized = measure_error(np.ones(64))
    spread = 10 ** np.random.default_rng(1).uniform(-1, 5, 64)
    two_large = np.where(np.arange(64) < 2, 1e6, 1)
    for units in spread, two_large:
        assert measure_error(units) < 1.3 * standardized  # Other codes have other errors by chance.
