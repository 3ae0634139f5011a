"""Losses in half precision, and confident examples, get the scores of float64 formulas."""

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import special

from gossamer.core import attribution
from gossamer.core.attribution.precision import in_float32

from ...arrays import draw

pytestmark = pytest.mark.slow


def unit(rows):
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


def logistic(dtype, margin):
    """Returns weights, examples whose logits are ±`margin`, and their gradients in float64."""
    weights = (draw(16) / 4).astype(dtype)
    wide, x, signs = weights.astype(float), draw(12, 16, seed=1), np.resize([1.0, -1.0], 12)
    x = (x + np.outer(signs * margin - x @ wide, wide / (wide @ wide))).astype(dtype)
    gradients = -(signs * special.expit(-signs * (x.astype(float) @ wide)))[:, None]
    return weights, {"x": x, "y": np.float32(signs > 0)}, gradients * x.astype(float)


def logistic_loss(weights, example):
    return optax.sigmoid_binary_cross_entropy(example["x"] @ weights, example["y"])


@pytest.mark.parametrize("engine", ["forward", "gradient"])
@pytest.mark.parametrize(("dtype", "margin"), [("float16", 10), ("float16", 30), ("float32", 60)])
def test_cosines_of_confident_examples(dtype, margin, engine):
    weights, examples, gradients = logistic(dtype, margin)
    found = attribution.gradient_cosine(logistic_loss, weights, examples, examples, engine=engine)
    assert found.dtype == np.float32
    # Sums of 16 products, which partly cancel.
    np.testing.assert_allclose(found, unit(gradients) @ unit(gradients).T, atol=1e-5)


@pytest.mark.parametrize("margin", [-300, 20])  # squares above and below the range of float16
def test_products_of_float16_gradients(margin):
    weights, examples, gradients = logistic("float16", margin)
    arguments, expected = (logistic_loss, weights, examples), gradients @ gradients.T
    sketches = attribution.sketch_gradients(*arguments, jax.random.key(0))  # not projected
    # The rounding of a logit of 20 changes its exponential by 1e-5.
    tolerances = {"rtol": 1e-4, "atol": 1e-5 * expected.max()}
    np.testing.assert_allclose(attribution.self_influence(*arguments), np.diag(expected), 1e-4)
    np.testing.assert_allclose(
        attribution.gradient_dot(*arguments, examples), expected, **tolerances
    )
    np.testing.assert_allclose(sketches @ sketches.T, expected, **tolerances)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_a_confident_softmax_keeps_the_gradient_of_its_label(dtype):
    def loss(weights, example):
        logits = example["x"] @ weights
        return optax.softmax_cross_entropy_with_integer_labels(logits, example["y"])

    weights, labels = (10 * np.eye(3)).astype(dtype), np.arange(9) % 3
    x = (np.eye(3)[labels] + draw(9, 3) / 20).astype(dtype)
    errors = special.softmax(10 * x.astype(float), axis=1) - np.eye(3)[labels]
    gradients = unit(np.einsum("ni,no->nio", x.astype(float), errors).reshape(9, -1))
    found = attribution.gradient_cosine(loss, weights, *[{"x": x, "y": labels}] * 2)
    np.testing.assert_allclose(found, gradients @ gradients.T, atol=2e-3)  # p - 1 in float32


@pytest.mark.release
@pytest.mark.parametrize("method", ["cg", "ekfac"])
def test_influence_through_layers_that_cast_to_float16(method):
    weights, examples, _ = logistic("float32", 1)
    queries = logistic("float32", 20)[1]

    def score(dtype):
        def loss(params, example):
            (logit,) = nn.Dense(1, use_bias=False, dtype=dtype).apply(params, example["x"])
            return optax.sigmoid_binary_cross_entropy(logit, example["y"])

        params = {"params": {"kernel": weights[:, None]}}
        return attribution.influence_function(
            loss, params, examples, queries, method=method, damping=0.1
        )

    expected = score("float32")
    assert np.abs(expected).max() > 0
    np.testing.assert_allclose(score("float16"), expected, atol=1e-5 * np.abs(expected).max())


