"""`quantize` edits the papers' policies, whose type keeps them in the model's own layers."""

import dataclasses
import pickle

import jax
import numpy as np
import pytest

import gossamer
from gossamer import speech
from gossamer.core.quantization import max_abs

MODEL = speech.LanguageModel(speech.LanguageModelConfig(2, 8, embedding_size=8), 9)
LABELS = np.int32([[8, 5, 2, 2, 1]])
RECIPE = MODEL.named_policies["int4_bac"]
SITES = "layer_1/hidden", "layer_2/input", "layer_2/hidden"


def bits_of(model, paths):
    policy = model.policy
    rules = [(policy.activation if path in SITES else policy.weight)(path) for path in paths]
    return [32 if quantizer is None else quantizer.bits for quantizer in rules]


def test_bit_widths_change_weights_and_activations_separately():
    paths = "layer_2/kernel", "output/kernel", "layer_2/input"
    assert bits_of(gossamer.quantize(MODEL, "int4_bac", weight_bits=3), paths) == [3, 32, 4]
    assert bits_of(gossamer.quantize(MODEL, RECIPE, activation_bits=8), paths) == [4, 32, 8]
    assert bits_of(gossamer.quantize(MODEL, RECIPE, activation_bits=32), paths) == [4, 32, 32]


@pytest.mark.parametrize(
    ("keep", "expected"),
    [
        ("layer_2/.*", [4, 32, 32, 4, 32, 32]),
        (".*/layer_2/.*", [4, 32, 32, 4, 32, 32]),  # as under a traced policy
        ("layer_2/kernel", [4, 32, 4, 4, 32, 4]),
        (".*recurrent", [4, 4, 32, 32, 4, 32]),
    ],
)
def test_kept_weights_and_their_inputs_stay_in_float(keep, expected):
    model = gossamer.quantize(MODEL, "int4_bac", keep=keep)
    paths = "layer_1/kernel", "layer_2/kernel", "layer_2/recurrent", *SITES
    assert bits_of(model, paths) == expected
    assert pickle.loads(pickle.dumps(model)) == gossamer.quantize(MODEL, RECIPE, keep=keep)


@pytest.mark.slow
def test_a_misspelled_keep_is_refused_with_the_paths():
    model = gossamer.quantize(MODEL, "int4_bac", keep="layer_2")
    with pytest.raises(ValueError, match=r"'layer_2' that matches no parameter.*layer_2/kernel"):
        jax.eval_shape(model.init, jax.random.key(0), LABELS)


def test_quantizers_that_need_tracing_are_refused_among_the_layers_rules():
    with pytest.raises(ValueError, match="as it is"):
        gossamer.quantize(MODEL, dataclasses.replace(RECIPE, weights=gossamer.nvfp4().weights))


@pytest.mark.release
def test_an_edited_policy_runs_in_the_models_own_layers():
    floats = jax.jit(MODEL.init)(jax.random.key(0), LABELS)

    def run(*rules):
        policy = dataclasses.replace(RECIPE, weights=(*rules, *RECIPE.weights))
        model = gossamer.quantize(MODEL, policy)
        return jax.jit(lambda x: model.apply(model.from_float(x, LABELS), LABELS))(floats)

    named = run()
    np.testing.assert_array_equal(run(("no_such_layer", None)), named)
    # This rule matches the layer's bias too, which stays in float.
    assert np.abs(run(("layer_2/.*", max_abs(2))) - named).max() > 1e-3


@pytest.mark.release
def test_a_float_layer_beside_packed_ones_is_quantized():
    model = gossamer.quantize(MODEL, "int4_bac")
    variables = jax.jit(model.init)(jax.random.key(0), LABELS)
    packed = gossamer.pack_model(model, variables).params
    mixed = packed | {"params": packed["params"] | {"layer_2": variables["params"]["layer_2"]}}
    apply = jax.jit(model.apply)
    np.testing.assert_allclose(apply(mixed, LABELS), apply(packed, LABELS), atol=1e-6)
    assert gossamer.pack_model(model, mixed).report.bits["params/layer_2/kernel"] == 4
