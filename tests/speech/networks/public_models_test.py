"""The papers' speech models by their public names, and what the manual's tables say of them."""

import dataclasses
import functools
import math
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import speech
from gossamer.speech.networks.policies import LSTM_POLICIES

from ...arrays import draw

KEY = jax.random.key(0)
NUM_LABELS = 32  # With 32 cells, every matrix has the 1,024 elements that quantization requires.
FEATURES = np.random.default_rng(0).normal(size=(2, 6, 32)).astype(np.float32)
PADDINGS = np.zeros((2, 6), np.float32)
LABELS = np.int32([[1, 2, 3], [4, 5, 6]])
RNNT = speech.TransducerConfig(
    encoder_layers=1, encoder_size=32, embedding_size=32, predictor_size=32, joiner_size=32
)
MODELS = {
    "RNN-T": (speech.Transducer(RNNT, NUM_LABELS), (FEATURES, PADDINGS, LABELS)),
    "DBLSTM": (
        speech.AcousticModel(speech.AcousticModelConfig(1, 32, bottleneck=32), NUM_LABELS),
        (FEATURES, PADDINGS),
    ),
    "language model": (
        speech.LanguageModel(speech.LanguageModelConfig(1, 32, embedding_size=32), NUM_LABELS),
        (LABELS,),
    ),
}


def count_parameters(model, *inputs):
    return sum(
        math.prod(x.shape) for x in jax.tree.leaves(jax.eval_shape(model.init, KEY, *inputs))
    )


def lstm_size(inputs, cells):
    return 4 * cells * (inputs + cells + 1)


def recurrent_bits(packed):
    return {bits for name, bits in packed.report.bits.items() if name.endswith("/recurrent")}


def transducer_loss(model, params):
    net = model.bind(params, rngs={"dropout": KEY})
    encoded, paddings = net.encode(FEATURES, PADDINGS, deterministic=False)
    predicted = net.predict(LABELS, deterministic=False)
    batch = encoded, predicted, paddings, LABELS, LABELS == 0
    return speech.joint_transducer_loss(net.join, *batch).mean()


@pytest.mark.parametrize(
    ("preset", "layers"), [("2110.11199", 6), ("2112.01433", 6), ("2108.12074-300", 4)]
)
def test_a_preset_of_the_dblstm_has_the_papers_size(preset, layers):
    model = speech.AcousticModel(speech.AcousticModelConfig.preset(preset), 32_000)
    lstms = 2 * lstm_size(260, 512) + 2 * (layers - 1) * lstm_size(1024, 512)
    dense_layers = (1024 + 1) * 256 + (256 + 1) * 32_000
    assert count_parameters(model, np.zeros((1, 2, 260)), np.zeros((1, 2))) == lstms + dense_layers


@pytest.mark.parametrize(("preset", "millions"), [("source", 5), ("external", 84)])
def test_a_preset_of_the_language_model_has_the_papers_size(preset, millions):
    model = speech.LanguageModel(speech.LanguageModelConfig.preset(preset), 46)
    assert round(count_parameters(model, LABELS) / 1e6) == millions


@pytest.mark.parametrize(
    "config", [speech.TransducerConfig, speech.AcousticModelConfig, speech.LanguageModelConfig]
)
def test_an_unknown_preset_is_refused_with_the_known_ones(config):
    with pytest.raises(ValueError, match=r"must be one of '\w+', .* got 'large'"):
        config.preset("large")


@pytest.mark.release
@pytest.mark.checkout
def test_the_manual_has_a_working_call_for_each_paper():
    papers = Path(__file__).parents[3] / "docs/papers"
    text = (papers / "index.md").read_text(encoding="utf-8")
    table = text.partition("| Paper | Model | Call |")[2].partition("\n\n")[0]
    assert set(re.findall(r"\]\(([\d.]+)\.md\)", table)) == {x.stem for x in papers.glob("2*.md")}

    names = {name: getattr(gossamer, name) for name in ("core", "physics", "speech", "vision")}
    names["loss"] = lambda weights, example: weights @ example
    names["variants"] = gossamer.core.attribution.noisy_variants(jnp.ones(2), KEY)
    names["train"] = names["queries"] = jnp.eye(2)
    calls = re.findall(r"`([^`]+)` \|$", table, re.MULTILINE)
    assert len(calls) == table.count("\n") - 1  # one in each row below the header's rule
    for call in calls:
        with jax.enable_x64("exciton" in call):
            eval(call, names)


