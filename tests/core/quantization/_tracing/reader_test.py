"""Programs as people write them, against themselves on numbers that rounding leaves alone."""

import chex
import jax
import jax.custom_batching
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization import CHANNEL, Policy, calibrated, fixed, max_abs, quantize
from gossamer.core.quantization.audit import audit, float_share

WHOLE = fixed(4, clip=7.0), fixed(8, clip=127.0)  # whose scale is one
CHOSEN = np.array([[2, 0], [1, 1], [0, 2]])


def whole(*shape, seed=0):
    return jnp.asarray(np.random.default_rng(seed).integers(-7, 8, shape), jnp.float32)


def layer(x, w):
    return (x @ w) % 7


def generate(w, x):
    def step(state):
        return state[0] + 1, layer(state[1], w)

    return jax.lax.while_loop(lambda state: state[0] < 2, step, (x[0, 0] % 2, layer(x, w)))[1]


def convolve(w, x, **options):
    axes = "NCH", "OIH", "NHC"
    return jax.lax.conv_general_dilated(x, w, (2,), [(1, 2)], dimension_numbers=axes, **options)


def carry(w, x):
    """Hands the weight through loops and a checkpoint, as the transforms of nnx do."""
    step = jax.checkpoint(lambda w, x: (w, layer(x, w)))
    w, x = jax.lax.scan(lambda state, _: (step(*state), None), (w, x), length=2)[0]
    _, w, x = jax.lax.while_loop(lambda s: s[0] < 2, lambda s: (s[0] + 1, *step(*s[1:])), (0, w, x))
    return x @ w


def sharded(of_weight, of_input, of_output):
    def multiply(w, x):
        mesh = jax.make_mesh((2,), ("a",), (jax.sharding.AxisType.Auto,))
        specs = {"in_specs": (of_input, of_weight), "out_specs": of_output}
        return jax.shard_map(jnp.matmul, mesh=mesh, **specs)(x, w)

    return multiply


PROGRAMS = {  # with the shapes of the weight and of the input
    "split": (lambda w, x: jnp.stack([x @ part for part in jnp.split(w, 3, 1)]), (6, 120), (3, 6)),
    "split as PyTorch": (lambda w, x: x @ w[40:80].T, (120, 6), (3, 6)),
    "heads": (
        lambda w, x: jnp.einsum("ri,ihd->rhd", x, w.reshape(6, 2, 3, 4)[:, :, 1]),
        (6, 24),
        (3, 6),
    ),
    "inputs in parts": (lambda w, x: x @ w[:6] + x[:, :3] @ w[6:][::-1], (9, 4), (3, 6)),
    "joined outputs": (lambda w, x: x @ jnp.concatenate([w[1], w[0]], 1), (2, 6, 4), (3, 6)),
    "joined inputs": (lambda w, x: jnp.concatenate([w[1], w[0]]).T @ x, (2, 3, 4), (6, 5)),
    "joined on the left": (lambda w, x: jnp.concatenate([w[1], w[0]]) @ x, (2, 3, 4), (4, 5)),
    "joined experts": (lambda w, x: x @ jnp.stack([w[1], w[0]]), (2, 6, 4), (2, 3, 6)),
    "carried": (carry, (6, 6), (3, 6)),
    "sharded experts": (sharded(jax.P("a"), jax.P("a"), jax.P("a")), (4, 6, 4), (4, 3, 6)),
    "sharded outputs": (sharded(jax.P(None, "a"), jax.P(), jax.P(None, "a")), (6, 4), (3, 6)),
    "sharded rows": (sharded(jax.P(), jax.P("a"), jax.P("a")), (6, 4), (4, 6)),
    "flat": (lambda w, x: x @ w.reshape(4, 6).T, (24,), (3, 6)),
    "vector": (lambda w, x: x @ w, (6,), (3, 6)),
    "frozen": (lambda w, x: x @ jax.lax.stop_gradient(w), (6, 4), (3, 6)),
    "indexed layers": (lambda w, x: layer(layer(x, w[1]), w[0]), (2, 6, 6), (3, 6)),
    "scan": (
        lambda w, x: jax.lax.scan(lambda x, w: (layer(x, w), x), x, w, reverse=True)[1],
        (3, 6, 6),
        (3, 6),
    ),
    "fori": (
        lambda w, x: jax.lax.fori_loop(0, 3, lambda i, x: layer(x, w[i]), x),
        (3, 6, 6),
        (3, 6),
    ),
    "while": (generate, (6, 6), (3, 6)),
    "mapped while": (jax.vmap(generate, (None, 0)), (6, 6), (5, 3, 6)),
    "cond": (lambda w, x: jax.lax.cond(x[0, 0] > 0, lambda: x @ w, lambda: -x @ w), (6, 4), (3, 6)),
    "checkpoint": (jax.checkpoint(lambda w, x: layer(x, w)), (6, 4), (3, 6)),
    "custom vmap": (
        lambda w, x: jax.custom_batching.sequential_vmap(layer)(x, w),
        (6, 4),
        (3, 6),
    ),
    "chosen experts": (lambda w, x: jnp.einsum("ri,rkio->rko", x, w[CHOSEN]), (3, 6, 4), (3, 6)),
    "summed experts": (lambda w, x: jnp.einsum("rki,rkio->ro", x, w[CHOSEN]), (3, 6, 4), (3, 2, 6)),
    "ragged": (lambda w, x: jax.lax.ragged_dot(x, w, jnp.array([9, 0, 10])), (3, 6, 4), (20, 6)),
    "convolution": (lambda w, x: convolve(w, x, rhs_dilation=(2,)), (4, 6, 3), (2, 6, 9)),
    "flipped": (
        lambda w, x: jax.lax.conv_transpose(x, w, (2,), "SAME", transpose_kernel=True),
        (4, 5, 6),
        (2, 3, 6),
    ),
}
LOOKUPS = {
    "positions": (lambda w, x: x + w[:3], (9, 6), (3, 6)),
    "positions from": (
        lambda w, x: x + jax.lax.dynamic_slice_in_dim(w, jnp.int32(x[0, 0]), 3),
        (40, 6),
        (3, 6),
    ),
    "beyond the table": (lambda w, x: jnp.take(w, jnp.int32(x), axis=0), (5, 6), (3, 2)),
    "columns": (lambda w, x: w[:, CHOSEN] + x, (5, 6), (5, 3, 2)),
    "rows of matrices": (lambda w, x: w[CHOSEN] + x.sum(), (3, 2, 6), (1,)),
    "both ways": (lambda w, x: layer(x, w) @ w.T + w.sum(), (6, 4), (3, 6)),
}


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("name", [*PROGRAMS, *LOOKUPS])
def test_whole_numbers_give_what_they_gave(name):
    function, *shapes = (PROGRAMS | LOOKUPS)[name]
    params, x = {"w": whole(*shapes[0])}, whole(*shapes[1], seed=1)
    policy = Policy((("w", WHOLE[0]),), ((".*", WHOLE[1]),))
    network = quantize(lambda params, x: function(params["w"], x), policy)
    stored = network.deploy(params, {}, x)
    found = jax.jit(network.apply)(stored, {}, x)
    np.testing.assert_array_equal(found, jax.jit(function)(params["w"], x))
    if name in PROGRAMS:
        products = audit(network.apply, stored, {}, x, policy=policy, params=params)
        assert float_share(products) == 0


