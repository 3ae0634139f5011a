"""Packed transducers in NumPy against the modules that they were trained with."""

import math
from typing import get_args

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import save_file

from gossamer.core.quantization.files import packed_file, packing, policy_description
from gossamer.core.quantization.files.policy_description import name_policy
from gossamer.core.quantization.in_layers.sites import deploy_variables
from gossamer.speech.config.language_model import LanguageModelConfig
from gossamer.speech.config.run import PolicyName
from gossamer.speech.decoding.fusion import FusedModels
from gossamer.speech.jobs import language_model
from gossamer.speech.networks.calibration import draw_variables
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import packed_transducer
from gossamer.speech.runtime.numpy_layers import read_layers
from gossamer.speech.runtime.transcriber.transcriber import EncoderState, Search
from gossamer.speech.text import Vocabulary

from ...arrays import draw
from .. import batched_search

# Sums of few numbers in another order, and the nonlinearities of another library.
CLOSE = {"rtol": 1e-5, "atol": 2e-5}
POLICIES = get_args(PolicyName)


@pytest.fixture(scope="module")
def pack(make_recognizer, tmp_path_factory):
    """``(options of make_recognizer) -> (recognizer, its file)``, read back from there."""
    folder, made = tmp_path_factory.mktemp("packed"), {}

    def make(*policy, **options):
        key = repr((policy, sorted(options.items())))
        if key not in made:
            path = folder / f"{len(made)}.safetensors"
            recognizer.save(path, make_recognizer(*policy, **options))
            made[key] = recognizer.load(path), path
        return made[key]

    return make


def layers_of(made, *, described=True):
    header = policy_description.make_header(made.model, made.params) if described else {}
    variables = packed_file.decode(*packing.pack_tree(made.params))
    return read_layers("made", "model", header, name_policy(made.model), variables)


def apply(made, *arguments, method):
    """A part of a recognizer, compiled as one program."""
    return jax.jit(made.model.apply, static_argnames="method")(
        made.params, *arguments, method=method
    )


def check(found, expected):
    assert found.text == expected.text
    seconds = [second for _, second in expected.labels]
    np.testing.assert_allclose([second for _, second in found.labels], seconds, atol=1e-6)
    np.testing.assert_allclose(found.score, expected.score, rtol=1e-4, atol=1e-3)


@pytest.mark.release
@pytest.mark.parametrize("quantize", POLICIES)
def test_a_file_that_only_names_its_policy_runs_like_one_that_describes_it(pack, quantize):
    made, _ = pack(quantize)
    rows = draw(3, made.config.model.joiner_size)

    def run(layers):
        encoder = packed_transducer.encoder(layers, made.config.model)
        joiner = packed_transducer.joiner(layers, made.config.model)
        return *encoder(frames=draw(13, 240)), *joiner(encoded=rows, predicted=rows)

    np.testing.assert_equal(run(layers_of(made, described=False)), run(layers_of(made)))


def check_encoder(made, frames=13):
    x = draw(frames, 240)
    expected, _ = apply(made, x[None], jnp.zeros((1, frames)), method="encode")
    network = packed_transducer.encoder(layers_of(made), made.config.model)
    state = EncoderState(network, {"lookahead": made.config.model.lookahead})
    np.testing.assert_allclose(state.run(x, is_last=True), np.asarray(expected)[0], **CLOSE)

    # Among others, of odd and even lengths, and enough of them for a float recurrence in BLAS.
    features = [draw(length, 240, seed=length) for length in (5, 1, 20, 5, 8, 7, 16, 3, 9)]
    features.insert(2, x)
    for encoded, frames in zip(network.run_all(features), features, strict=True):
        alone = EncoderState(network, {"lookahead": made.config.model.lookahead})
        np.testing.assert_allclose(encoded, alone.run(frames, is_last=True), **CLOSE)


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [
        {"reduce_after": ()},
        {"reduce_after": (1, 2)},
        {"bidirectional": False},
        {"bidirectional": False, "lookahead": 3},
    ],
)
@pytest.mark.parametrize("quantize", [None, "int4_paper"])
def test_kinds_of_encoders(pack, quantize, options):
    check_encoder(pack(quantize, **options)[0])


@pytest.mark.release
@pytest.mark.parametrize("quantize", [None, *POLICIES])
def test_policies(pack, quantize):
    made, _ = pack(quantize)
    check_encoder(made)
    check_encoder(made, frames=1)
    check_steps(made)


@pytest.mark.release
def test_a_joiner_that_multiplies(pack):
    check_steps(pack(joiner="multiplicative")[0])


