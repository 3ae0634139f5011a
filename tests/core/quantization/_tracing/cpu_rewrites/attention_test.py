"""Attention as libraries and people write it, in the kernel against the same function in XLA."""

import functools

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from gossamer.core.kernels.cpp import calls
from gossamer.core.quantization import CHANNEL, Policy, deployed, max_abs, quantize

from .....arrays import draw

pytestmark = pytest.mark.skipif(not calls.register(), reason="the kernels are not built")

QUERY = draw(2, 15, 4, 40)  # [batch, time, heads, size]
KEY, VALUE = draw(2, 2, 37, 4, 40, seed=1)
BIAS = draw(1, 4, 15, 37, seed=2)
MASK = (draw(2, 1, 15, 37, seed=3) < 0.5) & (np.arange(37) < 14)  # hides whole panels
MASK[0, 0, 3] = False  # a query that sees no key
LOWEST = np.finfo(np.float32).min


def written(weigh):
    """Attention by einsum whose weights are a function of the scores and the mask."""

    def attend(q, k, v, mask):
        weights = weigh(jnp.einsum("bqhd,bkhd->bhqk", q, k) / 6, mask)
        return jnp.einsum("bhqk,bkhd->bqhd", weights, v)

    return attend


def masked(scores, mask, fill=-1e9):
    return jax.nn.softmax(jnp.where(mask, scores, fill))


def unshifted(scores, mask):
    exponentials = jnp.exp(jnp.where(mask, scores, -1e9))
    return exponentials / exponentials.sum(-1, keepdims=True)


def divided_late(q, k, v, mask):
    q, k, v = (x.swapaxes(1, 2) for x in (q, k, v))
    scores = jnp.where(mask, (q * 0.2) @ k.mT, -1e4)
    exponentials = jnp.exp(scores - scores.max(-1, keepdims=True))
    return exponentials @ v[..., :32] / exponentials.sum(-1, keepdims=True)


def merged_heads(q, k, v, mask):
    q, k, v = (x.swapaxes(1, 2).reshape(8, -1, 40) for x in (q, k, v))
    weights = masked((q @ k.mT).reshape(2, 4, 15, 37) / 6 + BIAS, mask)
    return weights.reshape(8, 15, 37) @ v


def keys_first(q, k, v, mask):
    scores = jnp.where(mask[0, 0].T, k[0, :, 0] @ q[0, :, 0].T / 6, -1e9)
    return v[0, :, 0].T @ jax.nn.softmax(scores, axis=0)


def repeated_keys(q, k, v, mask):
    k, v = (jnp.repeat(x[:, :, :2], 2, axis=2) for x in (k, v))
    return written(masked)(q, k, v, mask)


def by_jax(q, k, v, mask):
    lengths = jnp.array([15, 9])
    k, v = k[:, :, :2], v[:, :, :2]
    return jax.nn.dot_product_attention(
        q, k, v, BIAS, mask, is_causal=True, query_seq_lengths=lengths
    )


def by_equinox(q, k, v, mask):
    layer = eqx.nn.MultiheadAttention(4, 160, key=jax.random.key(0))
    q, k, v = (x.reshape(2, -1, 160) for x in (q, k, v))
    return jax.vmap(layer)(q, k, v, mask[:, 0])


def in_control_flow(q, k, v, mask):
    layer = jax.checkpoint(lambda q: written(masked)(q, k, v, mask))

    def step(q, is_on):
        return jax.lax.cond(is_on, layer, lambda q: q, q), None

    return jax.jit(lambda q: jax.lax.scan(step, q, jnp.array([True, False, True]))[0])(q)


