"""Every public model, under each policy that suits it, trains as it is deployed.

Without dropout, the pass that is differentiated gives the packed model's outputs. Each clip's
gradient is that of `reference_layers`, which share no code with the quantized layers.
"""

import dataclasses
import functools
import itertools
import math

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.lax import stop_gradient

import gossamer
from gossamer import speech, vision
from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.kernels.cpp import calls
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus
from gossamer.vision.models.catalog import CATALOG

from . import reference_layers
from .arrays import draw

# Tiny models have small matrices, which the default policy reports.
pytestmark = pytest.mark.filterwarnings("ignore:.* of the weights stay in float")

KEY = jax.random.key(0)
LEARNED = gossamer.Policy(
    weights=((".*/(kernel|recurrent)", sawb_plus(4, CHANNEL)),), activations=((".*", pact_plus(4)),)
)
TRACED = {"W4A8": gossamer.low_bits(4, 8), "W4A4": gossamer.low_bits(4, 4), "learned": LEARNED}
PADDINGS = np.float32(np.arange(6)[None] >= np.array([[6], [4]]))
FEATURES = draw(2, 6, 8) * (1 - PADDINGS[..., None])
LABELS = np.int32([[1, 2, 3], [4, 2, 1]])


def create_transducer(preset, size):
    sizes = dict.fromkeys(["encoder_size", "predictor_size", "joiner_size"], size)
    rates = dict.fromkeys(["dropout", "embedding_dropout", "dropconnect"], 0.0)
    config = speech.TransducerConfig.preset(preset)
    reduce_after = tuple(layer for layer in config.reduce_after if layer <= 2)
    config = dataclasses.replace(
        config, encoder_layers=2, reduce_after=reduce_after, **sizes, **rates
    )
    return speech.Transducer(config, 5), (FEATURES, PADDINGS, LABELS)


def create_dblstm(size):
    config = speech.AcousticModelConfig(2, size, bottleneck=size, dropout=0.0)
    return speech.AcousticModel(config, 5), (FEATURES, PADDINGS)


def create_language_model(size):
    config = speech.LanguageModelConfig(2, size, embedding_size=size, dropout=0.0)
    return speech.LanguageModel(config, 5), (LABELS,)


SPEECH = {
    "RNN-T": functools.partial(create_transducer, "2108.12074"),
    "tiny": functools.partial(create_transducer, "tiny"),
    "streaming": functools.partial(create_transducer, "streaming"),
    "DBLSTM": create_dblstm,
    "LM": create_language_model,
}
SPEECH_CASES = [
    (name, policy)
    for name in SPEECH
    for policy in (*TRACED, *speech.Transducer.named_policies)
    if not (name == "streaming" and "bac" in policy)  # The sums of a look-ahead have no bound.
]


def table(rows, in_ci):
    """Runs a test for each model and policy, with and without kernels; most in the third tier."""
    cases = [(*row, kernels) for row in rows for kernels in ("native", "XLA")]
    tiers = {True: pytest.mark.slow, False: pytest.mark.release}
    marked = [pytest.param(*case, marks=tiers["-".join(case) in in_ci]) for case in cases]
    return pytest.mark.parametrize(("name", "policy_name", "kernels"), marked, indirect=["kernels"])


@pytest.fixture
def kernels(request, monkeypatch):
    if request.param == "native":
        if not calls.register():
            pytest.skip("the native kernels are not built")
        yield
        return
    monkeypatch.setattr(calls, "register", lambda: False)
    jax.clear_caches()  # Jitted functions remember whether they had a kernel.
    yield
    jax.clear_caches()


def draw_variables(model, *inputs):
    """Float variables that keep activations near 1, without compiling the initializers."""
    generator = np.random.default_rng(1)

    def draw_array(path, like):
        values = generator.normal(size=like.shape)
        if path[-1].key in ("scale", "var"):
            return np.float32(1 + values / 10)
        inputs = like.shape[-2] if like.ndim == 3 else math.prod(like.shape[:-1])
        return np.float32(values / (np.sqrt(inputs) if like.ndim > 1 else 4))

    variables = jax.tree.map_with_path(draw_array, jax.eval_shape(model.init, KEY, *inputs))
    return jax.tree.map(jnp.asarray, variables)


def narrow_clips(variables):
    """Makes some values saturate, since only those give the clips of PACT a gradient."""
    return jax.tree.map_with_path(
        lambda path, x: 0.7 * x if "clip" in path[-1].key else x, variables
    )


