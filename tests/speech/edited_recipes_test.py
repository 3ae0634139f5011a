"""A changed recipe is saved, runs in every runtime as it was trained, and loads unchanged."""

import dataclasses

import chex
import jax
import numpy as np
import onnxruntime
import pytest

import gossamer
from gossamer import speech
from gossamer.cli.main import main
from gossamer.core.quantization import CHANNEL, MATRIX, Quantizer, lsq, max_abs, pact
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.decoding import language_model
from gossamer.speech.recognizers.deployment import networks
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import packed_transducer

from ..arrays import draw

CONFIG = speech.TransducerConfig(
    encoder_layers=2,
    encoder_size=8,
    reduce_after=(1,),
    embedding_size=8,
    predictor_size=8,
    joiner_size=8,
)
INPUTS = draw(1, 12, 240), np.zeros((1, 12), np.float32), np.int32([[3, 1, 4]])
# Sums of few numbers in another order, and the nonlinearities of another library.
CLOSE = {"rtol": 1e-5, "atol": 2e-5}


@dataclasses.dataclass(frozen=True)
class RmsClip(Quantizer):
    factor: float = 2.0

    def threshold(self, params, x, axes):
        return self.factor * jax.numpy.sqrt((x**2).mean(axes, keepdims=True))


def edit(name, *, weights=(), activations=()):
    """Returns the arguments of `quantize` for a named policy with some rules in front."""
    recipe = speech.Transducer.named_policies[name]
    rules = {"weights": weights + recipe.weights, "activations": activations + recipe.activations}
    return {"policy": dataclasses.replace(recipe, **rules)}


RECIPES = {
    "three bits": {"policy": "int4_bac", "weight_bits": 3, "keep": "encoder_1/.*"},
    "own weights": edit("int4_bac", weights=((".*", RmsClip(4, CHANNEL)),)),
    "named": {"policy": "int4_bac"},
    "wide activations": {"policy": "int4_bac", "weight_bits": 5, "activation_bits": 8},
    "float activations": {"policy": "int4_paper", "activation_bits": 32, "keep": "output/.*"},
    "mixed": edit(
        "int4_paper",
        weights=(("embedding/.*", None), ("encoder_2/.*", lsq(4, CHANNEL))),
        activations=(("encoder_2/hidden", lsq(3, MATRIX)), ("predictor/input", pact(6))),
    ),
}


@pytest.fixture(scope="module")
def corpus():
    return speech.open_data("prompts", features=speech.Features())


def start(in_float, inputs, **recipe):
    """Returns a quantized model and random variables, without compiling the initializers."""
    shapes = jax.eval_shape(in_float.init, jax.random.key(0), *inputs)
    floats = jax.tree.map(lambda x: draw(*x.shape) / np.float32(x.shape[-2:][0] ** 0.5), shapes)
    model = gossamer.quantize(in_float, **recipe)
    return model, jax.jit(model.from_float)(floats, *inputs)


def save_transducer(path, corpus, **recipe):
    model, variables = start(speech.Transducer(CONFIG, len(corpus.vocabulary)), INPUTS, **recipe)
    speech.save(path, model, variables, corpus)
    return model, variables


def logits_of(model, variables):
    return jax.jit(model.apply)(variables, *INPUTS)[0][0]


def first_logits(encoder, predictor, joiner):
    """Log probabilities ``[frames, labels]`` before the first label, from networks of arrays."""
    (encoded,) = encoder(frames=INPUTS[0][0])
    state = np.zeros((1, CONFIG.predictor_size), np.float32)
    predicted, *_ = predictor(tokens=np.zeros(1, np.int64), hidden=state, cell=state)
    return joiner(encoded=encoded, predicted=np.repeat(predicted, len(encoded), 0))[0]


def in_onnx(graph):
    session = onnxruntime.InferenceSession(graph.SerializeToString())
    return lambda **inputs: session.run(None, inputs)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow if number == 0 else pytest.mark.release)
        for number, name in enumerate(RECIPES)
    ],
)
def test_every_runtime_follows_the_file(name, corpus, tmp_path, monkeypatch):
    path = tmp_path / "mine.safetensors"
    model, variables = save_transducer(path, corpus, **RECIPES[name])
    expected = logits_of(model, variables)
    log_probs = jax.nn.log_softmax(expected[:, 0])
    assert main(["transcribe", "--model", str(path), f"{PROMPTS}/digits/1.flac"]) == 0

    with monkeypatch.context() as patch:
        patch.setattr(packed_transducer.Transcriber, "of", lambda _, __, networks: networks)
        in_numpy = packed_transducer.read(path)
    np.testing.assert_allclose(first_logits(**in_numpy), log_probs, **CLOSE)

    packed = recognizer.load(path)
    kind = "float" if name == "wide activations" else "integer"
    parts = networks.encoder, networks.predictor, networks.joiner
    exported = (in_onnx(part(packed.model, packed.params, kind)) for part in parts)
    np.testing.assert_allclose(first_logits(*exported), log_probs, **CLOSE)
    if kind == "float":
        with pytest.raises(ValueError, match="use float"):
            networks.encoder(packed.model, packed.params, "integer")

    stored = speech.load_trainable(path)
    np.testing.assert_allclose(logits_of(stored.model, stored.variables), expected, atol=1e-6)
    speech.save(tmp_path / "again", stored.model, stored.variables, corpus)
    again = recognizer.load(tmp_path / "again")
    chex.assert_trees_all_equal(again.params, packed.params)
    assert again.model == packed.model


