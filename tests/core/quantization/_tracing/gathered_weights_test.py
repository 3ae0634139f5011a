"""Weights that a model gathers by index keep the gather's fill value, and their own scales."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import gossamer

from ....arrays import draw
from ..formats.q4_0_cases import by_gguf

X, EXPERTS = draw(4, 32, seed=1), {"experts": draw(3, 32, 32) / 6}
IDS = np.array([0, 3, 2, -4])  # two are out of bounds


def convolve(x, kernel):
    return lax.conv(x.T[None], kernel[..., None], [1], "SAME")[0].T


# Each takes a function that gathers experts.
USES = {
    "by_token": lambda take, x, ids: jnp.einsum("td,tdf->tf", x, take(ids)),
    "for_all_tokens": lambda take, x, ids: jnp.einsum("td,edf->tef", x, take(ids)),
    "summed": lambda take, x, ids: jnp.einsum("td,tdf->f", x, take(ids)),
    "transposed": lambda take, x, ids: jnp.einsum("td,ftd->tf", x, take(ids).transpose(2, 0, 1)),
    "one": lambda take, x, ids: x @ take(ids[0]) + x @ take(ids[1]),
    "scanned": lambda take, x, ids: x @ take(ids[0]) + lax.map(jnp.sum, take(ids))[:, None],
    "in_a_checkpoint": lambda take, x, ids: jax.checkpoint(jnp.matmul)(x, take(ids)),
    "convolved": lambda take, x, ids: convolve(x, take(ids[0])) + convolve(x, take(ids[1])),
}


def make_model(use, fill_value):
    def model(params, x, ids):
        return USES[use](
            lambda ids: jnp.take(params["experts"], ids, axis=0, fill_value=fill_value), x, ids
        )

    return model


def assert_close(found, expected):
    # Sums of up to 1,024 float32 terms, in different orders.
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.sampled(0, 0, always=["by_token-0.0"])
@pytest.mark.parametrize("fill_value", [0.0, 0.5, None])
@pytest.mark.parametrize("use", USES)
def test_an_index_out_of_bounds_gets_the_fill_value(use, fill_value):
    model = make_model(use, fill_value)
    network = gossamer.quantize(model, activation_bits=32)

    def differentiate(function, params):
        def run(params, x):
            y, pull_back = jax.vjp(lambda params, x: function(params, x, IDS), params, x)
            return y, pull_back(jnp.ones_like(y))

        y, gradients = jax.jit(run)(params, X)
        return y, gradients if fill_value is not None else ()  # the default is NaN

    found = differentiate(network, EXPERTS)
    expected = differentiate(model, gossamer.round_weights(network, EXPERTS))
    jax.tree.map(assert_close, found, expected)
    assert_close(gossamer.pack_model(network, EXPERTS)(X, IDS), expected[0])


@pytest.mark.release
def test_an_eager_module_fills_too_and_its_other_tokens_do_not_change():
    class Experts(eqx.Module):
        experts: jax.Array

        def __call__(self, x, ids):
            return make_model("by_token", None)({"experts": self.experts}, x, ids)

    module = gossamer.quantize(Experts(jnp.asarray(EXPERTS["experts"])), activation_bits=8)
    found, in_bounds = np.asarray(module(X, IDS)), np.asarray(module(X, IDS % 3))
    assert np.isnan(found[1::2]).all()
    np.testing.assert_array_equal(found[::2], in_bounds[::2])
    assert np.isfinite(jax.grad(lambda x: module(x, IDS % 3).sum())(X)).all()


TABLE = {"table": draw(128, 160)}  # [width, vocabulary]
LOOKUPS = {
    "columns": lambda params, ids: params["table"][:, ids].T,
    "transposed": lambda params, ids: params["table"].T[ids],
    "one_by_one": lambda params, ids: lax.map(lambda token: params["table"][:, token], ids),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_each_column_of_a_table_has_scales_of_its_own(lookup):
    network, ids = gossamer.quantize(LOOKUPS[lookup], gossamer.q4_0()), np.array([5, 150, 6])
    found = jax.jit(network)(TABLE, ids)
    np.testing.assert_array_equal(found, by_gguf(TABLE["table"]).T[ids])