def differentiate(function, variables):
    """Returns a function's results in the differentiated pass, and the gradients of the clips."""

    def loss(variables):
        outputs, further = function(variables)
        return jnp.sum(outputs * draw(*outputs.shape, seed=2)), (outputs, further)

    gradients, results = jax.jit(jax.grad(loss, has_aux=True))(variables)
    return *results, {name: x for name, x in named_leaves(gradients) if "clip" in name}


def assert_close(actual, expected, tolerance):
    assert np.linalg.norm(actual - expected) <= tolerance * np.linalg.norm(expected)


def assert_same_gradients(actual, expected, tolerance=1e-3):
    largest = max((np.abs(x).max() for x in expected.values()), default=0)
    for name, gradient in expected.items():
        # A clip's gradient is a float32 sum of many terms that mostly cancel.
        np.testing.assert_allclose(actual[name], gradient, 1e-3, tolerance * largest, err_msg=name)


def quantize_site(policy, variables, layer, site, x):
    """Quantizes the "input" or the "hidden" state of a layer, by the reference's formula."""
    params = variables["params"]
    if policy is not LEARNED:
        clips = params.get("clips", {}).get(layer.name, {}).get(site, {})
        return reference_layers.fake_quantize(policy.activation(f"{layer.name}/{site}"), clips, x)
    own = functools.reduce(dict.get, layer.path, params)
    weight = "kernel" if site == "input" else "recurrent"
    clips = {name: own[f"{weight}_input_{name}"] for name in ("clip_low", "clip_high")}
    return reference_layers.fake_quantize(pact_plus(4), clips, x)


def run_speech(model, *inputs, deterministic):
    if not isinstance(model, speech.Transducer):
        return model(*inputs, deterministic=deterministic)
    encoded, _ = model.encode(*inputs[:2], deterministic=deterministic)
    predicted = model.predict(inputs[2], deterministic=deterministic)
    logits = model.join(encoded[:, :, None], predicted[:, None])
    return logits + model.connect(encoded)[:, :, None]


def replace_speech_layers(policy, variables):
    """Returns a context in which the float model runs the reference's layers."""
    has_codes = [False]  # whether the last LSTM has handed its quantized hidden states on

    def intercept(call, inputs, keywords, context):
        layer, kind = context.module, type(context.module).__name__
        if context.method_name != "__call__" or kind not in ("LSTM", "Dense"):
            return call(*inputs, **keywords)
        quantize = functools.partial(quantize_site, policy, variables, layer)
        x = inputs[0] if has_codes[0] else quantize("input", inputs[0])
        if kind == "Dense":
            return reference_layers.dense(layer.variables["params"], x)
        paddings = inputs[1] if inputs[1:] else jnp.zeros(x.shape[:2])
        quantize_hidden = functools.partial(quantize, "hidden")
        hidden = reference_layers.lstm(layer.variables["params"], x, paddings, quantize_hidden)
        shares_codes = policy is not LEARNED and policy.shares_codes
        has_codes[0] = shares_codes and layer.returns_codes
        return jnp.concatenate(quantize_hidden(hidden) if has_codes[0] else hidden, axis=-1), None

    return nn.intercept_methods(intercept)


@table(
    SPEECH_CASES,
    in_ci=[
        "RNN-T-int4_bac-native",
        "DBLSTM-learned-native",
        "RNN-T-W4A4-native",
        "LM-int4_paper-XLA",
    ],
)
def test_a_speech_model(name, policy_name, kernels):
    has_clips = not policy_name.startswith("W4")
    # The default policy needs 1,024 elements. With few values, none lies between two codes.
    in_float, inputs = SPEECH[name](4 if has_clips else 16)
    model = gossamer.quantize(in_float, TRACED.get(policy_name, policy_name))
    variables = narrow_clips(jax.jit(model.from_float)(draw_variables(in_float, *inputs), *inputs))

    def train(model, variables):
        options = {"method": run_speech, "deterministic": False, "rngs": KEY}
        return model.apply(variables, *inputs, **options), None

    outputs, _, gradients = differentiate(functools.partial(train, model), variables)
    small = gossamer.pack_model(model, variables)
    assert max(bits for path, bits in small.report.bits.items() if "_2/recurrent" in path) <= 8
    deployed = small(*inputs)
    if isinstance(deployed, tuple):
        deployed = deployed[0] + deployed[2][:, :, None]
    # Among 255 levels, the last digit of a gate decides an occasional rounding.
    tolerance = 3e-3 if policy_name in ("W4A8", "int8", "int4_weights") else 1e-5
    assert_close(outputs, deployed, tolerance)
    if not has_clips:
        return

    rounded = gossamer.round_weights(model, variables)

    def reference(variables):
        with replace_speech_layers(model.policy or LEARNED, variables):
            return train(in_float, rounded)

    expected, _, expected_gradients = differentiate(reference, variables)
    assert_close(outputs, expected, tolerance)
    assert_same_gradients(gradients, expected_gradients)
    if policy_name in ("learned", "int4_paper"):  # PACT+ learns from rounding errors too
        assert all(map(np.any, gradients.values()))


