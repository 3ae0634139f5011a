"""`lasting_jvp` keeps its rule in second derivatives through scans, and compiles to nothing."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.jax_tools import jaxprs
from gossamer.core.jax_tools.lasting_derivatives import lasting_jvp, lasting_vjp

from ...arrays import draw

WEIGHTS, X = draw(3, 4), draw(4, seed=1)


def define_rounding(decorator):
    """Returns a function that rounds `x`, with the derivative of ``factor * sin(source)``."""

    def body(x, factor, source):
        return jnp.round(8 * x) / 8

    def differentiate(factor, primals, tangents):
        return rounded(primals[0], factor, primals[1]), factor * jnp.cos(primals[1]) * tangents[1]

    rounded = decorator(body, nondiff_argnums=(1,))
    rounded.defjvp(differentiate)
    return rounded


def by_stop_gradient(x, factor, source):
    smooth = factor * jnp.sin(source)
    return jax.lax.stop_gradient(jnp.round(8 * x) / 8) + (smooth - jax.lax.stop_gradient(smooth))


def run(rounded, weights, x):
    def step(x, weight):
        return jnp.tanh(rounded(x, 0.5, x) * rounded(weight, 2.0, weight)), None

    return jax.lax.scan(step, x, weights)[0].sum()


def penalize(rounded):
    return lambda weights, x: jnp.sum(jax.grad(run, 2)(rounded, weights, x) ** 2)


def map_only_the_source(rounded):
    def mapped(x, factor, source):
        sources = jnp.stack([source, 2 * source], axis=1)
        return jax.vmap(rounded, (None, None, 1))(x, factor, sources).mean(0)

    return mapped


def map_the_last_axis(rounded):
    def mapped(x, factor, source):
        x, source = x.reshape(2, 2), source.reshape(2, 2)
        return jax.vmap(rounded, (1, None, 1), 1)(x, factor, source).ravel()

    return mapped


DERIVATIVES = {
    "second": lambda f: jax.grad(penalize(f)),
    "forward over reverse": lambda f: jax.jacfwd(penalize(f)),
    "third": lambda f: jax.grad(lambda *xs: jnp.sum(jax.grad(penalize(f))(*xs) ** 2)),
    "mapped source": lambda f: jax.grad(penalize(map_only_the_source(f))),
    "mapped last axis": lambda f: jax.grad(penalize(map_the_last_axis(f))),
}


@pytest.mark.sampled(0, 3)
@pytest.mark.parametrize("name", DERIVATIVES)
def test_the_rule_holds_in_higher_derivatives_of_a_scan(name):
    found = jax.jit(DERIVATIVES[name](define_rounding(lasting_jvp)))(WEIGHTS, X)
    expected = jax.jit(DERIVATIVES[name](by_stop_gradient))(WEIGHTS, X)
    assert np.abs(expected).max() > 0
    # Products of a dozen factors, in another order.
    np.testing.assert_allclose(found, expected, atol=1e-5 * np.abs(expected).max())


@pytest.mark.slow
@pytest.mark.usefixtures("optimized_code")
def test_a_first_derivative_costs_what_it_does_with_custom_jvp():
    def measure(decorator):
        rounded = define_rounding(decorator)
        gradient = jax.jit(jax.grad(lambda weights: run(rounded, weights, X)))
        compiled = gradient.lower(WEIGHTS).compile()
        return compiled.cost_analysis()["flops"], compiled.memory_analysis().temp_size_in_bytes

    assert measure(lasting_jvp) == measure(jax.custom_jvp)


@pytest.mark.slow
def test_readers_of_jaxprs_and_exports_see_only_the_value():
    rounded = jax.jit(lambda x: define_rounding(lasting_jvp)(x, 2.0, x))
    equations = jaxprs.walk(jax.make_jaxpr(rounded)(X))
    (marker,) = (x for x in equations if x.primitive.name == jaxprs.DERIVATIVE_OF)
    assert jaxprs.interpret(jaxprs.called_jaxpr(marker), ["value", "x", "source"]) == ["value"]
    np.testing.assert_array_equal(jax.export.export(rounded)(X).call(X), np.round(8 * X) / 8)


@pytest.mark.slow
def test_a_backward_rule_gets_its_own_operands_although_the_body_has_a_constant():
    def multiply(x, weight):
        return x * weight * jnp.arange(1.0, 5.0)

    custom = lasting_vjp(multiply)
    custom.defvjp(lambda *xs: (custom(*xs), xs), lambda xs, dy: jax.vjp(multiply, *xs)[1](dy))

    def differentiate(function):
        def total(x, weights):
            return jax.lax.scan(lambda x, w: (jnp.sin(function(x, w)), None), x, weights)[0].sum()

        return jax.jit(jax.grad(lambda weights: jnp.sum(jax.grad(total)(X, weights) ** 2)))(WEIGHTS)

    expected = differentiate(multiply)
    np.testing.assert_allclose(differentiate(custom), expected, atol=1e-5 * np.abs(expected).max())
