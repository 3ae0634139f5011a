"""The values behind the tracers of a jitted function."""

import equinox as eqx
import jax
import numpy as np
import pytest

from gossamer.core.replicas.jit_arguments import find_given

FIRST, SECOND = np.float32([1, 2]), np.float32([3, 4])


def spy(enter):
    """What is found for the arguments of a function, which `enter` has JAX trace."""
    found = []

    def function(option, b, a):
        found.append(find_given({("a",): a, ("b",): b, ("computed",): a + b}))

    enter(function)
    ((values, is_call),) = found
    return {name: np.asarray(value).tolist() for (name,), value in values.items()}, is_call


def nested(function):
    return jax.jit(lambda a, b: jax.jit(function)(0, b, a))


@pytest.mark.parametrize(
    ("enter", "is_call"),
    [
        (lambda f: jax.jit(f, static_argnums=0)("option", SECOND, FIRST), True),
        (lambda f: jax.jit(f)(0, b=SECOND, a=FIRST), True),
        (lambda f: nested(f)(FIRST, SECOND), True),
        (lambda f: eqx.filter_jit(f)("option", SECOND, FIRST), True),
        (lambda f: jax.jit(f).lower(0, SECOND, FIRST), False),
        (lambda f: jax.eval_shape(nested(f), FIRST, SECOND), False),
    ],
    ids=["static", "keywords", "nested", "equinox", "lowered", "shapes"],
)
def test_arguments_are_found_and_results_are_not(enter, is_call):
    assert spy(enter) == ({"a": [1, 2], "b": [3, 4]}, is_call)


def test_the_arguments_of_a_loop_are_not_taken_for_those_of_jit():
    def enter(function):
        def loop(a, b):
            return jax.lax.map(lambda pair: function(0, *pair), (a, b))

        jax.jit(loop).trace(FIRST, SECOND)

    assert spy(enter) == ({}, False)
