"""int4, MXFP4 and NVFP4 equal those of compressed-tensors and gguf, bit for bit."""

import json
from pathlib import Path

import gguf
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ....arrays import draw
from .gpu_formats_cases import digest, draw_weight

DIGESTS = json.loads(Path(__file__).with_name("gpu_formats_digests.json").read_text("utf-8"))
FORMATS = "int4", "mxfp4", "nvfp4"
PARAMS, X = {"weight": draw_weight()}, draw(2, 256)


def apply(params, x):
    return x @ params["weight"].T


def as_compressed_tensors(name):
    """The policy of a format, with the library's own rule for the global scale."""
    return gossamer.nvfp4(max_weight=None) if name == "nvfp4" else getattr(gossamer, name)()


def quantize(policy, params=PARAMS, x=X):
    network = gossamer.quantize(apply, policy)
    jax.eval_shape(network, params, x)
    return network


def pack_nibbles(values, group_size):
    """As GGUF does: a byte has one value of each half of a group."""
    halves = np.asarray(values).view(np.uint8).reshape(len(values), -1, 2, group_size // 2) & 15
    return halves[..., 0, :] | halves[..., 1, :] << 4


@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", FORMATS)
def test_values_and_scales_are_those_of_compressed_tensors(name):
    assert digest(PARAMS["weight"]) == DIGESTS["weight"]
    network = quantize(as_compressed_tensors(name))
    arrays = gossamer.quantized_weights(network, PARAMS)["weight"]._asdict()
    arrays["floats"] = gossamer.round_weights(network, PARAMS)["weight"]
    assert {key: digest(x) for key, x in arrays.items() if x is not None} == DIGESTS[name]


@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("name", ["mxfp4", "q4_0"])
def test_gguf_reads_the_values_and_scales_and_keeps_the_floats(name):
    kind, network = gguf.GGMLQuantizationType[name.upper()], quantize(getattr(gossamer, name)())
    values, scales, _ = jax.device_get(gossamer.quantized_weights(network, PARAMS)["weight"])
    floats = np.asarray(gossamer.round_weights(network, PARAMS)["weight"])
    nibbles = pack_nibbles(values + 8 if name == "q4_0" else values, 32)
    blocks = np.dstack([scales[..., None].view(np.uint8), nibbles]).reshape(len(values), -1)
    np.testing.assert_array_equal(gguf.dequantize(blocks, kind), floats)
    np.testing.assert_array_equal(gguf.dequantize(gguf.quantize(floats, kind), kind), floats)


def test_gguf_reads_nvfp4_with_a_shared_global_scale():
    network = quantize(gossamer.nvfp4(max_weight=5.25))
    values, scales, global_scale = gossamer.quantized_weights(network, PARAMS)["weight"]
    assert global_scale.item() == 448 * 6 / 5.25
    parts = np.asarray(scales).view(np.uint8).reshape(-1, 4), pack_nibbles(values, 16)
    blocks = np.hstack([parts[0], parts[1].reshape(-1, 32)]).reshape(len(values), -1)
    read = gguf.dequantize(blocks, gguf.GGMLQuantizationType.NVFP4) / global_scale.item()
    np.testing.assert_array_equal(read, gossamer.round_weights(network, PARAMS)["weight"])


@pytest.mark.release
@pytest.mark.parametrize("name", FORMATS)
def test_training_and_files_use_those_values(name, tmp_path):
    policy = as_compressed_tensors(name)
    network = quantize(policy)
    expected = apply(gossamer.round_weights(network, PARAMS), X)
    gossamer.pack_model(network, PARAMS).save(tmp_path / "packed")
    loaded = gossamer.load_pretrained(tmp_path / "packed", apply)
    for outputs in jax.jit(network)(PARAMS, X), loaded(X):
        np.testing.assert_allclose(outputs, expected, atol=1e-4)  # sums of 256 terms up to 6
    gradient = jax.jit(jax.grad(lambda params: network(params, X).sum()))(PARAMS)["weight"]
    np.testing.assert_allclose(gradient, np.ones((512, 2)) @ X, atol=1e-6)
    tx = gossamer.straight_through(optax.sgd(1.0), apply, X, policy=policy)
    values = gossamer.quantized_weights(tx, tx.init(PARAMS))["weight"].values
    assert digest(values) == DIGESTS[name]["values"]


def test_what_no_runtime_reads_is_refused():
    with pytest.raises(ValueError, match="format that only gossamer runs"):
        gossamer.quantized_weights(quantize(gossamer.low_bits()), PARAMS)
    with pytest.raises(ValueError, match="weight is not finite"):
        gossamer.quantized_weights(
            quantize(gossamer.int4()), {"weight": PARAMS["weight"] * jnp.nan}
        )
    odd = {"weight": draw(64, 48)}
    with pytest.raises(ValueError, match="not a multiple of the group size, 128"):
        quantize(gossamer.int4(), odd, X[:, :48])
    with pytest.raises(ValueError, match="48 inputs, which is not a multiple of 32"):
        gossamer.quantized_weights(quantize(gossamer.q4_0(), odd, X[:, :48]), odd)
    with pytest.raises(ValueError, match="`max_weight` must be positive"):
        gossamer.nvfp4(max_weight=0)
