"""Attention against NumPy; layers that share a scope keep the names of BERT."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import special

from gossamer.language.config import EncoderConfig
from gossamer.language.networks import (
    Attention,
    Classifier,
    Encoder,
    EncoderLayer,
    FeedForward,
    pool,
)


@pytest.mark.release
def test_attention_is_that_of_the_paper(float64, key):
    x, y = jax.random.normal(key, (2, 3, 6)), jax.random.normal(key, (2, 4, 6))
    visible = jnp.array([[[True, True, False, True]], [[True, False, False, False]]])
    model = Attention(6, 2)

    def run(module, x, y):
        return module(x, module.project(y), visible)

    found, variables = model.init_with_output(key, x, y, method=run)
    p = jax.tree.map(np.asarray, variables["params"])
    for row in range(2):
        keys = np.asarray(visible)[row, 0]
        query, keys_, values = (
            (np.asarray(z)[row] @ p[name]["kernel"] + p[name]["bias"]).reshape(-1, 2, 3)
            for z, name in ((x, "query"), (y, "key"), (y, "value"))
        )
        mixed = np.zeros((3, 2, 3))
        for head in range(2):
            scores = query[:, head] @ keys_[keys, head].T / np.sqrt(3)
            mixed[:, head] = special.softmax(scores, axis=-1) @ values[keys, head]
        expected = mixed.reshape(3, 6) @ p["output"]["kernel"] + p["output"]["bias"]
        np.testing.assert_allclose(found[row], expected, rtol=1e-10)


@pytest.mark.release
def test_a_layer_has_its_parts_beside_each_other(key):
    x, valid = jnp.ones((1, 3, 4)), jnp.ones((1, 3), bool)
    params = EncoderLayer(4, 2, 5).init(key, x, valid)["params"]
    dense = {"query", "key", "value", "output", "expand", "contract"}
    assert set(params) == dense | {"attention_norm", "output_norm"}


@pytest.mark.release
def test_activations_are_as_asked(key):
    x = jnp.array([[-1.0, 2.0]])
    model = FeedForward(2, 3, jax.nn.relu)
    params = model.init(key, x)["params"]
    wide = np.maximum(x @ params["expand"]["kernel"], 0)
    expected = wide @ params["contract"]["kernel"]
    np.testing.assert_allclose(model.apply({"params": params}, x), expected, rtol=1e-6)


CONFIG = EncoderConfig(layers=1, size=6, heads=2, hidden=5, max_length=7, dropout=0.0)
IDS = np.array([[2, 5, 6, 3, 0, 0], [2, 4, 3, 0, 0, 0]])


def norm(x, p):
    x = (x - x.mean(-1, keepdims=True)) / np.sqrt(x.var(-1, keepdims=True) + 1e-12)
    return x * p["scale"] + p["bias"]


def dense(x, p):
    return x @ p["kernel"] + p["bias"]


def encode(p, ids):
    """One text without padding, by the definition."""
    x = norm(p["tokens"][ids] + p["positions"][: len(ids)], p["norm"])
    layer = p["layer_0"]
    query, key, value = (
        dense(x, layer[name]).reshape(-1, 2, 3) for name in ("query", "key", "value")
    )
    mixed = np.zeros_like(query)
    for head in range(2):
        scores = query[:, head] @ key[:, head].T / np.sqrt(3)
        mixed[:, head] = special.softmax(scores, axis=-1) @ value[:, head]
    x = norm(x + dense(mixed.reshape(x.shape), layer["output"]), layer["attention_norm"])
    wide = dense(x, layer["expand"])
    wide = wide * special.ndtr(wide)
    return norm(x + dense(wide, layer["contract"]), layer["output_norm"])


@pytest.mark.release
def test_numpy_agrees(float64, key):
    model = Encoder(CONFIG, 9)
    params = jax.jit(model.init)(key, jnp.asarray(IDS))["params"]
    params = jax.tree.map(  # biases and scales must count
        lambda leaf: leaf + 0.1 * jnp.cos(jnp.arange(leaf.size, dtype=float)).reshape(leaf.shape),
        params,
    )
    found = jax.jit(model.apply)({"params": params}, jnp.asarray(IDS))
    plain = jax.tree.map(np.asarray, params)
    for row, length in enumerate((4, 3)):
        expected = encode(plain, IDS[row, :length])
        np.testing.assert_allclose(found[row, :length], expected, rtol=1e-8, atol=1e-8)
        pooled = pool(found, jnp.asarray(IDS))[row]
        np.testing.assert_allclose(pooled, expected.mean(0), rtol=1e-8, atol=1e-8)


@pytest.mark.release
def test_padding_does_not_matter(key):
    model = Classifier(CONFIG, 9, 3)
    params = jax.jit(model.init)(key, jnp.asarray(IDS))["params"]
    apply = jax.jit(model.apply)
    whole, cut = (apply({"params": params}, jnp.asarray(x)) for x in (IDS, IDS[:, :4]))
    np.testing.assert_allclose(whole, cut, rtol=1e-5, atol=1e-6)
    single = apply({"params": params}, jnp.asarray(IDS[0]))
    np.testing.assert_allclose(single, whole[0], rtol=1e-5, atol=1e-6)


@pytest.mark.release
def test_packed_texts_do_not_see_each_other(key):
    encoder = Encoder(EncoderConfig(layers=1, size=8, heads=2, hidden=8), 20)
    apart = np.array([[2, 7, 9, 3], [2, 5, 3, 0]])
    variables, apply = jax.jit(encoder.init)(key, apart), jax.jit(encoder.apply)
    packed = apply(variables, apart.ravel(), positions=np.array([0, 1, 2, 3, 0, 1, 2, 0]))
    np.testing.assert_allclose(packed[:7], apply(variables, apart)[apart > 0], rtol=1e-6, atol=1e-6)
