"""Sizes, ranks and rules of the compressors and of Muon, on both sides of their thresholds."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax.contrib import MuonDimensionNumbers

from gossamer.core.gradient_compression import four_bits, muon, newton_schulz, selection
from gossamer.core.gradient_compression.low_rank import choose_rank

from ...arrays import draw
from .newton_schulz_test import by_svd


def test_sorting_sends_the_nearest_count_but_at_least_one():
    assert [selection.SORTED.count(size, 10) for size in (1, 24, 26)] == [1, 2, 3]


def test_an_offset_takes_one_byte_up_to_256_and_two_up_to_65536():
    rates = 256, 256.4, 256.6, 65_536
    assert [selection.CHUNKWISE.index_bytes(rate) for rate in rates] == [1, 1, 2, 2]
    with pytest.raises(ValueError, match="must be from 1 to 65536"):
        selection.offset_dtype(65_537)


def test_a_matrix_gets_factors_only_if_they_are_smaller():
    assert [choose_rank(shape, 2) for shape in [(2, 2), (2, 3), (1, 100), ()]] == [0, 1, 0, 0]


def test_four_bits_take_34_bytes_for_each_started_block_of_64():
    assert [four_bits.num_bytes(size) for size in (0, 1, 64, 65)] == [0, 34, 34, 68]


@pytest.mark.parametrize(("side", "is_narrow"), [(7, True), (8, False)])
def test_muon_needs_eight_rows_and_eight_columns(side, is_narrow):
    for shape in (side, 64), (64, side):
        assert (muon.hidden_matrix_axes("kernel", shape) is None) == is_narrow
        assert muon.is_narrow(shape, MuonDimensionNumbers(0, 1)) == is_narrow


@pytest.mark.parametrize(
    "name",
    ["Embed", "position_table", "logits/w", "wpe", "head/w", "classifier/w", "a/scale", "b/bias"],
)
def test_each_word_rules_muon_out_on_its_own(name):
    assert muon.hidden_matrix_axes(name, (64, 64)) is None


def test_a_norm_rules_muon_out_only_at_the_end_of_a_name():
    names = "norm.weight", "norm/value", "norm/kernel", "heads/kernel", "upscale/kernel"
    is_ruled_out = [muon.hidden_matrix_axes(name, (64, 64)) is None for name in names]
    assert is_ruled_out == [True, True, False, False, False]


@pytest.mark.release
def test_muon_follows_optax_with_another_momentum_and_scale():
    options = {"mu_dtype": None, "matrix_axes": muon.hidden_matrix_axes}
    ours = muon.scale_by_muon_or_adam(optax.identity(), momentum=0.6, scale=2.5, **options)
    reference = optax.contrib.muon(-2.5, beta=0.6, consistent_rms=0.2)
    gradients = draw(3, 12, 8)

    def run(optimizer):
        def step(state, gradient):
            return optimizer.update(gradient, state, gradient)[::-1]

        return jax.lax.scan(step, optimizer.init(gradients[0]), gradients)[1]

    # Five Newton-Schulz steps multiply a rounding by up to 485.
    np.testing.assert_allclose(run(ours), run(reference), atol=5e-5)


@pytest.mark.parametrize(
    ("platform", "shape", "num_matmuls"),
    [("default", (64, 97), 18), ("cuda", (64, 97), 18), ("tpu", (64, 97), 3)]
    + [("default", shape, 3) for shape in [(64, 96), (63, 256)]],
)
def test_only_large_wide_matrices_take_unrolled_steps_on_the_gram_matrix(
    platform, shape, num_matmuls
):
    arithmetic = newton_schulz.FASTEST[platform]
    matrix = jax.ShapeDtypeStruct(shape, jnp.bfloat16)
    program = jax.make_jaxpr(lambda x: newton_schulz.orthogonalize(x, arithmetic))(matrix)
    assert str(program).count("dot_general") == num_matmuls
    assert program.out_avals[0].dtype == jnp.bfloat16


@pytest.mark.slow
def test_the_plain_arithmetic_keeps_double_precision_and_damps_a_norm_near_1e_minus_8(float64):
    matrix = 1e-9 * draw(4, 6, dtype=np.float64)
    found = newton_schulz.orthogonalize(jnp.asarray(matrix), newton_schulz.AS_IN_OPTAX)
    np.testing.assert_allclose(found, by_svd(matrix), atol=1e-12)


@pytest.mark.slow
def test_the_norm_of_a_float16_matrix_does_not_underflow():
    matrix = np.float16(1e-4 * draw(4, 6))
    found = newton_schulz.orthogonalize(jnp.asarray(matrix), newton_schulz.FASTEST["default"])
    np.testing.assert_allclose(found, by_svd(matrix), atol=1e-3)  # the rounding to float16
