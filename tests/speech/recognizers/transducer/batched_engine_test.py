"""Test sets are decoded in JAX, in few calls and shapes, with the transcripts of NumPy."""

import collections
import dataclasses
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import speech
from gossamer.core.quantization.in_layers.sites import deploy_variables
from gossamer.speech.decoding import language_model
from gossamer.speech.graphs import arpa, ngram
from gossamer.speech.networks.calibration import draw_variables
from gossamer.speech.pipeline.pipeline import Pipeline
from gossamer.speech.recognizers.families import _test_sets
from gossamer.speech.recognizers.transducer import batched_engine, module_transducer, recognizer
from gossamer.speech.runtime.numpy_layers import ArrayNetwork

from .... import logs

WINDOW = 200  # samples of the first frame
LONGEST = WINDOW + 160 * 160 - 1  # samples of the encoder's shortest shape


@pytest.fixture
def accelerator(monkeypatch):
    """Makes the CPU count as an accelerator, for the choice of the search."""
    monkeypatch.setattr(_test_sets, "has_accelerator", lambda: True)


@pytest.fixture
def waveforms(noise):
    """Some have no frame, one frame, or an odd number of them before they are stacked."""
    lengths = 8000, 0, WINDOW - 1, WINDOW, 3000, WINDOW + 80, WINDOW + 160, 5555
    return [noise(2, seed)[:length] for seed, length in enumerate(lengths)]


@pytest.fixture
def save(make_recognizer, tmp_path):
    def write(*policy, **options):
        recognizer.save(tmp_path / "model", make_recognizer(*policy, **options))
        return tmp_path / "model"

    return write


@pytest.fixture
def language_models(make_recognizer, tmp_path):
    """Files of a model in 4 bits, one in float, and one of n-grams."""
    vocabulary = make_recognizer().vocabulary
    for name, layers, policy in (("int4", 2, "int4_bac"), ("float", 1, None)):
        config = speech.LanguageModelConfig(layers=layers, size=8, embedding_size=4)
        model = language_model.TrainedLanguageModel(config, vocabulary, None, policy)
        labels = jax.ShapeDtypeStruct((1, 3), jnp.int32)
        variables = draw_variables(model.model, jax.random.key(layers), labels)
        params = deploy_variables(model.model.policy, variables)
        language_model.save(tmp_path / name, model._replace(params=params))
    arpa.write_arpa(tmp_path / "words.arpa", ngram.train(["a bad cab", "bed be dead", "a bead"]))
    return {name: tmp_path / name for name in ("int4", "float", "words.arpa")}