RECOGNIZED = {
    "jax": by_jax,
    "linen": lambda q, k, v, mask: nn.dot_product_attention(q, k, v, BIAS, mask),
    "nnx": lambda q, k, v, mask: nnx.dot_product_attention(q, k, v, mask=mask),
    "equinox": by_equinox,
    "no mask": written(lambda s, mask: jax.nn.softmax(s)),
    "infinite fill": written(functools.partial(masked, fill=-np.inf)),
    "mild fill": written(functools.partial(masked, fill=-3.0)),
    "inverted mask": written(lambda s, mask: jax.nn.softmax(jnp.where(~mask, LOWEST, s))),
    "additive mask": written(lambda s, mask: jax.nn.softmax(s + (1.0 - mask) * LOWEST)),
    "bias after mask": written(lambda s, mask: jax.nn.softmax(jnp.where(mask, s, -30) * 2 - BIAS)),
    "two masks": written(lambda s, mask: masked(jnp.where(BIAS > -1, s, -1e4), mask)),
    "scale by head": written(lambda s, mask: masked(s * BIAS[:, :, :1, :1], mask)),
    "softmax with where": written(lambda s, mask: jax.nn.softmax(s, where=mask)),
    "zeroed weights": written(lambda s, mask: jnp.where(mask, masked(s, mask), 0)),
    "unshifted": written(unshifted),
    "divided late": divided_late,
    "merged heads": merged_heads,
    "keys first": keys_first,
    "repeated keys": repeated_keys,
    "one query": lambda q, k, v, mask: repeated_keys(q[:, :1], k, v, mask[:, :, :1]),
    "control flow": in_control_flow,
}


def returns_weights(q, k, v, mask):
    weights = masked(jnp.einsum("bqhd,bkhd->bhqk", q, k), mask)
    return jnp.einsum("bhqk,bkhd->bqhd", weights, v), weights.mean(1)


def transposed_total(q, k, v, mask):
    exponentials = jnp.exp(q[0, :, 0] @ k[0, :15, 0].T / 6)
    return exponentials / exponentials.sum(-1)[None] @ v[0, :15, 0]


@jax.custom_jvp
def _softmax(scores):
    """With the name of JAX's own, and a derivative that must not be lost."""
    return jax.nn.softmax(scores)


_softmax.defjvps(lambda tangent, *_: tangent)

LEFT_ALONE = {
    "own derivative": written(lambda s, mask: _softmax(s)),
    "weights used": returns_weights,
    "another axis": written(lambda s, mask: jax.nn.softmax(s, axis=-2)),
    "two axes": written(lambda s, mask: jax.nn.softmax(s, axis=(-2, -1))),
    "dropout": written(lambda s, mask: jnp.where(BIAS > 0, masked(s, mask), 0)),
    "capped": written(lambda s, mask: masked(jnp.tanh(s), mask)),
    "scale by key": written(lambda s, mask: masked(s * BIAS, mask)),
    "negated": written(lambda s, mask: masked(BIAS - s, mask)),
    "another total": written(lambda s, mask: jnp.exp(s) / jnp.exp(2 * s).sum(-1, keepdims=True)),
    "no total": written(lambda s, mask: jnp.exp(s)),
    "transposed total": transposed_total,
    "small heads": lambda q, k, v, mask: written(masked)(q[..., :16], k[..., :16], v, mask),
}


def deploy(function, **options):
    return functools.partial(deployed(lambda _, *inputs: function(*inputs), **options), {})


def kernel_operands(function, *inputs):
    """The line of the lowered program that calls the kernel; empty if there is none."""
    lines = jax.jit(function).lower(*inputs).as_text().splitlines()
    return "".join(line for line in lines if calls.ATTENTION in line)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", RECOGNIZED)
def test_attention_enters_the_kernel_and_gives_the_same(name):
    function, inputs = RECOGNIZED[name], (QUERY, KEY, VALUE, MASK)
    lowered = jax.jit(deploy(function)).lower(*inputs)
    assert calls.ATTENTION in lowered.as_text()
    assert "exponential" not in lowered.as_text()
    np.testing.assert_allclose(lowered.compile()(*inputs), jax.jit(function)(*inputs), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", LEFT_ALONE)
def test_what_is_not_surely_attention_is_left_alone(name):
    assert not kernel_operands(deploy(LEFT_ALONE[name]), QUERY, KEY, VALUE, MASK)


@pytest.mark.slow
def test_the_option_leaves_attention_alone_and_policies_get_the_kernel():
    inputs = QUERY, KEY, VALUE, MASK
    assert not kernel_operands(deploy(by_jax, native_attention=False), *inputs)
    network = quantize(lambda _, *inputs: by_jax(*inputs), Policy())
    assert kernel_operands(network.apply, {}, {}, *inputs)


@pytest.mark.slow
def test_masks_and_repeated_keys_reach_the_kernel_unexpanded():
    call = kernel_operands(deploy(repeated_keys), QUERY, KEY, VALUE, MASK[:, :, :1])
    assert "tensor<2x37x2x1x40xf32>" in call
    assert "tensor<2x1x1x1x37xi1>" in call


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "shape", "axis"),
    [
        (0, (3, 1), -2),
        (1, (5, 16), -2),
        (2, (4, 32), -2),
        (3, (3, 4), -2),
        (4, (1, 5), -2),
        (5, (1, 1, 1), -2),
        (6, (1, 1), -3),
    ],
)
def test_the_handler_refuses_arrays_that_do_not_fit(place, shape, axis):
    shapes = [(3, 32), (5, 32), (5, 32), (3, 5), (1, 1), (1, 1), (1, 1)]
    shapes[place] = shape
    arrays = [np.ones(each, bool if n == 3 else np.float32) for n, each in enumerate(shapes)]
    axes = dict.fromkeys(("query_axis", "key_axis", "value_axis"), np.int32(axis))
    call = jax.ffi.ffi_call(calls.ATTENTION, jax.ShapeDtypeStruct((3, 32), np.float32))
    with pytest.raises((RuntimeError, ValueError), match="do not fit"):
        call(*arrays, **axes, is_shifted=True).block_until_ready()


