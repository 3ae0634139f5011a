"""Packed weights in JAX programs give the bits of those that are not."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.kernels.cpp import calls
from gossamer.core.kernels.matmul.layout import PackedCodes
from gossamer.core.kernels.matmul.packed import exact_sums
from gossamer.core.quantization import matmul, pack
from gossamer.core.quantization.tensor import Quantized, dequantize, select, take


def weight(bits, *shape, seed=0):
    most = 2 ** (bits - 1) - 1
    codes = np.random.default_rng(seed).integers(-most, most, shape, endpoint=True)
    scale = np.random.default_rng(1).uniform(0.1, 0.2, (*shape[:-2], 1, shape[-1]))
    return Quantized(jnp.asarray(codes, jnp.int8), jnp.asarray(scale, jnp.float32), bits, most)


def rows(*shape, most=7):
    codes = np.random.default_rng(2).integers(-most, most, shape, endpoint=True)
    return Quantized(jnp.asarray(codes, jnp.float32), jnp.float32(0.3), 4, most)


@pytest.fixture(params=["machine code", "XLA"])
def kind(request, monkeypatch):
    if request.param == "XLA":
        monkeypatch.setattr(calls, "register", lambda: False)
    return request.param


@pytest.mark.sampled(1, 1)
@pytest.mark.usefixtures("kind")
@pytest.mark.parametrize(("bits", "inputs"), [(4, 70), (8, 70), (8, 2100)])
def test_products_have_the_same_bits(bits, inputs):
    """Sums of 8-bit codes no longer fit float32 over 1,040 inputs, and are rounded alike."""
    w, x = weight(bits, inputs, 40), rows(3, inputs, most=7 if bits == 4 else 127)
    found = jax.jit(matmul)(x, pack(w))
    np.testing.assert_array_equal(found, jax.jit(matmul)(x, w))


@pytest.mark.release
@pytest.mark.usefixtures("kind")
def test_what_is_no_number_stays_so():
    """In its row alone."""
    w, x = weight(4, 70, 40), rows(3, 70)
    x = x.replace(x.codes.at[1, 69].set(jnp.nan))
    found = matmul(x, pack(w))
    assert np.isnan(found[1]).all()
    np.testing.assert_array_equal(found[::2], matmul(x, w)[::2])


@pytest.mark.release
@pytest.mark.usefixtures("kind")
def test_rows_are_mapped_over():
    w, x = weight(4, 20, 33), rows(5, 2, 20)
    found = jax.vmap(matmul, in_axes=(Quantized(0, None, 4, 7), None))(x, pack(w))
    np.testing.assert_array_equal(found, matmul(x, w))
    several = weight(4, 5, 20, 33)
    np.testing.assert_array_equal(matmul(x, pack(several)), matmul(x, several))


@pytest.mark.release
@pytest.mark.parametrize("bits", [2, 4, 8])
def test_codes_are_read_as_from_an_array(bits):
    w = weight(bits, 3, 21, 35)
    packed = pack(w)
    assert isinstance(packed.codes, PackedCodes)
    assert packed.shape == w.shape
    np.testing.assert_array_equal(dequantize(packed), dequantize(w))
    np.testing.assert_array_equal(dequantize(select(packed, 1)), dequantize(select(w, 1)))
    table = Quantized(w.codes[0], jnp.ones([1, 1]), bits, 127)
    chosen = jnp.array([[0, 20], [7, 2]])
    np.testing.assert_array_equal(
        dequantize(take(pack(table), chosen)), dequantize(take(table, chosen))
    )


@pytest.mark.slow
def test_vectors_are_not_packed():
    tree = {"vector": Quantized(jnp.ones(4, jnp.int8), jnp.ones([])), "number": 1.0}
    assert pack(tree) == tree


@pytest.mark.release
@pytest.mark.usefixtures("kind")
def test_groups_and_floats_meet_packed_codes():
    scale = jnp.asarray(np.random.default_rng(0).uniform(0.1, 0.2, (3, 40)), jnp.float32)
    w, x = weight(4, 24, 40), rows(3, 24)
    w = w.replace(w.codes, scale)
    expected = np.float64(dequantize(x)) @ np.float64(dequantize(w))
    for seen in (x, dequantize(x)):
        np.testing.assert_allclose(matmul(seen, pack(w)), expected, atol=1e-5)
    found = jax.grad(lambda x: matmul(x, pack(w)).sum())(dequantize(x))
    np.testing.assert_allclose(found[0], dequantize(w).sum(1), atol=1e-5)


@pytest.mark.release
@pytest.mark.usefixtures("kind")
def test_steps_multiply_their_groups():
    codes = np.random.default_rng(0).integers(-8, 8, (2, 64, 37))
    steps = np.random.default_rng(1).integers(-15, 16, (2, 2, 37))
    packed, whole = PackedCodes.of(codes, 4, steps), codes * np.repeat(steps, 32, axis=1)
    np.testing.assert_array_equal(packed.astype(jnp.int8), whole)
    np.testing.assert_array_equal(packed[1][jnp.array([40, 3])], whole[1, [40, 3]])
    x = rows(2, 3, 64, most=127).codes
    np.testing.assert_array_equal(
        exact_sums(x, packed, max_abs_x=255, max_abs_w=128), np.int64(x) @ whole
    )


@pytest.mark.slow
def test_arrays_that_do_not_fit_are_not_read():
    if not calls.register():
        pytest.skip("no C++ compiler was there")
    w = pack(weight(4, 8, 40))
    short = PackedCodes(w.codes.lines[:1], w.shape, 4)
    with pytest.raises(jax.errors.JaxRuntimeError, match="do not fit its shape"):
        exact_sums(rows(3, 8).codes, short, max_abs_x=255, max_abs_w=128).block_until_ready()
    with pytest.raises(ValueError, match="`x` must have 8 features"):
        matmul(rows(3, 12), w)
