"""Deployed networks come back from their files bit for bit, into trees of any library."""

import chex
import equinox
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization import (
    CHANNEL,
    Policy,
    groups,
    load,
    load_pretrained,
    max_abs,
    pact_plus,
    quantize,
    save,
    sawb_plus,
)

from ....arrays import draw_on_device as draw

POLICY = Policy(((".*(kernel|weight).*", sawb_plus(4, CHANNEL)),), ((".*", pact_plus(4)),))


def linen():
    network = nn.Sequential([nn.Dense(5), nn.relu, nn.Dense(3)])
    return network.apply, network.init(jax.random.key(0), jnp.ones((1, 4)))


def equinox_module():
    network = equinox.nn.MLP(4, 3, 5, 1, key=jax.random.key(0))
    params, rest = equinox.partition(network, equinox.is_array)
    return lambda params, x: jax.vmap(equinox.combine(params, rest))(x), params


def nnx_module():
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    graph, params = nnx.split(nnx.Linear(4, 3, rngs=nnx.Rngs(0)))
    return lambda params, x: nnx.merge(graph, params)(x), params


@pytest.mark.release
@pytest.mark.parametrize("make", [linen, equinox_module, nnx_module])
def test_files_hold_the_whole_network(make, tmp_path):
    function, params = make()
    x = jnp.asarray(np.random.default_rng(0).normal(size=(6, 4)), jnp.float32)
    network = quantize(function, POLICY)
    clips = network.init(params, x)
    packed = network.deploy(params, clips, x)
    save(tmp_path / "network", packed, clips)
    found = load(tmp_path / "network", jax.eval_shape(lambda: params))
    assert jax.tree.structure(found[0]) == jax.tree.structure(packed)
    np.testing.assert_array_equal(network.apply(*found, x), network.apply(packed, clips, x))


@pytest.mark.release
def test_another_network_is_refused(tmp_path):
    function, params = linen()
    x = jnp.ones((1, 4))
    network = quantize(function, POLICY)
    clips = network.init(params, x)
    save(tmp_path / "network", network.deploy(params, clips, x), clips)
    other = jax.tree.map(lambda leaf: leaf[:2], params)
    with pytest.raises(ValueError, match=r"the file and `like` differ in .*layers_0/kernel"):
        load(tmp_path / "network", other)
    with pytest.raises(
        ValueError, match=r"there is no such file; check the path, or create .* `save`"
    ):
        load(tmp_path / "none", params)


def dense(params, x):
    return x @ params["w"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("quantizer", "bits"), [(pact_plus(4, groups(64)), 5), (pact_plus(4), 4.2), (max_abs(2), 2.2)]
)
def test_codes_take_their_bits(quantizer, bits, tmp_path):
    params, x = {"w": draw(256, 256)}, draw(2, 256)
    network = quantize(dense, Policy((("w", quantizer),)))
    clips = network.init(params, x)
    save(tmp_path / "network", network.deploy(params, clips, x), clips)
    assert 8 * (tmp_path / "network").stat().st_size < bits * 256**2
    found = network.apply(*load(tmp_path / "network", params), x)
    np.testing.assert_array_equal(found, network.apply(params, clips, x))


@pytest.mark.slow
def test_other_parameters_keep_their_type(tmp_path):
    params = {"table": draw(500, 8, dtype=jnp.bfloat16), "seed": jnp.int32(2**30 + 1)}
    save(tmp_path / "network", params, {})
    assert (tmp_path / "network").stat().st_size < 8500
    chex.assert_trees_all_equal(load(tmp_path / "network", params)[0], params)


@pytest.mark.release
def test_a_file_knows_how_its_inputs_are_rounded(tmp_path):
    params, x, weights = {"w": draw(8, 4)}, draw(9, 8), (("w", max_abs(4)),)
    network = quantize(dense, Policy(weights, ((".*", pact_plus(4)),)))
    clips = network.init(params, x)
    save(tmp_path / "network", network.deploy(params, clips, x), clips)
    loaded = load(tmp_path / "network", params)
    found = quantize(dense, Policy(weights)).apply(*loaded, x)
    np.testing.assert_array_equal(found, network.apply(params, clips, x))
    with pytest.raises(ValueError, match=r"w was deployed with .*, but `policy` specifies"):
        quantize(dense, Policy(weights, ((".*", pact_plus(8)),))).apply(*loaded, x)


@pytest.mark.slow
def test_no_flipped_bit_goes_unnoticed(tmp_path):
    params, path = {"w": draw(8, 4)}, tmp_path / "network"
    save(path, quantize(dense, Policy((("w", max_abs(4)),))).deploy(params, {}, draw(1, 8)), {})
    whole = path.read_bytes()
    for place in range(len(whole)):
        path.write_bytes(
            whole[:place] + bytes([whole[place] ^ 1 << place % 8]) + whole[place + 1 :]
        )
        with pytest.raises(ValueError, match=r"damaged|not a packed|expected"):
            load(path, params)


def test_a_class_is_refused_in_place_of_its_module():
    with pytest.raises(TypeError, match=r"Pass `Dense\(...\)"):
        load_pretrained("net.safetensors", nn.Dense)
