"""A call of a packed network is fused unless it is traced or sharded, and agrees with `apply`."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.programs import compiled
from gossamer.core.programs.weights import Weights
from gossamer.core.quantization.fusion import inference

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).standard_normal((4, 32), np.float32)


def network(params, x, *, rectifies=True, shift=0.0):
    y = x @ params["kernel"] + params["bias"][None]
    return (jax.nn.relu(y) if rectifies else y) + shift


@pytest.fixture(scope="module")
def packed():
    kernel = np.random.default_rng(1).standard_normal((32, 32), np.float32) / 6
    params = {"kernel": jnp.asarray(kernel), "bias": jnp.asarray(X[0])}
    return gossamer.quantize_pretrained(network, params, [X] * 3, logits=False)


@pytest.fixture
def small(packed):
    """A network that has compiled nothing yet."""
    return dataclasses.replace(packed, params=dict(packed.params))


@pytest.fixture
def fusions(monkeypatch):
    """Grows with each program that is fused."""
    seen, fuse = [], inference.fuse
    monkeypatch.setattr(inference, "fuse", lambda function: seen.append(1) or fuse(function))
    return seen


@pytest.mark.parametrize("keywords", [{}, {"rectifies": False, "shift": 2.0}])
def test_a_plain_call_is_fused_once(small, fusions, keywords):
    expected = jax.jit(lambda params, x: small.apply(params, x, **keywords))
    for x in X, -X:
        np.testing.assert_allclose(small(x, **keywords), expected(small.params, x), atol=1e-6)
    assert len(fusions) == 1


def on_two_devices(function):
    mesh = gossamer.make_mesh((2,), ("data",))
    return function(jax.device_put(X, jax.NamedSharding(mesh, jax.P("data"))))


USES = {
    "grad": lambda function: jax.grad(lambda x: function(x).sum())(X),
    "vmap": lambda function: jax.vmap(function)(X[:, None]),
    "known inputs in an export": lambda f: jax.export.export(jax.jit(lambda: f(X)))().call(),
    "sharded": on_two_devices,
}


@pytest.mark.release
@pytest.mark.parametrize("use", USES)
def test_a_traced_or_sharded_call_is_apply(small, fusions, use):
    expected = USES[use](lambda x: jax.jit(small.apply)(small.params, x))
    np.testing.assert_array_equal(USES[use](small), expected)
    assert not fusions


def test_a_replaced_parameter_takes_effect(small):
    before = small(X, rectifies=False)
    small.params["bias"] = small.params["bias"] + 1
    np.testing.assert_allclose(small(X, rectifies=False), before + 1, atol=1e-6)


def test_a_replaced_packed_weight_takes_effect(small):
    bias, kernel = small.params["bias"][None], small.params["kernel"]
    product = small(X, rectifies=False) - bias
    small.params["kernel"] = dataclasses.replace(kernel, smoothing=-kernel.smoothing)
    np.testing.assert_allclose(small(X, rectifies=False), bias - product, atol=1e-6)


def test_a_removed_parameter_is_missed(small):
    small(X)
    del small.params["bias"]
    with pytest.raises(KeyError, match="bias"):
        small(X)


def test_weights_that_differ_in_a_constant_share_no_program(tmp_path):
    def total(params):
        return params["large"].sum() + params["small"].sum()

    programs = compiled.ProgramCache(tmp_path, (), None, "")
    for value in 1, 2:
        params = {"key": jax.random.key(0), "large": np.ones(10_000), "small": np.full(3, value)}
        weights = Weights(params, embeds_small=True)
        assert len(weights.leaves) == 2
        assert programs.run(total, weights, ()) == 10_000 + 3 * value
