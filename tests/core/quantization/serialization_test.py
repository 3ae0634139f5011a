"""Quantized functions leave by jax.export, and run where neither they nor gossamer are."""

import subprocess
import sys

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import export

from gossamer.core.quantization import pack_model, quantize, quantize_pretrained

SHAPES = {"table": (40, 64), "dense": (64, 64), "pixels": (3, 64, 64), "patches": (5, 48, 96)}
ANY_BATCH = jax.ShapeDtypeStruct(export.symbolic_shape("batch, 8"), np.int32)
STRANGER = """
import sys
sys.modules["gossamer"] = None
import jax, numpy as np
program = jax.export.deserialize(bytearray(open("program", "rb").read()))
np.save("outputs.npy", program.call(np.load("tokens.npy")))
"""


def apply(params, tokens):
    def convolve(x, name):
        axes = "NWC", "WIO", "NWC"
        return jax.lax.conv_general_dilated(x, params[name], (1,), "SAME", None, None, axes)

    x = jnp.asarray(params["table"])[tokens] @ params["dense"]
    heads = x.reshape(*tokens.shape, 2, 32)
    x += jax.nn.dot_product_attention(heads, heads, heads).reshape(x.shape)
    return convolve(convolve(x, "pixels")[..., :48], "patches")


def draw_tokens(rows):
    return np.random.default_rng(rows).integers(40, size=(rows, 8), dtype=np.int32)


def assert_same(outputs, small, tokens):
    """Up to the few inputs that the kernels and XLA round to different sides."""
    expected = jax.jit(small.apply)(small.params, tokens)
    assert np.mean((outputs - expected) ** 2) < 1e-5 * np.mean(expected**2)


@pytest.fixture(scope="module")
def small():
    random = np.random.default_rng(0)
    params = {name: random.normal(0, 0.2, shape).astype("f4") for name, shape in SHAPES.items()}
    batches = [draw_tokens(32)] * 2
    options = {"logits": False, "mixed": False, "show_progress": False}
    return quantize_pretrained(apply, params, batches, **options)


@pytest.mark.release
@pytest.mark.parametrize("inputs", [draw_tokens(3), ANY_BATCH], ids=["fixed", "symbolic"])
def test_a_program_that_is_read_back_takes_the_quantized_parameters(small, inputs):
    assert not small.report.float_convolutions
    data = export.export(jax.jit(small.apply))(small.params, inputs).serialize()
    assert_same(export.deserialize(data).call(small.params, draw_tokens(3)), small, draw_tokens(3))


@pytest.mark.release
def test_a_packed_embedding_is_exported_for_any_batch_and_length():
    model, tokens = quantize(nn.Embed(128, 32)), draw_tokens(3)
    packed = pack_model(model, jax.jit(model.init)(jax.random.key(0), tokens))
    assert [*packed.report.bits.values()] == [4]
    inputs = jax.ShapeDtypeStruct(export.symbolic_shape("batch, length"), np.int32)
    program = export.export(jax.jit(packed))(inputs)
    np.testing.assert_allclose(program.call(tokens), packed(tokens), atol=1e-6)


@pytest.mark.release
def test_a_program_with_its_weights_runs_without_gossamer(small, tmp_path):
    closed = jax.jit(lambda tokens: small.apply(small.params, tokens))
    (tmp_path / "program").write_bytes(export.export(closed)(ANY_BATCH).serialize())
    np.save(tmp_path / "tokens.npy", draw_tokens(5))
    subprocess.run([sys.executable, "-c", STRANGER], cwd=tmp_path, check=True)
    assert_same(np.load(tmp_path / "outputs.npy"), small, draw_tokens(5))


@pytest.mark.release
def test_a_mapped_function_has_kernels_unless_it_is_exported(small):
    mapped = jax.jit(jax.vmap(small.apply, (None, 0)))
    tokens = draw_tokens(6).reshape(2, 3, 8)
    exported = export.export(mapped)(small.params, tokens)
    assert "gossamer_" not in exported.mlir_module()
    compiled = mapped.lower(small.params, tokens).as_text()
    assert all(f"gossamer_{x}" in compiled for x in ("product", "attention", "convolution"))
    assert_same(exported.call(small.params, tokens)[1], small, tokens[1])