@pytest.mark.parametrize(
    "quantizer",
    [
        pytest.param(RmsClip(4), marks=pytest.mark.slow),
        pytest.param(max_abs(4), marks=pytest.mark.release),
    ],
)
def test_python_runs_what_numpy_cannot_and_the_command_says_so(quantizer, corpus, tmp_path, capsys):
    path = tmp_path / "mine.safetensors"
    recipe = edit("int4_bac", activations=(("encoder_1/input", quantizer),))
    model, variables = save_transducer(path, corpus, **recipe)
    assert main(["transcribe", "--model", str(path), f"{PROMPTS}/digits/1.flac"]) != 0
    message = " ".join(capsys.readouterr().err.split())
    assert all(part in message for part in ("encoder_1/input", "speech.load"))
    assert "damaged" not in message

    expected = logits_of(model, variables)
    stored = speech.load_trainable(path, policy=model.policy)
    np.testing.assert_allclose(logits_of(stored.model, stored.variables), expected, atol=1e-6)
    assert gossamer.load_pretrained(path, model).module == model
    recognizer = speech.load(path, module=model, vad=False)
    assert np.isfinite(recognizer.transcribe(f"{PROMPTS}/digits/1.flac").alternatives[0].score)
    with pytest.raises(ValueError, match="another policy"):
        speech.load_trainable(path, policy=model.named_policies["int4_bac"])
    if isinstance(quantizer, RmsClip):
        without_class = speech.load_trainable(path)
        with pytest.raises(ValueError, match=r"RmsClip.*load_trainable"):
            jax.eval_shape(without_class.model.apply, without_class.variables, *INPUTS)


@pytest.mark.release
def test_a_policy_for_any_model_is_traced_saved_and_transcribes(corpus, tmp_path):
    in_float = speech.Transducer(CONFIG, len(corpus.vocabulary))
    policy = gossamer.Policy(weights=((".*", RmsClip(bits=4, blocks=CHANNEL)),))
    model = gossamer.quantize(in_float, policy)
    variables = jax.jit(model.init)(jax.random.key(0), *INPUTS)
    rounded = gossamer.round_weights(model, variables)["params"]
    assert len(np.unique(rounded["encoder_1"]["kernel"][0, :, 0])) <= 15

    speech.save(tmp_path / "mine", model, variables, corpus)
    loaded = speech.load(tmp_path / "mine", module=in_float, vad=False)
    assert np.isfinite(loaded.transcribe(f"{PROMPTS}/digits/1.flac").alternatives[0].score)


@pytest.mark.release
def test_a_saved_language_model_opens_everywhere(corpus, tmp_path):
    config, labels = speech.LanguageModelConfig(2, 8, embedding_size=8), INPUTS[2]
    in_float, path = speech.LanguageModel(config, len(corpus.vocabulary)), tmp_path / "letters"
    model, variables = start(in_float, [labels], policy="int4_bac", weight_bits=3)
    speech.save(path, model, variables, corpus)
    expected = jax.jit(model.apply)(variables, labels)

    stored = speech.load_trainable(path)
    assert stored.vocabulary == corpus.vocabulary
    found = jax.jit(stored.model.apply)(stored.variables, labels)
    np.testing.assert_allclose(found, expected, atol=1e-6)

    small = gossamer.load_pretrained(path, in_float)
    np.testing.assert_allclose(small(labels), expected, atol=1e-6)
    small.save(tmp_path / "small")
    again = gossamer.load_pretrained(tmp_path / "small", in_float)
    assert again.module == small.module
    chex.assert_trees_all_equal(again.params, small.params)

    step = packed_transducer.read_language_model(path, corpus.vocabulary)
    state = {name: np.zeros((1, 8), np.float32) for name in step.inputs if name != "tokens"}
    log_probs, *_ = step(tokens=np.zeros(1, np.int64), **state)
    np.testing.assert_allclose(log_probs, jax.nn.log_softmax(expected[:, 0]), **CLOSE)


def test_a_float_language_model_loads_to_train_on(corpus, tmp_path):
    model = speech.LanguageModel(speech.LanguageModelConfig(1, 4, 4), len(corpus.vocabulary))
    shapes = jax.eval_shape(model.init, jax.random.key(0), INPUTS[2])
    variables = jax.tree.map(lambda x: np.float32(np.float16(draw(*x.shape))), shapes)
    speech.save(tmp_path / "letters", model, variables, corpus)
    stored = speech.load_trainable(tmp_path / "letters")
    assert stored.model == model == language_model.load(tmp_path / "letters").model
    chex.assert_trees_all_equal(stored.variables, variables)
    with pytest.raises(ValueError, match=r"in float.*load_trainable"):
        gossamer.load_pretrained(tmp_path / "letters", model)
