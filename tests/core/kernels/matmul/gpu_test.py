"""The kernels of a GPU in Pallas's interpreter, beside NumPy."""

import functools

import jax
import numpy as np
import pytest

from gossamer.core.kernels.matmul import few_rows, gpu, xla
from gossamer.core.kernels.matmul.check import make_up_operands
from gossamer.core.kernels.matmul.smoothing import SwitchedSmoothing

from . import few_rows_cases as cases


@pytest.fixture
def multiply(monkeypatch):
    monkeypatch.setattr(gpu, "mosaic", cases.MOSAIC)
    monkeypatch.setattr(gpu, "_MAX_UNROLL", 2)  # compiles faster, and leaves remainders
    return lambda x, format: jax.jit(functools.partial(gpu.multiply, format=format))(x)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    "sizes",  # matrices, rows, inputs, outputs, bits, rotation
    [
        (2, 3, 288, 40, 4, 32),
        pytest.param((3, 9, 640, 17, 8, 128), marks=pytest.mark.slow),
        pytest.param((1, 32, 64, 32, 4, 64), marks=pytest.mark.slow),
        pytest.param((1, 1, 32, 1, 4, 1), marks=pytest.mark.slow),
    ],
)
def test_sums_are_exact_and_rows_independent(multiply, sizes):
    operands, format, expected = cases.draw(*sizes)
    if sizes[1] > 2:
        operands.x[0, 0], expected[0, 0] = 0, 0
        operands.x[0, 1, -1], expected[0, 1] = np.inf, np.nan
    if sizes[0] == 2:  # read in place from a stack in the other order
        lines, steps = operands.lines[::-1], operands.steps[::-1]
        operands = operands._replace(lines=lines, steps=steps, picks=np.int32([1, 0]))
    np.testing.assert_array_equal(multiply(operands, format), expected)


@pytest.mark.slow
@pytest.mark.usefixtures("multiply")
@pytest.mark.parametrize("sizes", [(2, 3, 640, 17, 4, 128), (1, 35, 32, 8, 8, 1)])
def test_the_rounding_kernel_alone_gives_the_same_sums(sizes):
    operands, format, expected = cases.draw(*sizes)
    operands.x[0, 0], expected[0, 0] = 0, 0
    operands.x[0, 1, -1], expected[0, 1] = np.inf, np.nan
    actual = jax.jit(few_rows.multiply_after_kernel, static_argnums=1)(operands, format)
    np.testing.assert_array_equal(actual, expected)


@pytest.mark.slow
def test_the_rounding_kernel_reads_each_matrixs_switch(multiply):
    operands, format, _ = cases.draw(2, 3, 128, 17, 4, 128)
    switched = operands._replace(smoothing=SwitchedSmoothing(operands.smoothing, np.empty((2, 1))))
    switched = make_up_operands(switched, format)
    np.testing.assert_array_equal(switched.smoothing.is_rotated, [[1], [0]])
    always = switched._replace(smoothing=switched.smoothing.factors)
    rotated, plain = (
        jax.jit(xla.multiply_unpacked, static_argnums=1)(always, format._replace(rotation=size))
        for size in (128, 1)
    )
    np.testing.assert_array_equal(multiply(switched, format), [rotated[0], plain[1]])
