"""Clips get their gradients inside functions with custom derivatives, whose rules still apply."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus

from ....arrays import draw
from ....reference_layers import fake_quantize

pytestmark = pytest.mark.slow

POLICY = gossamer.Policy(
    weights=((".*", sawb_plus(4, CHANNEL)),), activations=((".*", pact_plus(4)),)
)
PARAMS = {"first": {"kernel": draw(4, 6, seed=1)}, "second": {"kernel": draw(6, 3, seed=2)}}
INPUTS = draw(2, 3, 4)
ATOL = 1e-4  # of gradients near 10, which sum some dozen float32 products


def with_jvp(function, factor=1.0):
    def rule(primals, tangents):
        outputs, changes = jax.jvp(function, primals, tangents)
        return outputs, factor * changes

    custom = jax.custom_jvp(function)
    custom.defjvp(rule)
    return custom


def with_vjp(function, factor=1.0):
    custom = jax.custom_vjp(function)
    custom.defvjp(
        lambda *operands: (function(*operands), operands),
        lambda operands, gradient: jax.vjp(function, *operands)[1](factor * gradient),
    )
    return custom


def dense(x, kernel):
    return (x.reshape(-1, x.shape[-1]) @ kernel).reshape(*x.shape[:-1], -1)


def two_layers(layer):
    return lambda params, x: layer(
        jnp.tanh(layer(x, params["first"]["kernel"])), params["second"]["kernel"]
    )


def fused(wrap):
    """Both layers in one function, so that the second one's input is none of its operands."""
    return wrap(two_layers(dense))


def gradients(function):
    """Those of the clips, the weights and the inputs under `quantize`, with the clips."""
    network = gossamer.quantize(function, POLICY)
    clips = jax.tree.map(lambda x: 0.7 * x, jax.jit(network.init)(PARAMS, INPUTS))

    def loss(clips, params, x):
        return network.apply(params, clips, x).sum()

    found = jax.jit(jax.grad(loss, (0, 1, 2)))(clips, PARAMS, INPUTS)
    return found, clips, gossamer.round_weights(network, PARAMS, clips)


def reference_gradients(layer, clips, rounded):
    def loss(clips, params, x):
        x = layer(fake_quantize(pact_plus(4), clips["first/input"], x), params["first"]["kernel"])
        x = fake_quantize(pact_plus(4), clips["second/input"], jnp.tanh(x))
        return layer(x, params["second"]["kernel"]).sum()

    return jax.jit(jax.grad(loss, (0, 1, 2)))(clips, rounded, INPUTS)


@pytest.mark.release
@pytest.mark.parametrize("wrap", [with_jvp, with_vjp])
def test_a_rule_gives_all_gradients_of_a_layer_whose_input_is_its_operand(wrap):
    layer = wrap(dense, factor=-2.0)
    actual, *values = gradients(two_layers(layer))
    chex.assert_trees_all_close(actual, reference_gradients(layer, *values), atol=ATOL)


@pytest.mark.release
@pytest.mark.parametrize("wrap", [with_jvp, with_vjp])
def test_the_clips_of_an_inner_activation_get_their_gradient_from_the_body(wrap):
    actual, *values = gradients(fused(wrap))
    expected = reference_gradients(dense, *values)
    chex.assert_trees_all_close(actual[0]["second/input"], expected[0]["second/input"], atol=ATOL)
    assert all(map(np.any, jax.tree.leaves(actual)))


@pytest.mark.release
def test_a_rule_that_stops_gradients_stops_those_of_weights_and_inputs():
    (_, *others), *_ = gradients(fused(lambda function: with_vjp(function, factor=0.0)))
    assert not any(map(np.any, jax.tree.leaves(others)))


def test_clips_in_a_body_without_a_derivative_are_named():
    def in_loop(params, x):
        y = two_layers(dense)(params, x)
        return jax.lax.while_loop(lambda y: jnp.abs(y).max() > 1, lambda y: y / 2, y)

    custom = jax.custom_vjp(in_loop)
    custom.defvjp(lambda *operands: (in_loop(*operands), operands), lambda operands, _: operands)
    with pytest.warns(gossamer.GossamerUserWarning, match="second/kernel cannot be learned"):
        (of_clips, *_), *_ = gradients(custom)
    assert not any(map(np.any, jax.tree.leaves(of_clips["second/input"])))


@pytest.mark.release
@pytest.mark.parametrize("function", [two_layers(with_vjp(dense)), fused(with_jvp)])
def test_shard_map_gives_the_clips_the_gradient_of_the_whole_batch(function):
    (expected, *_), clips, _ = gradients(function)
    network = gossamer.quantize(function, POLICY)
    mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Auto,))

    @jax.shard_map(mesh=mesh, in_specs=(jax.P(), jax.P(), jax.P("data")), out_specs=jax.P())
    def loss(clips, params, x):
        params = jax.lax.pcast(params, "data", to="varying")  # as a custom VJP demands
        return jax.lax.psum(network.apply(params, clips, x).sum(), "data")

    chex.assert_trees_all_close(jax.jit(jax.grad(loss))(clips, PARAMS, INPUTS), expected, atol=ATOL)