@pytest.mark.release
def test_a_ragged_matmul_that_contracts_two_axes_keeps_its_result():
    axes = jax.lax.RaggedDotDimensionNumbers((((1, 0), (0, 1)), ((), ())), [0], [])

    def function(w, x):
        ragged = jax.lax.ragged_dot_general(x, w, jnp.array([3, 5]), axes)
        return ragged + jnp.einsum("ri,iro->o", x, w)[None]

    w, x = whole(6, 8, 4), whole(8, 6, seed=1)
    network = quantize(function, Policy(((".*", WHOLE[0]),), ((".*", WHOLE[1]),)))
    np.testing.assert_array_equal(network.apply(w, {}, x), function(w, x))


@pytest.mark.release
@pytest.mark.parametrize(
    "name",
    [
        "split",
        "frozen",
        "scan",
        "chosen experts",
        "ragged",
        "flipped",
        "positions",
        "joined inputs",
        "sharded experts",
        "sharded rows",
    ],
)
def test_gradients_are_those_of_the_program(name):
    function, *shapes = (PROGRAMS | LOOKUPS)[name]
    w, x = whole(*shapes[0]), whole(*shapes[1], seed=1)
    network = quantize(function, Policy(((".*", fixed(5, clip=15.0)),), ((".*", WHOLE[1]),)))

    def gradients(function):
        return jax.jit(jax.grad(lambda w, x: jnp.sum(function(w, x) ** 2), (0, 1)))(w, x)

    found = gradients(lambda w, x: network.apply(w, {}, x))
    chex.assert_trees_all_equal(found, gradients(function))


@pytest.mark.release
@pytest.mark.parametrize("name", ["convolution", "flipped"])
def test_each_patch_of_a_convolution_may_have_a_scale(name):
    function, *shapes = PROGRAMS[name]
    w, x = whole(*shapes[0]), whole(*shapes[1], seed=1)
    network = quantize(function, Policy(((".*", WHOLE[0]),), ((".*", max_abs(8, CHANNEL)),)))
    found, expected = network.apply(w, {}, x), function(w, x)
    assert 0 < np.linalg.norm(found - expected) < np.linalg.norm(expected) / 127


@pytest.mark.slow
def test_a_checkpoint_keeps_nothing_more():
    def kept(function):
        residuals = jax.eval_shape(lambda w: jax.vjp(function, w)[1], whole(4, 4))
        return sum(leaf.size for leaf in jax.tree.leaves(residuals))

    function, x = jax.checkpoint(lambda w, x: jnp.sin(jnp.sin(x @ w))), whole(1000, 4)
    network = quantize(function, Policy(((".*", max_abs(4)),), ((".*", max_abs(8)),)))
    assert kept(lambda w: network.apply(w, {}, x)) < 1.1 * kept(lambda w: function(w, x))


@pytest.mark.release
def test_stacked_layers_have_scales_and_clips_of_their_own():
    def function(w, x):
        return jax.lax.scan(lambda x, w: (x @ w, None), x, w)[0]

    w, x = jnp.stack([100 * jnp.eye(4), jnp.eye(4) / 10, jnp.eye(4)]), jnp.ones((2, 4))
    network = quantize(function, Policy(((".*", max_abs(4)),), ((".*", calibrated(4)),)))
    clips = network.init(w, x)
    np.testing.assert_allclose(clips["input"]["clip"], [1, 100, 10], rtol=1e-6)
    np.testing.assert_allclose(network.apply(network.deploy(w, clips, x), clips, x), 10, rtol=1e-6)
    # One clip for all layers serves each.
    np.testing.assert_allclose(
        network.apply(w, {"input": {"clip": 1.0}}, x), 0.1 + 0.1 / 7 * 3, rtol=1e-5
    )