def check_steps(made):
    """One step of the predictor, and the joiner."""
    layers, config = layers_of(made), made.config.model
    tokens, state = np.array([0, 3, 5]), (np.tanh(draw(3, 8)), draw(3, 8, seed=1))
    expected, last = apply(made, tokens, state, method="predict_step")
    predictor = packed_transducer.predictor(layers, config)
    found = predictor(tokens=tokens, hidden=state[0], cell=state[1])
    for ours, theirs in zip(found, (expected, *last), strict=True):
        np.testing.assert_allclose(ours, np.asarray(theirs), **CLOSE)
    encoded = draw(3, 8, seed=2)
    logits = apply(made, encoded, found[0], method="join")
    (found,) = packed_transducer.joiner(layers, config)(encoded=encoded, predicted=found[0])
    np.testing.assert_allclose(found, np.asarray(jax.nn.log_softmax(logits)), **CLOSE)


@pytest.mark.release
@pytest.mark.parametrize("seconds", [0.0, 0.02, 2.4])
def test_texts_are_those_of_jax(pack, noise, seconds):
    made, path = pack()
    transcriber, waveform = packed_transducer.read(path), noise(seconds)
    check(transcriber.transcribe(waveform)[0], batched_search.transcribe(made, [waveform])[0])
    search = Search(beam=3, nbest=3, prune=math.inf)
    found = transcriber.transcribe(waveform, search, max_seconds=1.0)
    (expected,) = batched_search.transcribe_nbest(
        made, [waveform], beam=3, nbest=3, max_seconds=1.0
    )
    for ours, theirs in zip(found, expected, strict=True):
        check(ours, theirs)


@pytest.mark.release
@pytest.mark.parametrize("lookahead", [0, 3])
@pytest.mark.parametrize("seconds", [0.04, 1.713])
def test_a_stream_gives_the_whole(pack, noise, lookahead, seconds):
    made, path = pack(
        normalization="running", bidirectional=False, lookahead=lookahead, blank_bias=4.0
    )
    transcriber, waveform = packed_transducer.read(path), noise(seconds)
    stream = transcriber.stream(part_seconds=0.12)
    for start in range(0, len(waveform), 777):
        stream.feed(waveform[start : start + 777])
    found = stream.finish()
    check(found, batched_search.transcribe(made, [waveform])[0])
    check(found, transcriber.transcribe(waveform)[0])


@pytest.mark.slow
def test_other_files_are_refused(pack, tmp_path):
    with pytest.raises(ValueError, match="there is no such file"):
        packed_transducer.read(tmp_path / "none")
    header, tensors = packed_file.read_tensors(pack()[1], ["gossamer-recognizer-4"], "", "")
    del tensors["params/output/bias"]
    del header["sha256"]
    save_file(tensors, tmp_path / "damaged", header)
    with pytest.raises(ValueError, match=r"damaged: a damaged recognizer .*copy it again"):
        packed_transducer.read(tmp_path / "damaged")


@pytest.mark.release
@pytest.mark.parametrize("policy", ["int4_paper", "int4_bac"])
def test_language_models_count_as_in_jax(pack, noise, tmp_path, policy):
    """Two layers in 4 bits against another in float; and one of other letters is refused."""
    made, path = pack()
    models = {}
    for name, layers, quantize in (("external", 2, policy), ("source", 1, None)):
        config = LanguageModelConfig(layers=layers, size=8, embedding_size=4)
        model = language_model.TrainedLanguageModel(config, made.vocabulary, None, quantize)
        labels = jax.ShapeDtypeStruct((1, 3), jnp.int32)
        variables = draw_variables(model.model, jax.random.key(layers), labels)
        params = deploy_variables(model.model.policy, variables)
        language_model.save(tmp_path / name, model._replace(params=params))
        models[name] = tmp_path / name
    loaded = [language_model.load(model) for model in models.values()]
    fused = FusedModels(
        tuple(each.model for each in loaded),
        tuple(each.params for each in loaded),
        weights=(2.0, -1.0),
        length_reward=0.3,
    )
    waveform = noise(2.4)
    (expected,) = batched_search.transcribe_nbest(
        made, [waveform], beam=4, nbest=3, language_models=fused
    )
    weighed = {"external": (models["external"], 2.0), "source": (models["source"], 1.0)}
    transcriber = packed_transducer.read(path, weighed, length_reward=0.3)
    found = transcriber.transcribe(waveform, Search(beam=4, nbest=3, prune=math.inf))
    for ours, theirs in zip(found, expected, strict=True):
        check(ours, theirs)
    alone = packed_transducer.read(path).transcribe(waveform, Search(beam=4, prune=math.inf))
    assert alone[0].score != found[0].score

    other = loaded[1]._replace(vocabulary=Vocabulary.of(["uvw xy"]))
    language_model.save(tmp_path / "other", other)
    with pytest.raises(ValueError, match="other: a language model of other labels"):
        packed_transducer.read(path, {"external": (tmp_path / "other", 1.0)})