@pytest.mark.slow
def test_gelu_beside_attention_is_computed_by_erf():
    def layer(*inputs):
        mixed = 4 * written(masked)(*inputs)
        return jax.nn.gelu(mixed, approximate=False), jax.lax.erfc(mixed)

    inputs = QUERY, KEY, VALUE, MASK
    lowered = jax.jit(deploy(layer)).lower(*inputs)
    one_erfc = jax.jit(jax.lax.erfc).lower(QUERY).as_text()  # which jax 0.12 spells out
    assert lowered.as_text().count("chlo.erfc") == one_erfc.count("chlo.erfc")
    assert lowered.as_text().count("chlo.erf ") == 1
    np.testing.assert_allclose(lowered.compile()(*inputs), jax.jit(layer)(*inputs), atol=1e-5)


@pytest.mark.slow
def test_bfloat16_is_computed_in_float32():
    halves = [jnp.asarray(x, jnp.bfloat16) for x in (QUERY, KEY, VALUE)]
    found = jax.jit(deploy(by_jax))(*halves, MASK)
    expected = jax.jit(by_jax)(*(np.float32(x) for x in halves), MASK)
    assert found.dtype == jnp.bfloat16
    np.testing.assert_allclose(np.float32(found), expected, rtol=2**-8, atol=1e-5)


@pytest.mark.slow
def test_a_row_does_not_depend_on_its_batch():
    function = deploy(written(masked))
    together = jax.jit(function)(QUERY, KEY, VALUE, MASK)
    alone = jax.jit(function)(QUERY[1:], KEY[1:], VALUE[1:], MASK[1:])
    np.testing.assert_array_equal(together[1:], alone)


@pytest.mark.slow
def test_attention_is_mapped_differentiated_and_left_to_xla_elsewhere():
    def loss(function, queries):
        return jnp.sum(jax.vmap(lambda q: function(q, KEY, VALUE, MASK))(queries) ** 2)

    queries = np.stack([QUERY, -QUERY])
    ours, theirs = (functools.partial(loss, each) for each in (deploy(by_jax), by_jax))
    np.testing.assert_allclose(jax.jit(ours)(queries), jax.jit(theirs)(queries), rtol=1e-5)
    gradients = [jax.jit(jax.grad(each))(queries) for each in (ours, theirs)]
    np.testing.assert_allclose(*gradients, atol=1e-5)
    exported = jax.export.export(jax.jit(ours), platforms=["cuda", "tpu"])(queries)
    assert calls.ATTENTION not in exported.mlir_module()


@pytest.mark.release
@pytest.mark.parametrize("stored", ["bias", "memory"])
def test_a_stored_weight_may_be_a_bias_but_stays_in_codes_as_keys(stored):
    def function(params, x):
        return jax.nn.softmax(x @ params["memory"].T / 6 + params["bias"]) @ VALUE[0, :, 0]

    params, x = {"bias": BIAS[0, 0], "memory": KEY[0, :, 0]}, QUERY[0, :, 0]

    def using_both(params, x):
        return function(params, x), x[:, :15] @ params["bias"]

    network = quantize(using_both, Policy(((stored, max_abs(8, CHANNEL)),)))
    codes = network.deploy(params, network.init(params, x), x)
    assert bool(kernel_operands(deployed(function), codes, x)) == (stored == "bias")
    expected = jax.jit(deployed(function, native_attention=False))(codes, x)
    np.testing.assert_allclose(jax.jit(deployed(function))(codes, x), expected, atol=1e-5)