def test_influence_on_a_query_whose_squared_gradient_underflows():
    weights, examples, gradients = logistic("float32", 1)
    _, queries, query_gradients = logistic("float32", 60)
    x = examples["x"].astype(float)
    hessian = special.expit(1) * special.expit(-1) * x.T @ x / len(x) + 0.1 * np.eye(16)
    expected = query_gradients @ np.linalg.solve(hessian, gradients.T)
    found = attribution.influence_function(logistic_loss, weights, examples, queries, damping=0.1)
    np.testing.assert_allclose(found, expected, atol=1e-4 * np.abs(expected).max())  # of CG


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_control_flow_and_strict_operations_compute_as_in_float32(dtype):
    @jax.custom_vjp
    def halve_gradient(x):
        return x

    halve_gradient.defvjp(lambda x: (x, None), lambda _, cotangent: (cotangent / 2,))

    def loss(params, tokens):
        x = params["table"][tokens].astype(params["table"].dtype)
        x = jax.lax.conv(x[None], params["filter"], (1,), "SAME")  # refuses mixed dtypes
        x = nn.max_pool(x, (2,))[0]
        layer = jax.checkpoint(lambda x, kernel: (jax.nn.softplus(x @ kernel), None))
        x, _ = jax.lax.scan(layer, x, params["layers"])
        x = jax.lax.cond(tokens[0] > 0, jnp.tanh, jnp.sin, halve_gradient(x))
        return jnp.sum(x) * 2**-12 * 2**-12

    shapes = {"table": (5, 4), "filter": (3, 3, 1), "layers": (2, 4, 4)}
    params = {name: draw(*shape).astype(dtype) for name, shape in shapes.items()}
    tokens = np.array([1, 1, 3])
    found = jax.jit(in_float32(jax.grad(loss)))(params, tokens)
    expected = jax.jit(jax.grad(loss))(optax.tree.cast(params, np.float32), tokens)
    chex.assert_trees_all_equal_dtypes(found, expected)
    chex.assert_trees_all_close(found, expected, rtol=1e-5, atol=1e-13)  # fused otherwise


def test_operations_on_bits_keep_their_types():
    def noise(key):
        return jax.random.uniform(key, (8,), jnp.float16)

    key = jax.random.key(0)
    np.testing.assert_array_equal(in_float32(noise)(key), np.float32(noise(key)), strict=True)


def test_float16_under_shard_map():
    weights, examples, gradients = logistic("float16", 20)

    def loss(weights, example):
        logit, _ = jax.lax.scan(lambda x, _: (-x, None), example["x"] @ weights, length=2)
        return optax.sigmoid_binary_cross_entropy(logit, example["y"])

    mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Auto,))
    score = jax.shard_map(
        lambda part: attribution.self_influence(loss, weights, part),
        mesh=mesh,
        in_specs=jax.P("data"),
        out_specs=jax.P("data"),
    )
    np.testing.assert_allclose(jax.jit(score)(examples), np.sum(gradients**2, 1), rtol=1e-4)


def test_stored_arrays_and_noise_in_float16():
    large = np.full((1, 4), 300, np.float16)
    assert attribution.nearest(large, large, 1).scores == 360_000
    errors, labels = np.float16([[-1.0]]), np.array([0])
    assert attribution.representer_scores(large, errors, large, labels, l2=0.5) == 360_000
    for size in 1e-4, 300:
        weights = jnp.full(1000, size, jnp.float16)
        (variant,) = attribution.noisy_variants(weights, jax.random.key(0), number=1, scale=0.1)
        assert variant.dtype == jnp.float16
        assert np.std(np.float32(variant)) == pytest.approx(0.1 * size, rel=0.1)