@pytest.mark.release
@pytest.mark.parametrize("name", MODELS)
def test_both_recommended_ways_quantize_the_recurrent_weights(name):
    model, inputs = MODELS[name]
    params = jax.jit(model.init)(KEY, *inputs)
    tx = gossamer.straight_through(optax.sgd(0.1), model.apply, *inputs)
    assert recurrent_bits(gossamer.pack_model(tx, jax.jit(tx.init)(params))) == {4}

    quantized = gossamer.quantize(model, activation_bits=8)
    jax.eval_shape(quantized.apply, params, *inputs)
    assert recurrent_bits(gossamer.pack_model(quantized, params)) == {4}


@pytest.mark.release
def test_both_ways_reach_the_recurrent_weights_behind_dropconnect():
    # With sizes of its own, since modules of equal shapes are expected to be quantized alike.
    config = dataclasses.replace(RNNT, dropconnect=0.25, encoder_size=64, predictor_size=64)
    model = speech.Transducer(config, NUM_LABELS)
    shapes = jax.eval_shape(model.init, KEY, FEATURES, PADDINGS, LABELS)
    params = jax.tree.map(lambda x: jnp.asarray(draw(*x.shape) / 8), shapes)
    unused = ".*ctc_output.*"  # by this loss

    quantized = gossamer.quantize(model, keep=unused)
    gradients = jax.jit(jax.grad(lambda params: transducer_loss(quantized, params)))(params)
    is_dropped = gradients["params"]["encoder_1"]["recurrent"] == 0
    assert abs(is_dropped.mean() - 0.25) < 0.02  # eight standard deviations of 32,768 draws
    assert recurrent_bits(gossamer.pack_model(quantized, params)) == {4}

    loss, policy = functools.partial(transducer_loss, model), gossamer.low_bits(4, 32, keep=unused)
    tx = gossamer.straight_through(optax.sgd(0.1), loss, policy=policy)
    assert recurrent_bits(gossamer.pack_model(tx, jax.jit(tx.init)(params))) == {4}


@pytest.mark.slow
def test_a_policy_that_bypasses_quantize_does_not_leave_weights_in_float():
    model, inputs = MODELS["DBLSTM"]
    model = model.clone(policy=LSTM_POLICIES["int4_paper"])
    variables = jax.eval_shape(model.init, KEY, *inputs)
    with pytest.raises(ValueError, match=r"encoder_1/kernel.* in float.*gossamer\.quantize\(model"):
        jax.eval_shape(model.apply, variables, *inputs)


@pytest.mark.release
def test_a_bound_language_model_steers_the_search():
    model, _ = MODELS["language model"]
    params = jax.jit(model.init)(KEY, LABELS)
    params["params"]["output"]["bias"] = 20 * jax.nn.one_hot(7, NUM_LABELS)
    # The first frame must emit a label, and the transducer has no preference among them.
    networks = {
        "predictor_step": lambda tokens, state: (20.0 * jnp.sign(tokens)[:, None] - 10, state),
        "joiner": lambda frames, blank_logit: (
            frames + blank_logit * (jnp.arange(NUM_LABELS) == 0)[None]
        ),
        "initial_state": (),
    }

    @jax.jit
    def search(params):
        fusion = speech.shallow_fusion(model.bind(params), weight=1.0)
        encoded, paddings = jnp.zeros((1, 1, NUM_LABELS)), jnp.zeros((1, 1))
        return speech.beam_search(encoded, paddings, **networks, beam=2, fusion=fusion).labels

    assert search(params)[0, 0].tolist() == [7, 0, 0, 0]
