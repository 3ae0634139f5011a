"""Exported networks against the modules that they were written from."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import onnx
import onnxruntime
import pytest

from gossamer.core.quantization.in_layers.sites import deploy_variables
from gossamer.speech.config.language_model import LanguageModelConfig
from gossamer.speech.networks.language_model import LanguageModel
from gossamer.speech.networks.policies import LSTM_POLICIES
from gossamer.speech.recognizers.deployment import networks

from ....arrays import draw

# Sums of few numbers in another order, and the nonlinearities of another library.
CLOSE = {"rtol": 1e-5, "atol": 2e-5}


def session(model):
    onnx.checker.check_model(model)
    return onnxruntime.InferenceSession(
        model.SerializeToString(), providers=["CPUExecutionProvider"]
    )


def apply(made, *arguments, method):
    """A part of a recognizer, compiled as one program."""
    return jax.jit(made.model.apply, static_argnames="method")(
        made.params, *arguments, method=method
    )


@pytest.mark.release
@pytest.mark.parametrize("kind", ["integer", "float"])
@pytest.mark.parametrize(
    ("quantize", "reduce_after"),
    [
        (None, (0,)),
        (None, (1, 2)),
        ("int4_paper", ()),
        ("int4_paper", (1, 2)),
        ("int8", (0,)),
        ("int4_bac", (1,)),
        ("int4_bac_float_first", ()),
    ],
)
def test_encoder(make_recognizer, quantize, kind, reduce_after):
    made = make_recognizer(quantize, reduce_after=reduce_after)
    run = session(networks.encoder(made.model, made.params, kind)).run
    x, ends = draw(13, 240), np.array([1, 12, 13])
    paddings = (np.arange(13) >= ends[:, None]).astype(np.float32)
    padded = x * (1 - paddings)[:, :, None]
    encoded, is_padding = apply(made, padded, paddings, method="encode")
    for end, expected, padding in zip(ends, encoded, is_padding, strict=True):
        (found,) = run(None, {"frames": x[:end]})
        np.testing.assert_allclose(found, expected[padding == 0], **CLOSE)


@pytest.mark.release
@pytest.mark.parametrize("quantize", [None, "int4_paper"])
@pytest.mark.parametrize("lookahead", [0, 3])
def test_encoder_in_parts(make_recognizer, quantize, lookahead):
    made = make_recognizer(quantize, bidirectional=False, lookahead=lookahead)
    x = draw(30, 240)
    expected, _ = apply(made, x[None], jnp.zeros((1, 30)), method="encode")
    network = session(networks.encoder(made.model, made.params, "integer"))
    states = {
        node.name: np.zeros((0 if "waiting" in node.name else 1, node.shape[1]), np.float32)
        for node in network.get_inputs()
        if node.name not in ("frames", "padding")
    }
    names = [node.name for node in network.get_outputs()]
    parts = []
    for part in np.split(x, [14, 18]):
        inputs = {"frames": part, **states}
        if lookahead:
            is_last = len(part) == 12
            inputs["padding"] = np.array([lookahead if is_last else 0])
        found = dict(zip(names, network.run(None, inputs), strict=True))
        parts.append(found["encoded"])
        states = {name: found[f"next_{name}"] for name in states}
    np.testing.assert_allclose(np.concatenate(parts), np.asarray(expected)[0], **CLOSE)


@pytest.mark.release
def test_blockwise_encoder_is_near(make_recognizer):
    made = make_recognizer("int4_paper")
    x = draw(12, 240)
    expected, _ = apply(made, x[None], jnp.zeros((1, 12)), method="encode")
    run = session(networks.encoder(made.model, made.params, "blockwise")).run
    (found,) = run(None, {"frames": x})
    error = np.sqrt(np.mean((found - np.asarray(expected)[0]) ** 2) / np.mean(expected**2))
    assert 0 < error < 0.5  # 8 bits where there were none, which turns some codes of 4


@pytest.mark.release
@pytest.mark.parametrize("kind", ["integer", "float"])
@pytest.mark.parametrize("quantize", [None, "int4_paper"])
def test_predictor(make_recognizer, quantize, kind):
    made = make_recognizer(quantize)
    tokens, state = np.array([0, 3, 5]), (np.tanh(draw(3, 8)), draw(3, 8, seed=1))
    expected, last = apply(made, tokens, state, method="predict_step")
    run = session(networks.predictor(made.model, made.params, kind)).run
    found = run(None, {"tokens": tokens, "hidden": state[0], "cell": state[1]})
    for ours, theirs in zip(found, (expected, *last), strict=True):
        np.testing.assert_allclose(ours, np.asarray(theirs), **CLOSE)


@pytest.mark.release
@pytest.mark.parametrize("joiner", ["additive", "multiplicative"])
@pytest.mark.parametrize("quantize", [None, "int4_paper"])
def test_joiner(make_recognizer, quantize, joiner):
    made = make_recognizer(quantize, joiner=joiner)
    encoded, predicted = draw(4, 8), draw(4, 8, seed=1)
    logits = apply(made, encoded, predicted, method="join")
    run = session(networks.joiner(made.model, made.params, "integer")).run
    (found,) = run(None, {"encoded": encoded, "predicted": predicted})
    np.testing.assert_allclose(found, np.asarray(jax.nn.log_softmax(logits)), **CLOSE)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("layers", [1, 2])
@pytest.mark.parametrize("quantize", [None, "int4_paper", "int4_bac", "int4_sawb"])
def test_language_model(quantize, layers):
    config = LanguageModelConfig(layers=layers, size=12, embedding_size=6)
    model = LanguageModel(config, 9, LSTM_POLICIES.get(quantize))
    labels = jnp.zeros((1, 3), jnp.int32)
    variables = jax.jit(model.copy(policy=None).init)(jax.random.key(0), labels)
    if quantize is not None:
        clips = jax.tree.map(
            lambda clip: jnp.full_like(clip, 0.8),
            jax.jit(model.init)(jax.random.key(0), labels).get("clips", {}),
        )
        variables = deploy_variables(
            model.policy, {"params": variables["params"], "clips": clips | {"weights": {}}}
        )
    tokens, states = np.array([0, 8, 2, 2]), {}
    pairs = []
    for layer in range(1, layers + 1):
        pair = (np.tanh(draw(4, 12, seed=layer)), draw(4, 12, seed=-layer % 7))
        pairs.append(pair)
        states |= {f"hidden_{layer}": pair[0], f"cell_{layer}": pair[1]}
    step = jax.jit(functools.partial(model.apply, method="step"))
    logits, last = step(variables, tokens, tuple(pairs))
    run = session(networks.language_model(model, variables, "integer")).run
    found, *rest = run(None, {"tokens": tokens, **states})
    np.testing.assert_allclose(found, np.asarray(jax.nn.log_softmax(logits)), **CLOSE)
    for ours, theirs in zip(rest, jax.tree.leaves(last), strict=True):
        np.testing.assert_allclose(ours, np.asarray(theirs), **CLOSE)
