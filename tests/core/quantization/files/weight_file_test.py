"""Weights of 2 and 3 bits are stored at their size, and come back bit for bit."""

import chex
import jax
import numpy as np
import pytest
import safetensors.numpy

import gossamer
from gossamer.core.quantization import load, save
from gossamer.core.quantization.files import packed_file

from ....arrays import draw

VERSION_2, VERSION_3 = "gossamer-quantized-network-2", "gossamer-quantized-network-3"


def dense(params, x):
    return x @ params["w"]


def pack(function, params, x, bits):
    model = gossamer.quantize(function, weight_bits=bits, activation_bits=8)
    jax.eval_shape(model, params, x)
    return gossamer.pack_model(model, params)


@pytest.mark.release
def test_each_bit_less_saves_one_bit_a_weight(tmp_path):
    params, sizes = {"w": draw(512, 512)}, {}
    for bits, version in (2, VERSION_3), (3, VERSION_3), (4, VERSION_2):
        pack(dense, params, draw(2, 512), bits).save(path := tmp_path / f"{bits}.safetensors")
        assert packed_file.read_format(path) == version
        sizes[bits] = path.stat().st_size
    assert sizes[2] < 0.6 * sizes[4]
    header_bytes = 16  # by which the headers may differ
    assert sizes[3] - sizes[2] == pytest.approx(512**2 / 8, abs=header_bytes)
    assert sizes[4] - sizes[3] == pytest.approx(512**2 / 8, abs=header_bytes)


@pytest.mark.parametrize("bits", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_a_narrow_file_holds_the_documented_bit_stream(bits, tmp_path):
    small = pack(dense, {"w": draw(64, 20)}, draw(2, 64), bits)
    small.save(tmp_path / "small")
    stream = safetensors.numpy.load_file(tmp_path / "small")["weights/w.codes"]
    digits = np.unpackbits(stream, axis=0, bitorder="little").reshape(64, bits, 20)
    place_values = [*2 ** np.arange(bits - 1), -(2 ** (bits - 1))]  # two's complement
    packed = small.params["w"].codes.codes
    values = np.einsum("ibo,b->io", digits, place_values) * packed.unpack_steps().repeat(32, 0)
    np.testing.assert_array_equal(values, packed.astype(np.int8))
    loaded = gossamer.load_pretrained(tmp_path / "small", dense)
    chex.assert_trees_all_equal(loaded.params, small.params)


@pytest.mark.release
@pytest.mark.parametrize("bits", [2, 3])
def test_tables_stacks_and_convolutions_of_odd_sizes_come_back(bits, tmp_path):
    def network(params, tokens):
        x, axes = params["table"][tokens], ("NHC", "HIO", "NHC")
        x = jax.lax.conv_general_dilated(x, params["kernel"], (1,), "SAME", None, None, axes)
        return jax.lax.scan(lambda x, weight: (x @ weight, None), x, params["layers"])[0]

    params = {"table": draw(130, 64), "kernel": draw(3, 64, 37), "layers": draw(2, 37, 37)}
    small = pack(network, params, np.arange(6)[None], bits)
    assert small.report.bits == dict.fromkeys(params, bits)
    save(tmp_path / "network", small.params, {})
    chex.assert_trees_all_equal(load(tmp_path / "network", params)[0], small.params)


@pytest.mark.release
def test_fine_tuned_and_sharded_weights_come_back(tmp_path):
    with jax.set_mesh(jax.make_mesh((2,), ("model",), (jax.sharding.AxisType.Explicit,))):
        params = {"w": jax.device_put(draw(64, 64), jax.P(None, "model"))}
        sharded = pack(dense, params, draw(2, 64), 2)
        sharded.save(tmp_path / "sharded")
    small = gossamer.load_pretrained(tmp_path / "sharded", dense)
    chex.assert_trees_all_equal(*jax.device_get((small.params, sharded.params)))

    moved = jax.tree.map(lambda x: x + draw(*x.shape, seed=1), gossamer.trainable(small.params))
    tuned = gossamer.pack_model(small, moved)
    tuned.save(tmp_path / "tuned")
    assert packed_file.read_format(tmp_path / "tuned") == VERSION_3
    loaded = gossamer.load_pretrained(tmp_path / "tuned", dense)
    chex.assert_trees_all_equal(loaded.params, tuned.params)
