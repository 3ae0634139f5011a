"""Networks of flax, equinox and plain JAX in few bits, against products of codes written out."""

import re

import chex
import equinox
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer.core.quantization import (
    CHANNEL,
    TENSOR,
    Policy,
    calibrated,
    deployed,
    gates,
    gptq,
    groups,
    pack_model,
    quantize,
    quantize_pretrained,
)
from gossamer.core.quantization.audit import audit, float_share
from gossamer.core.quantization.learned_clipping import pact_plus
from gossamer.core.quantization.policy import weight_paths
from gossamer.core.quantization.quantizers import max_abs, sawb_plus
from gossamer.core.quantization.tensor import matmul

from ...arrays import draw_on_device as draw

W8, X8 = max_abs(8, CHANNEL), max_abs(8)


def product(x, w):
    """Rows times a matrix, in 8 bits with a scale for each output."""
    return matmul(X8.codes({}, x), W8.codes({}, w))


@pytest.mark.release
@pytest.mark.parametrize(
    ("subscripts", "shapes"),
    [
        ("bi,io->bo", ((3, 6), (6, 4))),
        ("bi,oi->bo", ((3, 6), (4, 6))),
        ("oi,i->o", ((4, 6), (6,))),
        ("btd,dhk->bthk", ((2, 3, 6), (6, 2, 5))),
        ("bthk,hkd->btd", ((2, 3, 2, 5), (2, 5, 6))),
        ("ebi,eio->ebo", ((2, 3, 6), (2, 6, 4))),
    ],
)
def test_products_in_any_order_have_a_scale_for_each_output(subscripts, shapes):
    """Against a sum over each output apart, whose weights have one scale."""
    left, right = draw(*shapes[0]), draw(*shapes[1], seed=1)
    weight, x = (left, right) if subscripts.startswith("oi") else (right, left)
    policy = Policy((("weight", W8),), ((".*", X8),))

    def function(params, x):
        pair = (params["weight"], x) if subscripts.startswith("oi") else (x, params["weight"])
        return jnp.einsum(subscripts, *pair)

    network = quantize(function, policy, sites=lambda name: name)
    found = network.apply({"weight": weight}, {}, x)
    scale = {  # the contracted axes of the weight
        "bi,io->bo": 0,
        "bi,oi->bo": 1,
        "oi,i->o": 1,
        "btd,dhk->bthk": 0,
        "bthk,hkd->btd": (0, 1),
        "ebi,eio->ebo": 1,
    }[subscripts]
    step = jnp.max(jnp.abs(weight), axis=scale, keepdims=True) / 127
    rounded = jnp.round(weight / step) * step
    expected = function({"weight": rounded}, X8.apply({}, x))
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)
    assert not np.allclose(found, function({"weight": weight}, x), rtol=1e-4, atol=1e-4)


class Attention(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        x = nn.Embed(9, 16)(tokens)
        x = x + nn.MultiHeadDotProductAttention(4)(x)
        x = nn.RNN(nn.LSTMCell(8))(x)
        x = nn.Conv(6, (3,), strides=2)(x)
        return nn.Dense(5)(nn.gelu(x))


@pytest.mark.release
def test_a_flax_network_trains_in_four_bits_and_is_deployed(key):
    """Embedding, attention, a scan and a convolution, each product in codes."""
    tokens = jax.random.randint(key, (4, 6), 0, 9)
    params = jax.jit(Attention().init)(key, tokens)["params"]
    policy = Policy(
        ((".*(kernel|embedding)", sawb_plus(4, CHANNEL)),), ((".*/input", pact_plus(4)),)
    )
    network = quantize(lambda params, x: Attention().apply({"params": params}, x), policy)
    clips = network.init(params, tokens)
    sites = {name for name in clips if name.endswith("input")}
    assert {"Dense_0/input", "Conv_0/input", "MultiHeadDotProductAttention_0/query/input"} <= sites

    found = audit(
        lambda params, x: network.apply(params, clips, x),
        params,
        tokens,
        policy=policy,
        params=params,
    )
    marked = [each for each in found.products if each.weight_bits == 4]
    assert len({each.name for each in marked}) == len(weight_paths(policy, params))
    assert float_share(found) < 0.2  # queries meet keys, and these values, in float

    @jax.jit
    def step(variables, state):
        def loss(variables):
            return jnp.mean(jnp.square(network.apply(*variables, tokens) - 1.0))

        value, gradients = jax.value_and_grad(loss)(variables)
        updates, state = optimizer.update(gradients, state)
        return optax.apply_updates(variables, updates), state, value

    optimizer, variables = optax.adam(1e-2), (params, clips)
    state, losses = optimizer.init(variables), []
    for _ in range(30):
        variables, state, value = step(variables, state)
        losses.append(float(value))
    assert losses[-1] < 0.3 * losses[0]

    stored = network.deploy(*variables, tokens)
    kernel = stored["MultiHeadDotProductAttention_0"]["query"]["kernel"]
    assert kernel.codes.scale.shape == (1, 16)  # four heads of four
    expected = jax.jit(network.apply)(*variables, tokens)
    found = jax.jit(network.apply)(stored, variables[1], tokens)
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.release
def test_images_meet_kernels_as_codes(key):
    network = nn.Conv(5, (3, 3), strides=2, padding="SAME", use_bias=False)
    images = draw(2, 7, 7, 3)
    params = network.init(key, images)["params"]
    policy = Policy((("kernel", W8),), (("input", X8),))
    ours = quantize(lambda params, x: network.apply({"params": params}, x), policy)
    scale = jnp.max(jnp.abs(params["kernel"]), axis=(0, 1, 2), keepdims=True) / 127
    rounded = {"kernel": jnp.round(params["kernel"] / scale) * scale}
    expected = network.apply({"params": rounded}, X8.apply({}, images))
    found = ours.apply(params, {}, images)
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)
    stored = ours.deploy(params, {}, images)
    np.testing.assert_allclose(ours.apply(stored, {}, images), found, rtol=1e-6)


