"""A weight that is trained in shards keeps their codes, in later calls and in the file."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer import testing
from gossamer.core.quantization import max_abs

from ....arrays import draw_on_device as draw

X = draw(4, 64, seed=9)
ATOL = 2e-5  # sums of up to 128 terms in another order, with results of up to 5
LAYERS = {  # the function, and each weight's shape and spec
    "columns and rows": (
        lambda w, x: jnp.tanh(x @ w["up"]) @ w["down"],
        {"up": ((64, 128), jax.P(None, "model")), "down": ((128, 32), jax.P("model"))},
    ),
    "one head each": (
        lambda w, x: jnp.einsum("rhk,hko->ro", jnp.einsum("ri,ihk->rhk", x, w["q"]), w["o"]),
        {"q": ((64, 2, 32), jax.P(None, "model")), "o": ((2, 32, 32), jax.P("model"))},
    ),
    "one output each": (
        lambda w, x: jnp.tile(x, (1, 16)) @ w["up"] @ w["down"],
        {"up": ((1024, 2), jax.P(None, "model")), "down": ((2, 4), jax.P("model"))},
    ),
    "small shards": (
        lambda w, x: x @ w["first"] @ w["up"] @ w["down"].T,
        {
            "first": ((64, 256), jax.P()),
            "up": ((256, 32), jax.P(None, "model")),
            "down": ((32, 32), jax.P(None, "model")),
        },
    ),
}


def divide(function, weights, devices=2):
    specs = {name: spec for name, (_, spec) in weights.items()}
    return jax.shard_map(
        lambda params, x: jax.lax.psum(function(params, x), "model"),
        mesh=gossamer.make_mesh((devices,), ("model",)),
        in_specs=(specs, jax.P()),
        out_specs=jax.P(),
    )


def draw_params(weights):
    return {name: draw(*x[0], seed=seed) / 8 for seed, (name, x) in enumerate(weights.items())}


@pytest.mark.release
@pytest.mark.parametrize("name", LAYERS)
def test_the_whole_weights_give_the_outputs_of_their_shards(name, tmp_path):
    function, weights = LAYERS[name]
    params, network = draw_params(weights), gossamer.quantize(function)
    network.init(params, X)
    trained = jax.jit(divide(network, weights))(params, X)
    np.testing.assert_allclose(jax.jit(network)(params, X), trained, atol=ATOL)

    gossamer.pack_model(network, params).save(tmp_path / "packed")
    small = gossamer.load_pretrained(tmp_path / "packed", function)
    for packed in small.apply, gossamer.deployed(divide(function, weights)):
        np.testing.assert_allclose(jax.jit(packed)(small.params, X), trained, atol=ATOL)


@pytest.mark.release
def test_shards_are_trained_as_floats_with_their_values():
    function, weights = LAYERS["columns and rows"]

    def run(model, params):
        loss = jax.value_and_grad(lambda params: jnp.sin(divide(model, weights)(params, X)).sum())
        return jax.jit(loss)(params)

    network = gossamer.quantize(function, activation_bits=32)
    rounded = testing.assert_same_model(run, function, network, draw_params(weights))
    assert {*rounded} == {"up", "down"}


@pytest.mark.release
def test_a_module_is_packed_as_its_shards_were_rounded(nnx):
    model = gossamer.quantize(nnx.Linear(64, 32, use_bias=False, rngs=nnx.Rngs(0)))
    graph, state = nnx.split(model)
    divided = jax.shard_map(
        lambda state, x: jax.lax.psum(nnx.merge(graph, state)(x), "model"),
        mesh=gossamer.make_mesh((2,), ("model",)),
        in_specs=(jax.P("model"), jax.P(None, "model")),
        out_specs=jax.P(),
    )
    trained = jax.jit(divided)(state, X)
    np.testing.assert_allclose(gossamer.pack_model(model).module(X), trained, atol=ATOL)


@pytest.mark.release
@pytest.mark.parametrize("factor", [0, 1e-3], ids=["zeros", "tiny weights"])
def test_shards_of_outputs_that_disagree_are_packed_as_they_were_trained(factor):
    function, weights = LAYERS["columns and rows"]
    params, network = draw_params(weights), gossamer.quantize(function)
    params["up"] = params["up"].at[:8, :64].multiply(factor)  # only in the first shard
    trained = jax.jit(divide(network, weights))(params, X)
    np.testing.assert_allclose(gossamer.pack_model(network, params)(X), trained, atol=ATOL)


def train(model, params):
    """Returns the outputs of a call that is differentiated."""
    return jax.jit(lambda params: jax.vjp(jax.jit(model), params, X)[0])(params)


@pytest.mark.release
@pytest.mark.parametrize("earlier_devices", [None, 4])
def test_a_call_before_training_decides_nothing(earlier_devices):
    function, weights = LAYERS["columns and rows"]
    params, network = draw_params(weights), gossamer.quantize(function)
    earlier = divide(network, weights, earlier_devices) if earlier_devices else network
    jax.eval_shape(earlier, params, X)
    trained = train(divide(network, weights), params)
    np.testing.assert_allclose(gossamer.pack_model(network, params)(X), trained, atol=ATOL)


@pytest.mark.release
def test_init_of_linen_decides_nothing():
    model = gossamer.quantize(nn.Dense(32, use_bias=False))
    variables = jax.jit(model.init)(jax.random.key(0), X)
    divided = jax.shard_map(
        lambda variables, x: jax.lax.psum(model.apply(variables, x), "model"),
        mesh=gossamer.make_mesh((2,), ("model",)),
        in_specs=(jax.P("model"), jax.P(None, "model")),
        out_specs=jax.P(),
    )
    trained = train(divided, variables)
    np.testing.assert_allclose(gossamer.pack_model(model, variables)(X), trained, atol=ATOL)


@pytest.mark.slow
def test_an_evaluation_in_shards_leaves_the_trained_model_as_it_is():
    function, weights = LAYERS["columns and rows"]
    params, network = draw_params(weights), gossamer.quantize(function)
    trained = train(network, params)
    with pytest.warns(UserWarning, match="This call quantizes down differently"):
        jax.eval_shape(divide(network, weights), params, X)
    np.testing.assert_allclose(gossamer.pack_model(network, params)(X), trained, atol=ATOL)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "later"), [(2, 4), (4, 2)])
def test_shards_of_another_mesh_are_told_of(first, later):
    function, weights = LAYERS["columns and rows"]
    params, network = draw_params(weights), gossamer.quantize(function)
    jax.eval_shape(divide(network, weights, first), params, X)
    with pytest.warns(UserWarning, match="This call quantizes down differently"):  # and not `up`
        jax.eval_shape(divide(network, weights, later), params, X)


@pytest.mark.slow
def test_codes_that_are_served_in_other_shards_are_told_of():
    function, weights = LAYERS["columns and rows"]
    packed = jax.eval_shape(gossamer.quantize(function).deploy, draw_params(weights), {}, X)
    with pytest.warns(UserWarning, match="down was not rounded in these shards"):
        jax.eval_shape(gossamer.deployed(divide(function, weights)), packed, X)


@pytest.mark.slow
def test_shards_with_one_scale_each_are_not_packed():
    function, weights = LAYERS["columns and rows"]
    params = draw_params(weights)
    network = gossamer.quantize(function, gossamer.Policy((("up", max_abs(4)),)))
    jax.eval_shape(divide(network, weights), params, X)
    with pytest.raises(ValueError, match=r"up was quantized in shards of shape \(64, 64\)"):
        gossamer.pack_model(network, params)
