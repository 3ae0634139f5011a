"""Default NVFP4 exports the trained weights, with one global scale for those that vLLM fuses."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer

from ....arrays import draw
from ....logs import logs_nothing

pytestmark = pytest.mark.slow

X = draw(8, 64)
PARAMS = {"first": draw(64, 64, seed=1), "second": draw(64, 64, seed=2) / 5}


def side_by_side(params, x):
    return (x @ params["first"]) * (x @ params["second"])


def serve(weight, global_scale):
    """Dequantizes an exported weight ``[out, in]`` as vLLM does."""
    return np.float32(weight.values) * np.repeat(np.float32(weight.scales) / global_scale, 16, -1)


@pytest.mark.release
@pytest.mark.parametrize("way", ["quantize", "straight_through"])
def test_one_global_scale_serves_the_trained_weights(way, tmp_path):
    with logs_nothing():
        if way == "quantize":
            model, state = gossamer.quantize(side_by_side, gossamer.nvfp4()), PARAMS
            jax.eval_shape(model, PARAMS, X)
        else:
            sgd = optax.sgd(0.1)
            model = gossamer.straight_through(sgd, side_by_side, X, policy=gossamer.nvfp4())
            state = model.init(PARAMS)
    exported = gossamer.quantized_weights(model, state)
    trained = gossamer.round_weights(model, state)
    for name, weight in exported.items():
        served = serve(weight, exported["first"].global_scale.item()).T
        np.testing.assert_allclose(served, trained[name], rtol=1e-6)
        # Four bits leave an error of a tenth.
        assert np.linalg.norm(served - PARAMS[name]) < 0.11 * np.linalg.norm(PARAMS[name])

    gossamer.pack_model(model, state).save(path := tmp_path / "packed")
    outputs = gossamer.load_pretrained(path, side_by_side)(X)
    np.testing.assert_allclose(outputs, side_by_side(trained, X), atol=1e-4)  # sums of 64 terms


@pytest.mark.parametrize("factor", [0, 1e-6])
def test_a_matrix_of_a_far_smaller_size_keeps_its_values(factor):
    params = PARAMS | {"second": factor * PARAMS["second"]}
    model = gossamer.quantize(side_by_side, gossamer.nvfp4())
    jax.eval_shape(model, params, X)
    weight = gossamer.quantized_weights(model, params)["second"]
    error = serve(weight, weight.global_scale.item()).T - params["second"]
    assert np.linalg.norm(error) <= 0.11 * np.linalg.norm(params["second"])


@pytest.mark.release
def test_the_projections_of_attention_share_their_global_scale():
    layer = nnx.MultiHeadAttention(2, 64, decode=False, dtype=jnp.bfloat16, rngs=nnx.Rngs(0))
    layer.key.kernel[...] *= 5
    model = gossamer.quantize(layer, gossamer.nvfp4())
    nnx.eval_shape(lambda model: model(X), model)
    exported = gossamer.quantized_weights(model)
    scales = {exported[f"{name}/kernel"].global_scale.item() for name in ("query", "key", "value")}
    assert len(scales) == 1