def create_image_model(name):
    """Returns a narrow model. Of the blocks that a stage only repeats, it has one."""
    model = vision.create(name, 5, width=1 / 8)
    fields = [field for field in ("blocks", "layers") if hasattr(model, field)]
    return model.clone(**{x: tuple(min(n, 1) for n in getattr(model, x)) for x in fields})


def is_product(layer, method):
    return method == "__call__" and type(layer).__name__ in ("Conv", "Dense")


def compare_layers(intermediates, run_layer):
    """Returns a context in which each layer notes its distance from the training pass's outputs.

    The next layer gets those outputs. Otherwise one value that is rounded the other way, for its
    last digit, would change all later layers.
    """

    def intercept(call, inputs, keywords, context):
        layer = context.module
        if not is_product(layer, context.method_name):
            return call(*inputs, **keywords)
        y = run_layer(layer, call, *inputs)
        (trained,) = functools.reduce(dict.get, layer.path, intermediates)["__call__"]
        distance = jnp.linalg.norm(stop_gradient(y) - trained) / jnp.linalg.norm(trained)
        layer.sow("errors", "distance", distance)
        return trained + (y - stop_gradient(y))

    return nn.intercept_methods(intercept)


def assert_same_layers(errors, max_error):
    errors = np.array(jax.tree.leaves(errors))
    assert np.median(errors) < 1e-5  # float32 sums of hundreds of terms
    assert errors.max() < max_error


@table(itertools.product(CATALOG, TRACED), in_ci=["resnet6-learned-native"])
def test_an_image_model(name, policy_name, kernels):
    side = 64 if name == "alexnet" else 32 if name.startswith(("vgg", "densenet161")) else 16
    in_float, images = create_image_model(name), draw(4, side, side, 3)
    model = gossamer.quantize(in_float, TRACED[policy_name])
    calibrate = jax.jit(functools.partial(model.from_float, train=True, rngs=KEY))
    variables = narrow_clips(calibrate(draw_variables(in_float, images), images))

    def train(model, variables):
        options = {"mutable": ["batch_stats", "errors"], "capture_intermediates": is_product}
        return model.apply(variables, images, train=True, rngs=KEY, **options)

    outputs, noted, gradients = differentiate(functools.partial(train, model), variables)
    # One activation that is rounded the other way stays below this. Float activations exceed it.
    max_error = 1e-3 if policy_name == "W4A8" else 1e-2

    small = gossamer.pack_model(model, variables)
    assert 4 in small.report.bits.values()
    with compare_layers(noted["intermediates"], lambda layer, call, x: call(x)):
        deployed, compared = jax.jit(functools.partial(train, small))(small.params)
    assert_close(outputs, deployed, 1e-5)
    assert_same_layers(compared["errors"], max_error)
    if policy_name != "learned":
        return

    rounded = gossamer.round_weights(model, variables)

    def reference(variables):
        def run_layer(layer, call, x):
            x = quantize_site(LEARNED, variables, layer, "input", x)
            if type(layer).__name__ == "Dense":
                return reference_layers.dense(layer.variables["params"], x)
            return reference_layers.convolution(layer, layer.variables["params"], x)

        with compare_layers(noted["intermediates"], run_layer):
            return train(in_float, rounded)

    _, compared, expected_gradients = differentiate(reference, variables)
    assert_same_layers(compared["errors"], max_error)
    # A value that the reference rounds the other way moves the gradients as it moves its layer.
    tolerance = max(1e-3, *map(float, jax.tree.leaves(compared["errors"])))
    assert_same_gradients(gradients, expected_gradients, tolerance)
    idle = [path for path, x in gradients.items() if path.endswith("clip_high") and not np.any(x)]
    if name in ("senet18", "efficientnet_b0_2019"):  # They squeeze to one ReLU, which may be dead.
        idle = [path for path in idle if "/fc" not in path]
    # EfficientNet declares a first expansion that it does not use, so that PyTorch's weights load.
    unused = ["params/layers.0/conv1/kernel_input_clip_high"] if name == "efficientnet_b0" else []
    assert idle == unused
