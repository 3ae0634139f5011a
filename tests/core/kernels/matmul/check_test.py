"""The check of a kernel, with that of TPUs in Pallas's interpreter and the CPU as the device."""

import functools

import jax
import jax.numpy as jnp
import pytest

from gossamer.core.kernels.matmul import tpu, xla
from gossamer.core.kernels.matmul.check import DeviceCheck

from . import few_rows_cases as cases

KERNEL = functools.partial(tpu.multiply, interpret=True)


def shapes_and_format(rows):
    operands, format, _ = cases.draw(1, rows, 64, 20, 4, 64)
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), operands), format


def check_of(kernel):
    return DeviceCheck(kernel, xla.multiply_unpacked, jax.devices()[0])


@pytest.mark.release
def test_a_right_kernel_passes_once_for_each_shape_even_while_tracing():
    tried = []

    def kernel(operands, format):
        tried.append(operands.x.shape[1])
        return KERNEL(operands, format)

    check, cases_in_turn = check_of(kernel), [*map(shapes_and_format, (2, 1, 2))]
    passed = []
    jax.eval_shape(lambda: passed.extend(check.passes(*case) for case in cases_in_turn))
    assert passed == [True] * 3
    assert tried == [2, 1]


@pytest.mark.slow
def test_a_stack_is_checked_by_two_of_its_matrices():
    shapes, format = shapes_and_format(1)
    lines, steps = jax.tree.map(
        lambda x: x.update(shape=(10**9, *x.shape[1:])), (shapes.lines, shapes.steps)
    )
    picks = jax.ShapeDtypeStruct((1,), jnp.int32)
    assert check_of(KERNEL).passes(shapes._replace(lines=lines, steps=steps, picks=picks), format)


def one_wrong_code(operands, format):
    lines = operands.lines.at[0, 0, 9, 0].set(operands.lines[0, 0, 9, 0] ^ 1)
    return KERNEL(operands._replace(lines=lines), format)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kernel", "message"),
    [
        (one_wrong_code, "2 of 40 results differ"),
        (lambda operands, format: jnp.full((1, 2, 20), jnp.nan), "40 of 40 results differ"),
        (tpu.multiply, "does not compile or run .*interpret"),
    ],
)
def test_a_kernel_that_fails_is_given_up_with_one_warning(kernel, message):
    check = check_of(kernel)
    with pytest.warns(UserWarning, match=rf"\[2, 64\] x \[64, 20\] in 4 bits: .*{message}"):
        assert not check.passes(*shapes_and_format(2))
    assert not check.passes(*shapes_and_format(1))
