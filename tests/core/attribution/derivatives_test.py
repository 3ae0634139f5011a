"""A `custom_vjp` gives the results of the function that it implements."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core import attribution
from gossamer.core.attribution.influence import inverse_products

pytestmark = pytest.mark.slow
TRAIN = np.random.default_rng(0).normal(size=(6, 3)).astype("f4")
WEIGHTS = np.float32([0.5, -1, 0.3])

sine = jax.custom_vjp(lambda x: jnp.sin(x))
sine.defvjp(lambda x: (sine(x), x), lambda x, gradient: (jnp.cos(x) * gradient,))
clipped = jax.custom_vjp(lambda x: x)
clipped.defvjp(lambda x: (x, None), lambda _, gradient: (jnp.clip(gradient, -0.5, 0.5),))


@pytest.mark.parametrize(("num_queries", "is_jitted"), [(1, False), (2, True), (4, False)])
def test_any_number_of_queries_gets_the_custom_gradients(num_queries, is_jitted):
    def loss(weights, x):
        return jax.jit(clipped)(x @ weights) ** 2 / 2

    def score(weights):
        return attribution.gradient_dot(loss, weights, TRAIN, TRAIN[:num_queries])

    gradients = np.clip(TRAIN @ WEIGHTS, -0.5, 0.5)[:, None] * TRAIN
    found = (jax.jit(score) if is_jitted else score)(WEIGHTS)
    np.testing.assert_allclose(found, gradients[:num_queries] @ gradients.T, atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize(
    "curvature",
    [
        lambda f: attribution.Hessian(lambda w, x: f(x @ w) ** 2),
        lambda f: attribution.Fisher(lambda w, x: f(x @ w) ** 2),
        lambda f: attribution.GaussNewton(lambda w, x: f(x @ w), lambda z, _: f(z) ** 2),
    ],
    ids=["Hessian", "Fisher", "GaussNewton"],
)
def test_conjugate_gradients_invert_each_curvature(curvature, float64):
    weights, train = np.float64(WEIGHTS), np.float64(TRAIN)
    found, expected = (
        inverse_products(curvature(f), weights, train, train[:1], damping=3).vectors
        for f in (sine, jnp.sin)
    )
    np.testing.assert_allclose(found, expected, rtol=1e-10)


def test_clipping_leaves_a_curvature_linear():
    curvature = attribution.GaussNewton(lambda w, x: clipped(x @ w), lambda z, _: z**2 / 2)
    found = jax.jit(curvature)(WEIGHTS, TRAIN, np.ones(6), 100 * WEIGHTS)
    np.testing.assert_allclose(found, TRAIN.T @ TRAIN @ (100 * WEIGHTS), rtol=1e-6)