@pytest.mark.release
def test_grouped_convolutions_of_many_channels():
    """Whose sums would be cut into slices if the groups were not known."""
    network = nn.Conv(4, (3, 3), feature_group_count=2, use_bias=False)
    images = draw(1, 4, 4, 300)
    params = network.init(jax.random.key(0), images)["params"]
    policy = Policy((("kernel", W8),), (("input", X8),))
    ours = quantize(lambda params, x: network.apply({"params": params}, x), policy)
    with pytest.raises(ValueError, match="`kernel` must have at most 1040 weights"):
        ours.apply(params, {}, images)


@pytest.mark.release
@pytest.mark.parametrize("blocks", [CHANNEL, TENSOR, groups(4)])
def test_an_embedding_that_gives_the_outputs_too_is_one_table(blocks):
    """Square, so that nothing but the numbers tells along which axis its scales run."""
    quantizer = max_abs(4, blocks)
    network = quantize(lambda p, i: p["table"][i] @ p["table"].T, Policy((("table", quantizer),)))
    params, labels = {"table": draw(8, 8)}, jnp.arange(3)
    rounded = quantizer.apply({}, params["table"].T).T
    found = network.apply(network.deploy(params, {}, labels), {}, labels)
    np.testing.assert_allclose(found, rounded[:3] @ rounded.T, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
def test_an_embedding_has_a_scale_for_each_token():
    network = quantize(lambda p, i: p["table"][i], Policy((("table", max_abs(4, groups(4))),)))
    assert network.deploy({"table": draw(9, 8)}, {}, np.arange(2))["table"].codes.scale.shape == (
        2,
        9,
    )


@pytest.mark.slow
def test_stored_weights_count_without_their_rule():
    def function(params, x):
        return x @ params["w"]

    params, x = {"w": draw(6, 4)}, draw(3, 6)
    network = quantize(function, Policy((("w", W8),)))
    stored = network.deploy(params, {}, x)
    found = quantize(function, Policy()).apply(stored, {}, x)
    np.testing.assert_allclose(found, network.apply(params, {}, x), rtol=1e-6)


@pytest.mark.release
def test_modules_of_equinox_and_nnx(key, nnx):
    x = draw(7, 6)
    model = equinox.nn.MLP(6, 4, 8, 1, key=key)
    weights, rest = equinox.partition(model, equinox.is_array)
    policy = Policy(((".*weight", W8),), ((".*", X8),))
    network = quantize(lambda w, x: jax.vmap(equinox.combine(w, rest))(x), policy)
    first, second = weights.layers
    hidden = jax.nn.relu(product(x, first.weight.T) + first.bias[None])
    expected = product(hidden, second.weight.T) + second.bias[None]
    np.testing.assert_allclose(network.apply(weights, {}, x), expected, rtol=1e-5, atol=1e-5)

    graph, state = nnx.split(nnx.Linear(6, 4, rngs=nnx.Rngs(0)))
    policy = Policy(((".*kernel.*", W8),), ((".*", X8),))
    network = quantize(lambda state, x: nnx.merge(graph, state)(x), policy)
    expected = product(x, nnx.merge(graph, state).kernel[...])
    np.testing.assert_allclose(network.apply(state, {}, x), expected, rtol=1e-6)


@pytest.mark.slow
def test_without_rules_a_function_is_as_it_was(key):
    def function(params, x):
        return {"y": jax.checkpoint(jnp.tanh)(x @ params["w"]), "x": x}

    params, x = {"w": draw(6, 4)}, draw(3, 6)
    found = quantize(function, Policy()).apply(params, {}, x)
    chex.assert_trees_all_equal(found, function(params, x))


@pytest.mark.slow
def test_weights_that_meet_nothing_are_named():
    policy = Policy((("w|b", W8),))
    network = quantize(lambda params, x: x @ params["w"] + params["b"], policy)
    params = {"w": draw(6, 4), "b": jnp.zeros((1, 4))}
    with pytest.raises(ValueError, match=r"quantizes b, which .* no matmul.* Remove it"):
        network.apply(params, {}, draw(3, 6))
    policy = Policy((("w", W8),), (("inputs", X8),))
    with pytest.raises(ValueError, match="activations 'inputs' that matches no site; sites are"):
        quantize(dense, policy).apply(params, {}, draw(3, 6))


def dense(params, x):
    return x @ params["w"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("weights", "activations"),
    [
        (pact_plus(4, CHANNEL), None),
        (max_abs(4, groups(8)), None),
        (max_abs(4, groups(16)), max_abs(8, CHANNEL)),
        (pact_plus(4, groups(8)), pact_plus(8)),
        (max_abs(3, groups(6)), X8),
    ],
)
def test_what_is_deployed_is_what_was_trained(weights, activations):
    """With zero points, and with a shorter last group; gradients are those of rounded numbers."""
    params, x = {"w": draw(40, 5)}, draw(7, 40, seed=1)
    network = quantize(dense, Policy((("w", weights),), ((".*", activations),)))
    clips = network.init(params, x)
    trained = network.apply(params, clips, x)
    np.testing.assert_array_equal(
        network.apply(network.deploy(params, clips, x), clips, x), trained
    )
    error = np.linalg.norm(trained - dense(params, x)) / np.linalg.norm(trained)
    assert 0.01 < error < 2.0 ** (1 - weights.bits)
    rounded = quantize(dense, Policy((("w", weights),))).apply(
        params, {"w": clips.get("w")}, jnp.eye(40)
    )
    if activations is None:
        by_x = jax.grad(lambda x: network.apply(params, clips, x).sum())(x)
        np.testing.assert_allclose(by_x[0], rounded.sum(1), rtol=1e-5, atol=1e-6)


@pytest.mark.release
def test_a_channel_of_activations_is_a_row():
    """So that one loud row does not ruin the others."""
    params, x = {"w": draw(16, 16)}, draw(5, 16, seed=1).at[0, 3].set(3000)
    found = quantize(dense, Policy((("w", W8),), ((".*", W8),))).apply(params, {}, x)
    expected = jnp.concatenate([product(row[None], params["w"]) for row in x])
    np.testing.assert_allclose(found, expected, rtol=1e-6)
    for quantizer in (max_abs(8, groups(4)), pact_plus(8, CHANNEL)):
        with pytest.raises(ValueError, match="quantizer of input must have one scale"):
            quantize(dense, Policy((("w", W8),), ((".*", quantizer),))).init(params, x)


@pytest.mark.slow
@pytest.mark.parametrize("names", [("a.weight", "b.weight"), ("a", "b")])
def test_weights_side_by_side_have_clips_of_their_own(names):
    params, x = dict(zip(names, (100 * draw(6, 6), draw(6, 6)), strict=True)), draw(9, 6)
    policy = Policy(((".*", W8),), ((".*/input", calibrated(8, method="max")),))
    network = quantize(lambda p, x: x @ p[names[0]] @ p[names[1]], policy)
    clips = network.init(params, x)
    assert [*clips] == ["a/input", "b/input"]
    assert clips["a/input"]["clip"] == jnp.abs(x).max()


@pytest.mark.release
def test_a_batch_that_is_not_finite_gives_no_such_clips():
    network = quantize(dense, Policy((("w", W8),), ((".*", pact_plus(4)),)))
    params, x = {"w": draw(6, 4)}, draw(9, 6).at[2, 3].set(jnp.nan)
    with pytest.raises(ValueError, match="those of the site input are not"):
        network.init(params, x)
    assert np.isfinite(jax.tree.leaves(jax.jit(network.init)(params, x))).all()


@pytest.mark.slow
def test_a_batch_may_be_empty():
    network = quantize(dense, Policy((("w", W8),), ((".*", X8),)))
    assert network.apply({"w": draw(6, 4)}, {}, draw(0, 6)).shape == (0, 4)


@pytest.mark.slow
def test_codes_may_stand_in_the_place_of_a_weight():
    codes, x = gptq.round_matrix(sawb_plus(4, CHANNEL), draw(6, 4), draw(30, 6)), draw(3, 6)
    found = quantize(dense, Policy((("w", W8),))).apply({"w": codes}, {}, x)
    np.testing.assert_allclose(found, matmul(x, codes), rtol=1e-6)


@pytest.mark.slow
def test_a_clip_that_ruins_a_weight_is_told():
    params = {"w": (0.1 * draw(1536, 4)).at[7].set(5.0)}
    with pytest.warns(UserWarning, match="The clip of w cuts off 6.% of it"):
        quantize(dense, Policy((("w", sawb_plus(4, CHANNEL)),))).deploy(params, {}, draw(1, 1536))


@pytest.mark.slow
def test_a_quantizer_that_does_not_fit_names_the_weight():
    with pytest.raises(ValueError, match=r"w: `blocks` of kind 'gate' .* the 5 outputs"):
        quantize(dense, Policy((("w", max_abs(4, gates(4))),))).apply(
            {"w": draw(6, 5)}, {}, draw(1, 6)
        )


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_sharded_weights_stay_so(kind):
    mesh = jax.make_mesh((2,), ("model",), (getattr(jax.sharding.AxisType, kind),))
    params, x = {"w": draw(8, 128)}, draw(3, 8)
    network = quantize(dense, Policy((("w", max_abs(4, CHANNEL)),), ((".*", X8),)))
    expected = network.apply(params, {}, x)
    with jax.set_mesh(mesh):
        packed = network.deploy(jax.device_put(params, jax.P(None, "model")), {}, x)
        lines = packed["w"].codes.codes.lines
        assert [shard.data.size for shard in lines.addressable_shards] == [8 * 128 // 4] * 2
        np.testing.assert_allclose(jax.jit(network.apply)(packed, {}, x), expected, rtol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("platform", ["cuda", "tpu"])
@pytest.mark.parametrize(
    ("weights", "activations", "dtype", "operands"),
    [
        (max_abs(4, CHANNEL), W8, jnp.float32, "i8 i8 i32"),
        (max_abs(4, groups(8)), pact_plus(4), jnp.float32, "i8 i8 i32"),
        (W8, pact_plus(8), jnp.float32, "bf16 bf16 f32"),
        (W8, None, jnp.bfloat16, "bf16 bf16 f32"),
    ],
)
def test_accelerators_multiply_few_bits(platform, weights, activations, dtype, operands):
    params, x = {"w": draw(16, 4).astype(dtype)}, draw(3, 16).astype(dtype)
    network = quantize(dense, Policy((("w", weights),), ((".*", activations),)))
    clips = network.init(params, x)
    traced = jax.jit(network.apply).trace(network.deploy(params, clips, x), clips, x)
    text = traced.lower(lowering_platforms=(platform,)).as_text()
    products = [line for line in text.splitlines() if "dot_general" in line]
    assert {" ".join(re.findall(r"x(\w?\w\d+)>", line)) for line in products} == {operands}
    assert "custom_call" not in text


@pytest.mark.slow
def test_a_function_keeps_its_writes_and_once_packed_its_python():
    def write(params, cache):
        cache["new"] = cache["old"] @ params["w"]

    def choose(params, x, chosen):
        chosen.append("start")
        chosen.append(int(dense(params, x).argmax()))

    network, params, cache = quantize(write), {"w": draw(32, 32)}, {"old": draw(4, 32)}
    clips = network.init(params, cache)
    assert [*cache] == ["old"]
    network.apply(params, clips, cache)
    assert [*cache] == ["old", "new"]
    deployed(choose)(pack_model(network, params).params, cache["old"], chosen := [])
    assert chosen == ["start", cache["new"].argmax()]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("way", ["steps", "clips", "pretrained"])
def test_experts_in_a_shard_map_are_rounded_as_without_it(kind, way):
    mesh = jax.make_mesh((2,), ("experts",), (getattr(jax.sharding.AxisType, kind),))
    spec = jax.P("experts")
    sharded = jax.shard_map(dense, mesh=mesh, in_specs=spec, out_specs=spec)
    arrays = {"w": draw(4, 32, 32)}, jnp.stack([draw(64, 32, seed=1)] * 4)

    def run(function, params, x):
        if way == "pretrained":
            small = quantize_pretrained(function, params, [x, x], mixed=False, show_progress=False)
            return jax.jit(small.apply)(small.params, x)
        policy = Policy((("w", W8),), ((".*", calibrated(4, method="max")),))
        network = quantize(function, policy if way == "clips" else None)
        clips = network.init(params, x)
        return jax.jit(jax.grad(lambda p, x: (network.apply(p, clips, x) ** 2).mean()))(params, x)

    expected = run(dense, *arrays)
    found = run(sharded, *jax.device_put(arrays, jax.NamedSharding(mesh, spec)))
    chex.assert_trees_all_close(found, expected, atol=1e-4)
