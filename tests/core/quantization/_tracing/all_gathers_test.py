"""Weights behind `all_gather` are rounded as on one device, whose gradients are the oracle."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer

from ....arrays import draw_on_device as draw

X = draw(8, 32, seed=9)
ATOL = 2e-5  # sums of 8 rows and 32 terms in another order, with results of up to 10


def gather_rows(w):
    return jax.lax.all_gather(w, "data", tiled=True)


def stack_rows(w):
    return jax.lax.all_gather(w, "data").reshape(32, 32)


def gather_transposed(w):
    return jax.lax.all_gather(w.T, "data", tiled=True).T


def gather_twice(w):
    return jax.lax.all_gather(gather_rows(w), "model", axis=1, tiled=True)


@jax.custom_gradient
def gather_with_own_gradient(w):
    return gather_rows(w), lambda g: jax.lax.psum_scatter(g, "data", tiled=True)


GATHERS = {  # of one layer, with the spec of the stack
    "rows": (gather_rows, jax.P(None, "data")),
    "stacked": (stack_rows, jax.P(None, "data")),
    "transposed": (gather_transposed, jax.P(None, None, "data")),
    "own gradient": (gather_with_own_gradient, jax.P(None, "data")),
    "twice": (gather_twice, jax.P(None, "data", "model")),
}


def layers(gather, params, x):
    return jax.lax.scan(lambda x, w: (jnp.tanh(x @ gather(w)), None), x, params["layers"])[0]


def divide(function, spec):
    rows, mesh = jax.P(("data", "model")), gossamer.make_mesh((4, 2), ("data", "model"))
    return jax.shard_map(function, mesh=mesh, in_specs=(spec, rows), out_specs=rows)


def differentiate(function):
    def loss(params):
        outputs = function(params, X)
        return jnp.sin(outputs).sum(), outputs

    return jax.jit(jax.grad(loss, has_aux=True))(draw_params())


def draw_params():
    return {"layers": draw(2, 32, 32) / 6}


@functools.cache
def on_one_device():
    return differentiate(gossamer.quantize(functools.partial(layers, lambda w: w)))


@pytest.mark.release
@pytest.mark.parametrize("name", GATHERS)
@pytest.mark.parametrize("is_inside", [True, False])
def test_gathered_weights_are_rounded_whole(name, is_inside):
    gather, spec = GATHERS[name]
    function = functools.partial(layers, gather)
    network = gossamer.quantize(function if is_inside else divide(function, spec))
    found = differentiate(divide(network, spec) if is_inside else network)
    chex.assert_trees_all_close(found, on_one_device(), atol=ATOL)
    packed = gossamer.pack_model(network, draw_params()).params
    served = jax.jit(gossamer.deployed(divide(function, spec)))(packed, X)
    np.testing.assert_allclose(served, found[1], atol=ATOL)


@pytest.mark.release
def test_shards_may_be_gathered_under_pmap():
    network = gossamer.quantize(functools.partial(layers, gather_rows))
    shards = {"layers": jnp.stack(jnp.split(draw_params()["layers"], 4, axis=1))}
    found = jax.pmap(network, "data")(shards, X.reshape(4, 2, 32))
    np.testing.assert_allclose(found.reshape(8, 32), on_one_device()[1], atol=ATOL)


@pytest.mark.slow
def test_release_0_6_0_leaves_gathered_weights_in_float():
    function = divide(functools.partial(layers, gather_rows), jax.P(None, "data"))
    with pytest.raises(ValueError, match="layers is not multiplied as it stands"):
        gossamer.quantize(function, release="0.6.0").init(draw_params(), X)
