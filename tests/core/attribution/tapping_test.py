"""EK-FAC from a plain loss, against autodiff, hand-written taps and exact inverses."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from gossamer.core import attribution
from gossamer.core.attribution import layer_search, tapping
from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.quantization import convolution, tensor

from ...logs import logs

pytestmark = pytest.mark.slow


def draw(*shape):
    return np.random.default_rng(shape).normal(size=shape)


def fill(shapes):
    return jax.tree.map(lambda leaf: draw(*leaf.shape) / 2, shapes)


def of_linen(module, *shape):
    x = draw(*shape)
    return module.apply, fill(jax.eval_shape(module.init, jax.random.key(0), x)), x


def of_equinox(make, *shape):
    module = eqx.filter_eval_shape(lambda: make(key=jax.random.key(0)))
    return lambda module, x: jax.vmap(module)(x), fill(module), draw(*shape)


def of_nnx():
    module = nnx.eval_shape(lambda: nnx.MultiHeadAttention(2, 4, decode=False, rngs=nnx.Rngs(0)))
    graph, state = nnx.split(module)
    return lambda state, x: nnx.merge(graph, state)(x), fill(state), draw(3, 4)


def called_twice():
    layer = jax.jit(jax.checkpoint(lambda p, x: jnp.tanh(x @ p["w"].T + p["b"][None])))
    return lambda p, x: layer(p, layer(p, x)), {"w": draw(3, 3), "b": draw(3)}, draw(2, 3)


def of_gossamer():
    params = {"conv": draw(3, 3, 2, 3), "shift": draw(1, 1, 1, 3), "w": draw(3, 2), "b": draw(1, 2)}

    def apply(p, x):
        x = convolution.convolve(x, p["conv"], stride=1, padding=1) + p["shift"]
        return tensor.matmul(x.mean((1, 2)), p["w"]) + p["b"]

    return apply, params, draw(1, 4, 4, 2)


NETWORKS = {
    "gossamer": of_gossamer,
    "attention": lambda: of_linen(nn.MultiHeadDotProductAttention(2), 5, 4),
    "conv 1D": lambda: of_linen(nn.Conv(4, (3,), kernel_dilation=2, padding="CAUSAL"), 5, 4),
    "conv 2D": lambda: of_linen(nn.Conv(3, (3, 2), strides=2), 5, 6, 2),
    "transposed conv": lambda: of_linen(nn.ConvTranspose(3, (3,), strides=(2,)), 5, 2),
    "equinox linear": lambda: of_equinox(lambda key: eqx.nn.Linear(2, 3, key=key), 3, 2),
    "equinox conv": lambda: of_equinox(lambda key: eqx.nn.Conv1d(2, 3, 2, key=key), 2, 2, 4),
    "nnx attention": of_nnx,
    "called twice": called_twice,
}


@pytest.mark.sampled(0, 4)
@pytest.mark.parametrize("network", NETWORKS)
def test_inputs_times_output_gradients_are_the_gradients_of_all_parameters(network, float64):
    apply, params, example = NETWORKS[network]()

    def loss(params, example):
        return jnp.sum(jnp.sin(apply(params, example)))

    @jax.jit
    def compute_both(params, example):
        tapped = tapping.insert_taps(loss, params, example)
        taps = [jnp.zeros(tap.shape, tap.dtype) for tap in tapped.taps]
        deltas, inputs = jax.grad(tapped.loss, 1, has_aux=True)(params, taps, example)
        found, expected = {}, dict(named_leaves(jax.grad(loss)(params, example)))
        for name, delta in tapped.flatten(deltas).items():
            assert tapped.layers[name].is_outer_product
            matrix = jnp.vstack([inputs[name].T @ delta, delta.sum(0)])
            found |= tapped.layers[name].from_matrix(matrix, expected)
        return found, expected

    found, expected = compute_both(params, example)
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=1e-10)


@pytest.mark.release
@pytest.mark.parametrize("kernel_shape", [(4, 3), (2, 2, 3)])
def test_hand_written_taps_give_the_same_scores(kernel_shape, float64):
    def tapped_loss(params, taps, x):
        x, layer = x * params["scale"][None], params["dense"]
        y = x @ layer["kernel"].reshape(4, 3) + layer["bias"][None] + taps.get("dense", 0)
        return jnp.sum(jnp.sin(y)), {"dense": x}

    params = {"dense": {"kernel": draw(*kernel_shape), "bias": draw(3)}, "scale": draw(4)}
    problem = lambda p, x: tapped_loss(p, {}, x)[0], params, draw(9, 2, 4), draw(1, 2, 4)
    by_hand = attribution.EKFAC(tapped_loss, relative_damping=0.1)
    np.testing.assert_allclose(
        attribution.influence_function(*problem, method="ekfac"),
        attribution.influence_function(*problem, method=by_hand, damping=0),
        rtol=1e-10,
    )


@pytest.mark.release
def test_gauss_newton_is_exact_where_it_is_a_kronecker_product(float64):
    """With a zero kernel, all examples have the same probabilities."""
    params, train = {"w": np.zeros((2, 3)), "b": draw(3)}, (draw(9, 2), np.arange(9) % 3)
    curvature = attribution.GaussNewton(
        lambda p, example: example[0] @ p["w"] + p["b"],
        lambda z, example: optax.softmax_cross_entropy_with_integer_labels(z, example[1]),
    )

    def loss(params, example):
        return curvature.divergence(curvature.predict(params, example), example)

    found = attribution.influence_function(
        loss, params, train, train, method=attribution.EKFAC(), curvature=curvature, damping=0.1
    )
    inputs, p = np.column_stack([train[0], np.ones(9)]), np.asarray(jax.nn.softmax(params["b"]))
    matrix = np.kron(inputs.T @ inputs / 9, np.diag(p) - np.outer(p, p)) + 0.1 * np.eye(9)
    gradients = np.einsum("ni,no->nio", inputs, p - np.eye(3)[train[1]]).reshape(9, -1)
    np.testing.assert_allclose(found, gradients @ np.linalg.solve(matrix, gradients.T), atol=1e-10)


@pytest.mark.release
def test_other_uses_of_a_kernel_count_in_its_eigenvalues(float64):
    def loss(w, x):
        return jnp.sin(x @ w) + w @ w / 2

    w, train = draw(3), draw(9, 3)
    method = attribution.EKFAC()
    found = attribution.influence_function(loss, w, train, train, method=method, damping=0.1)
    rotated = (np.cos(train @ w)[:, None] * train + w) @ np.linalg.eigh(train.T @ train)[1]
    expected = rotated / (np.mean(rotated**2, 0) + 0.1) @ rotated.T
    np.testing.assert_allclose(found, expected, atol=1e-10)


@pytest.mark.release
def test_a_depthwise_convolution_has_the_eigenvalues_of_its_true_gradients(float64):
    """The mean self-influence is the number of weights in any basis, if the eigenvalues fit it."""
    apply, params, _ = of_linen(nn.Conv(3, (2,), feature_group_count=3), 5, 3)
    problem = lambda p, x: jnp.sum(jnp.sin(apply(p, x))), params, draw(9, 5, 3), draw(9, 5, 3)
    scores = attribution.influence_function(*problem, method=attribution.EKFAC(), damping=0)
    np.testing.assert_allclose(scores.diagonal().mean(), 2 * 3 + 3, rtol=1e-10)


def test_an_offset_per_token_is_no_bias():
    def loss(p, x):
        return jnp.sum(x @ p["w"] + p["b"][:, None])

    search = layer_search.find_layers(loss, {"w": draw(3, 3), "b": draw(3)}, draw(3, 3))
    assert search.layers["w"].bias is None


def test_weights_that_are_no_layer_are_named_but_embeddings_are_not():
    def loss(p, ids):
        x, _ = jax.lax.scan(lambda x, w: (x @ w, None), p["table"][ids], p["stack"])
        return jnp.sum(x @ jnp.tanh(p["bounded"]) @ p["dense"] @ p["wide"])

    params = dict.fromkeys(("table", "bounded", "dense"), draw(3, 3))
    params |= {"stack": draw(2, 3, 3), "wide": draw(3, 20_000)}
    with logs(match=r"3 weight arrays, such as \['bounded', 'stack', 'wide'"):
        assert list(tapping.insert_taps(loss, params, np.arange(2)).layers) == ["dense"]


def test_unsuitable_arguments_get_a_remedy():
    def loss(w, x):
        return jnp.sum(w * x)

    problem = loss, draw(3), draw(4, 3), draw(1, 3)
    with pytest.raises(TypeError, match="For a plain loss, omit it"):
        attribution.EKFAC(loss)
    with pytest.raises(ValueError, match="found no linear layer"):
        attribution.influence_function(*problem, method="ekfac")
    with pytest.raises(TypeError, match="with a custom curvature"):
        attribution.influence_function(*problem, method="ekfac", curvature=lambda *_: None)
    wide = attribution.GaussNewton(lambda w, x: jnp.tile(w @ x, 2000), lambda z, _: z @ z)
    with pytest.raises(ValueError, match="got 2,000; use `Fisher`"):
        attribution.influence_function(*problem, method="ekfac", curvature=wide)
