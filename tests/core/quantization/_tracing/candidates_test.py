"""Only weights are rounded: masks and tables of sines stay exact, however they are read."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization._tracing import candidates
from gossamer.core.quantization.pretrained._candidates import find_candidates

from ....arrays import draw

LEARNED = draw(128, 128)
MASK = np.tril(np.ones((128, 128), np.float32))
ANGLES = np.outer(np.arange(128), 1e4 ** -np.linspace(0, 1, 64))
SINES = np.hstack([np.sin(ANGLES), np.cos(ANGLES)]).astype(np.float32)
CONSTANTS = {
    "sliced": (LEARNED, lambda w, i: w[:4, :4] + 1),
    "sliced from a position": (LEARNED, lambda w, i: jax.lax.dynamic_slice_in_dim(w, i[0], 4) + 1),
    "rows compared": (LEARNED, lambda w, i: jnp.take(w, i, axis=0)[None, :, :4] == 0),
    "rows as a condition": (LEARNED, lambda w, i: jnp.where(w[i], 1.0, 2.0)),
    "one row compared": (LEARNED, lambda w, i: w[i[0]] > 0),
    "mask added": (np.where(MASK, 0, -np.inf).astype(np.float32), lambda w, i: w[i] + 1),
    "mask multiplied": (MASK, lambda w, i: w[:4, :4] @ jnp.ones((4, 8))),
    "sines": (SINES, lambda w, i: w[i] + 1),
    "sines in bfloat16": (SINES.astype(jnp.bfloat16)[None], lambda w, i: w[0, i] * 2),
    "angles": (ANGLES.astype(np.float32), lambda w, i: jnp.cos(w[i])),
}
WEIGHTS = {
    "rows": (LEARNED, lambda w, i: w[i] + 1),
    "one row": (LEARNED, lambda w, i: w[i[0]] + 1),
    "zeros": (0 * LEARNED, lambda w, i: w[i] + 1),
    "near one": (1 + LEARNED / 1000, lambda w, i: w[i] + 1),
    "sines that were trained": (SINES + LEARNED / 20, lambda w, i: w[i] + 1),
}


@pytest.mark.parametrize("name", [*CONSTANTS, *WEIGHTS])
def test_weights_are_told_from_constants(name):
    array, use = (CONSTANTS | WEIGHTS)[name]
    found = find_candidates(lambda params, i: use(params["w"], i), {"w": array}, (np.arange(4),))
    assert bool(found) == (name in WEIGHTS)


def by_einsum(x, gain):
    return jnp.einsum("...k,k->...k", x, gain)


def with_gains(apply_gain):
    def model(params, x):
        def layer(x, weights):
            return x + apply_gain(x, weights[0]) @ weights[1], None

        return jax.lax.scan(layer, x, (params["gains"], params["kernels"]))[0]

    return model


GAINS = {"gains": 1 + draw(8, 128) / 4, "kernels": draw(8, 128, 128) / 32}


@pytest.mark.parametrize("layers_first", [True, False])
def test_a_gain_in_an_einsum_is_no_candidate(layers_first):
    def model(params, x):
        gains = params["gains"] if layers_first else params["gains"].T
        return with_gains(by_einsum)(params | {"gains": gains}, x)

    # With the layers last, the array has enough rows to be taken for an embedding table.
    params = GAINS if layers_first else GAINS | {"gains": GAINS["gains"].T}
    assert list(find_candidates(model, params, (LEARNED,))) == ["kernels"]


@pytest.mark.release
def test_a_gain_in_an_einsum_costs_what_a_multiplication_costs(optimized_code):
    def run(apply_gain):
        quantized = gossamer.quantize(with_gains(apply_gain), activation_bits=8)
        compiled = jax.jit(quantized).lower(GAINS, LEARNED).compile()
        return compiled(GAINS, LEARNED), compiled.memory_analysis().temp_size_in_bytes

    (found, num_bytes), (expected, plain_bytes) = run(by_einsum), run(lambda x, g: x * g[None])
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert num_bytes <= 1.2 * plain_bytes


@pytest.mark.release
def test_a_file_with_quantized_gains_keeps_its_outputs(monkeypatch, tmp_path):
    model, path = with_gains(by_einsum), tmp_path / "model.safetensors"
    with monkeypatch.context() as of_release_0_8:
        of_release_0_8.setattr(candidates, "_contracts_nothing", lambda use: False)
        quantized = gossamer.quantize(model, activation_bits=8)
        jax.eval_shape(quantized, GAINS, LEARNED)
        packed = gossamer.pack_model(quantized, GAINS)
        packed.save(path)
        expected = packed.apply(packed.params, LEARNED)
    loaded = gossamer.load_pretrained(path, model)
    assert not isinstance(loaded.params["gains"], jax.Array | np.ndarray)
    np.testing.assert_array_equal(loaded.apply(loaded.params, LEARNED), expected)


@pytest.mark.release
def test_a_gain_keeps_the_learned_clips_that_checkpoints_have():
    learned = gossamer.core.quantization.pact_plus(4)
    policy = gossamer.Policy(gossamer.low_bits().weights, ((".*", learned),))
    clips = gossamer.quantize(with_gains(by_einsum), policy).init(GAINS, LEARNED)
    assert clips.keys() == {"gains/input", "kernels/input"}
