"""The kernel of a TPU in Pallas's interpreter, beside NumPy."""

import functools

import jax
import numpy as np
import pytest

from gossamer.core.kernels.matmul import tpu

from . import few_rows_cases as cases


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    "sizes",  # matrices, rows, inputs, outputs, bits, rotation
    [(2, 3, 4128, 270, 4, 32), (1, 32, 128, 17, 8, 128), (1, 1, 32, 1, 4, 1)],
)
def test_sums_are_exact_and_rows_independent(sizes):
    operands, format, expected = cases.draw(*sizes)
    if sizes[1] > 2:
        operands.x[0, 0], expected[0, 0] = 0, 0
        operands.x[0, 1, -1], expected[0, 1] = np.nan, np.nan
    multiply = jax.jit(functools.partial(tpu.multiply, format=format, interpret=True))
    np.testing.assert_array_equal(multiply(operands), expected)
