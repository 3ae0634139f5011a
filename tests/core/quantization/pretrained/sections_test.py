"""GPTQ in sections, for matrices with too many inputs for one Gram matrix."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization._tracing import candidates
from gossamer.core.quantization._tracing.layouts import Layout
from gossamer.core.quantization.pretrained import _candidates, _format_rounding, _grams, _rounding
from gossamer.core.quantization.pretrained._blocks import CutFunction
from gossamer.core.quantization.pretrained._graph import Part

from ....arrays import draw

calibrate = functools.partial(
    gossamer.quantize_pretrained, compare=False, mixed=False, show_progress=False
)
SECTION = 128


def dense(params, x):
    return x @ params["w"]


def draw_correlated(rows, inputs, rank):
    """Draws inputs with a few strong directions, as the hidden layers of a trained model have."""
    mixing = draw(rank, inputs, seed=1) / np.arange(1, rank + 1, dtype=np.float32)[:, None] ** 0.7
    mixing /= np.sqrt((mixing**2).sum(0).mean())
    return draw(rows, rank, seed=2) @ mixing + 0.1 * draw(rows, inputs, seed=3)


def share_of_nearest_error(function, params, batches, test, policy):
    small = calibrate(function, params, batches, policy=policy)
    nearest = gossamer.quantize(function, policy or gossamer.low_bits(activation_bits=32))
    jax.eval_shape(nearest, params, test)
    ours, plain = (
        float(np.sum((function(rounded, test) - function(params, test)) ** 2))
        for rounded in (gossamer.round_weights(small), gossamer.round_weights(nearest, params))
    )
    return ours / plain


@pytest.fixture
def small_sections(monkeypatch):
    monkeypatch.setattr(candidates, "_MAX_GRAM_INPUTS", 256)
    monkeypatch.setattr(candidates, "_MAX_SECTION_ELEMENTS", 1)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_the_widest_matrix_of_qwen_keeps_little_of_the_error_of_nearest_rounding():
    *batches, test = np.split(draw_correlated(1280, 18_944, rank=256), 5)
    params = {"w": draw(18_944, 32)}
    assert share_of_nearest_error(dense, params, batches, test, gossamer.q4_0()) < 0.3


@pytest.mark.parametrize(
    ("inputs", "shape"),
    [
        (16_384, (1, 16_384, 16_384)),
        (16_385, (1, 9, 2048, 2048)),
        (18_944, (1, 10, 2048, 2048)),
        (53_248, (1, 52, 1024, 1024)),
        (2**20, (1, 8192, 128, 128)),
    ],
)
def test_sections_shrink_as_the_inputs_grow(inputs, shape):
    candidate = candidates.Candidate(Layout.of_matrices((inputs, 8)), is_multiplied=True)
    assert candidate.gram_shape == shape


@pytest.mark.slow
@pytest.mark.usefixtures("small_sections")
def test_sections_are_the_diagonal_blocks_of_each_expert_s_gram_matrix():
    def experts(params, x):
        return [jnp.einsum("eti,eio->eto", x, params["w"])]

    params, batches = {"w": draw(2, 300, 8)}, [(draw(2, 10, 300, seed=n),) for n in range(2)]
    cut = CutFunction(
        experts, params, batches, _candidates.find_candidates(experts, params, batches[0])
    )
    streams = [*map(cut.start, batches)]
    grams = _grams.pass_block(cut, 0, streams, cut.read_block(0), cut.candidates)[Part("w")]
    rows = np.pad(np.concatenate([x for (x,) in batches], axis=1), ((0, 0), (0, 0), (0, 84)))
    rows = rows.reshape(2, 20, 3, SECTION)
    expected = np.einsum("etsi,etsj->esij", rows, rows)
    np.testing.assert_allclose(grams, expected, atol=1e-5)  # sums of 20 terms


@pytest.mark.release
@pytest.mark.parametrize("is_own_format", [True, False])
def test_sections_are_quantized_as_one_matrix_with_independent_sections(is_own_format):
    weight, x = draw(384, 16), draw_correlated(200, 384, rank=20)
    by_section = x.reshape(200, 3, SECTION)
    sections = np.einsum("tsi,tsj->sij", by_section, by_section)
    options = {"layout": Layout.of_matrices(weight.shape)}
    if is_own_format:
        round_weight = functools.partial(_rounding.round_weight, **options, bits=4)
    else:
        options |= {"quantizer": gossamer.q4_0().weight("w"), "damping": 0.1}
        round_weight = functools.partial(_format_rounding.round_to_format, **options)
    found, expected = (
        round_weight(weight, gram[None], None).codes.codes.astype(jnp.int8)
        for gram in (sections, jax.scipy.linalg.block_diag(*sections))
    )
    assert np.mean(found == expected) > 0.95  # A tie that rounds the other way changes later rows.


@pytest.mark.release
@pytest.mark.usefixtures("small_sections")
@pytest.mark.parametrize(
    ("policy", "inputs"), [(None, 300), (gossamer.nvfp4(), 304), (gossamer.int4(), 384)]
)
def test_scanned_layers_beat_nearest_rounding_also_with_a_partial_section(policy, inputs):
    def layers(params, x):
        return jax.lax.map(lambda weight: x @ weight, params["w"])

    *batches, test = np.split(draw_correlated(768, inputs, rank=16), 3)
    assert share_of_nearest_error(layers, {"w": draw(2, inputs, 8)}, batches, test, policy) < 0.3
