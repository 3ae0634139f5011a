"""Sums of half precision."""

import numpy as np

from gossamer.core.onnx_graphs._operators.reductions import OPERATORS


def test_a_cumulative_sum_of_float16_does_not_stall():
    found = OPERATORS["CumSum"](np, np.ones(4096, np.float16), np.array(0))
    np.testing.assert_array_equal(found, np.float16(np.arange(1, 4097)), strict=True)