def compare_with_numpy(loaded, waveforms, nbest=1):
    """Returns the transcripts of `transcribe_all`, which must be those of `transcribe`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ArrayNetwork, "__call__", lambda *_, **__: pytest.fail("on the host"))
        together = list(loaded.transcribe_all(waveforms, 8000, nbest=nbest))
    assert len({found.text for found in together}) > 2
    for found, waveform in zip(together, waveforms, strict=True):
        expected = loaded.transcribe(waveform, 8000, nbest=nbest)
        assert [word[:3] for word in found.words] == [word[:3] for word in expected.words]
        assert [x.text for x in found.alternatives] == [x.text for x in expected.alternatives]
        # The two runtimes' features differ by 1e-4, and a score sums hundreds of terms.
        np.testing.assert_allclose(
            *(
                [x.score for x in each.alternatives] + [word.confidence for word in each.words]
                for each in (found, expected)
            ),
            rtol=1e-4,
            atol=1e-3,
        )
    return together


@pytest.mark.slow
def test_greedy_search_finds_the_words_and_times_of_numpy(accelerator, save, waveforms):
    with logs.logs_nothing():
        compare_with_numpy(speech.load(save(), vad=False), waveforms)


@pytest.mark.release
@pytest.mark.parametrize(
    ("policy", "model", "search"),
    [
        (None, {}, {"beam": 4}),
        # Additive, since a lone frame normalizes to 0, and a product would tie all labels.
        (None, {"normalization": "side", "joiner": "additive"}, {"beam": 3, "length_reward": 0.7}),
        (None, {"normalization": "running", "bidirectional": False, "lookahead": 2}, {}),
        ("int4_bac", {}, {}),
        ("int4_paper", {"joiner": "additive"}, {"beam": 4}),
    ],
)
def test_kinds_of_models_and_searches(accelerator, save, waveforms, policy, model, search):
    loaded = speech.load(save(policy, **model), vad=False, **search)
    compare_with_numpy(loaded, waveforms, nbest=search.get("beam", 1))


@pytest.mark.release
@pytest.mark.parametrize(("external", "source"), [("int4", "float"), ("words.arpa", None)])
def test_fusion(accelerator, save, waveforms, language_models, external, source):
    path, options = save(), {"vad": False, "beam": 4, "length_reward": 0.8}
    files = {"language_model": language_models[external]}
    files |= {"source_model": language_models[source]} if source else {}
    loaded = speech.load(path, language_weight=0.6, source_weight=0.4, **files, **options)
    with logs.record() as messages:
        fused = compare_with_numpy(loaded, waveforms, nbest=3)
        next(loaded.transcribe_all(waveforms[:1], 8000, nbest=3))
    assert sum("n-grams are looked up on the CPU" in x for x in messages) == (source is None)
    assert fused[0].text != speech.load(path, **options).transcribe(waveforms[0], 8000).text


@pytest.mark.release
def test_long_recordings_and_those_at_the_edge_of_a_shape(accelerator, save, noise):
    waveforms = [noise(40), noise(4)[:LONGEST], noise(4, 1)[: LONGEST + 1]]
    loaded = speech.load(save(), vad=False)
    together = compare_with_numpy(loaded, waveforms)
    assert together[0].words[-1].end > 30
    # As rows of a test set they are not cut, and the first needs the search's second shape.
    found, expected = (
        Pipeline(engine).read_whole(waveforms)
        for engine in (loaded.engine.for_many_recordings(), loaded.engine)
    )
    assert [x.transcripts[0].labels for x in found] == [x.transcripts[0].labels for x in expected]
    assert found[0].words[-1].end > 30


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "notices"), [("prompts", []), ("english-transducer", ["n-grams", "frozen encoder"])]
)
def test_the_bundled_transducers_with_the_voice_detector(accelerator, prompt, model, notices):
    waveforms = [*map(prompt, ("vm-goodbye", "auth-thankyou", "vm-deleted")), np.zeros(9000)]
    with logs.record() as messages:
        together = list(speech.load(model).transcribe_all(waveforms, 8000))
    assert len(messages) == len(notices)
    assert all(notice in message for notice, message in zip(notices, messages, strict=True))
    in_numpy = speech.load(model)
    for found, waveform in zip(together, waveforms, strict=True):
        expected = in_numpy.transcribe(waveform, 8000)
        assert [word[:3] for word in found.words] == [word[:3] for word in expected.words]
    assert together[1].text == "thank you"


@pytest.mark.release
def test_a_users_module_takes_few_calls_and_shapes_on_a_cpu(make_recognizer, noise, tmp_path):
    class Mine(speech.Transducer):
        def encode(self, features, paddings):
            traced.append(features.shape[1])
            return super().encode(features, paddings)

    def counting(name, program):
        def count(*arguments, **options):
            calls[name] += 1
            return program(*arguments, **options)

        return count

    def make_engine(model, *arguments):
        for name in ("encode", "search"):
            setattr(model.programs, name, counting(name, getattr(model.programs, name)))
        return original(model, *arguments)

    traced, calls, original = [], collections.Counter(), batched_engine.make_engine
    made, corpus = make_recognizer(), speech.open_data("prompts", features=speech.Features())
    module = Mine(made.config.model, len(made.vocabulary))
    data = dataclasses.replace(corpus, vocabulary=made.vocabulary)
    # Our own file holds half precision.
    params = jax.tree.map(lambda x: np.float32(np.float16(x)), made.params)
    speech.save(tmp_path / "mine", module, params, data)
    loaded = speech.load(tmp_path / "mine", module=module, vad=False)
    utterances = [corpus.dev[0]._replace(waveform=noise(0.1 * n, n)) for n in range(1, 31)]
    traced.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batched_engine, "make_engine", make_engine)
        patch.setattr(module_transducer, "_call_on_rows", lambda *_: pytest.fail("on the host"))
        errors = loaded.evaluate(utterances)
        loaded.evaluate(utterances[:3])
    assert calls == {"encode": 4 + 1, "search": 2 + 1}
    assert traced == [160]
    recognizer.save(tmp_path / "ours", made)
    assert errors == speech.load(tmp_path / "ours", vad=False).evaluate(utterances)


@pytest.mark.slow
def test_without_an_accelerator_numpy_decodes_silently(save, waveforms, monkeypatch):
    monkeypatch.setattr(batched_engine, "make_engine", lambda *_: pytest.fail("in JAX"))
    for options in ({}, {"words": ["bed"]}):
        with logs.logs_nothing():
            assert next(speech.load(save(), vad=False, **options).transcribe_all(waveforms, 8000))


@pytest.mark.slow
def test_hotwords_stay_on_the_host_with_one_notice(accelerator, save, waveforms):
    loaded = speech.load(save(), vad=False, words=["bed"])
    with logs.logs("on the CPU.*hotwords") as messages:
        expected = loaded.transcribe(waveforms[0], 8000)
        for _ in range(2):
            assert next(loaded.transcribe_all(waveforms[:1], 8000)).text == expected.text
    assert len(messages) == 1


@pytest.mark.slow
@pytest.mark.parametrize("change", ["replace", "remove"])
def test_a_file_that_changes_after_loading_is_not_read(accelerator, save, waveforms, change):
    path = save()
    loaded = speech.load(path, vad=False)
    expected = loaded.transcribe(waveforms[0], 8000).text
    save(blank_bias=50.0) if change == "replace" else shutil.move(path, path.with_name("other"))
    with logs.logs("load the model again"):
        assert next(loaded.transcribe_all(waveforms[:1], 8000)).text == expected != ""
