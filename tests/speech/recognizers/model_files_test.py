"""A script's model becomes a file that the commands open, and a file a model that trains on."""

import dataclasses

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer import speech
from gossamer.cli.main import main
from gossamer.core.quantization.policy import dequantize_tree
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.decoding import language_model
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.training.transducer_loss import transducer_loss

WORDS = {"1": "one", "2": "two", "3": "three", "4": "four", "5": "five"}
CONFIG = speech.TransducerConfig(
    encoder_layers=1, encoder_size=8, embedding_size=8, predictor_size=8, joiner_size=8
)


@pytest.fixture(scope="module")
def manifest(tmp_path_factory):
    """Five speakers of a digit each, without a column `split`."""
    path = tmp_path_factory.mktemp("private") / "digits.tsv"
    rows = [f"{PROMPTS}/digits/{digit}.flac\t{word}\t{word}" for digit, word in WORDS.items()]
    path.write_text("\n".join(["audio\ttext\tspeaker", *rows]), encoding="utf-8")
    return path


@pytest.fixture(scope="module")
def corpus(manifest):
    return speech.open_data(manifest, features=speech.Features())


@pytest.fixture(scope="module")
def inputs(corpus):
    utterance = corpus.train[0]
    features = jax.jit(speech.features.extract)(utterance.waveform[None])
    return *features, corpus.vocabulary.encode(utterance.text)[None]


def make_model(corpus, inputs, policy=None):
    model = speech.Transducer(CONFIG, len(corpus.vocabulary))
    model = gossamer.quantize(model, policy) if policy else model
    return model, jax.jit(model.init)(jax.random.key(0), *inputs)


@pytest.fixture(scope="module")
def floats(corpus, inputs):
    return make_model(corpus, inputs)


@pytest.mark.slow
def test_the_commands_open_a_saved_model(manifest, tmp_path, capsys):
    trained, path = speech.load_trainable("prompts"), tmp_path / "mine.safetensors"
    corpus = speech.open_data(manifest, vocabulary=trained.vocabulary, features=trained.features)
    speech.save(path, trained.model, trained.variables, corpus)
    assert str(manifest.parent).encode() not in path.read_bytes()

    assert main(["transcribe", "--model", str(path), f"{PROMPTS}/auth-thankyou.flac"]) == 0
    assert capsys.readouterr().out.strip() == "thank you"
    # Only the speaker whom `open_data` held out is scored.
    assert main(["evaluate", str(path), "--data", str(manifest)]) == 0
    printed = capsys.readouterr()
    assert f"the split `test`, {len(corpus.test)} recordings" in printed.err
    assert "word error rate 0.0%" in printed.out


@pytest.mark.parametrize("policy", [None, pytest.param("int4_bac", marks=pytest.mark.slow)])
def test_a_saved_model_returns_with_its_outputs(policy, corpus, inputs, floats, tmp_path):
    model, variables = make_model(corpus, inputs, policy) if policy else floats
    running = speech.Features(normalization="running")
    speech.save(tmp_path / "mine", model, variables, dataclasses.replace(corpus, features=running))
    stored = speech.load_trainable(tmp_path / "mine")

    assert (stored.model, stored.vocabulary) == (model, corpus.vocabulary)
    assert (stored.sample_rate, stored.normalization) == (8000, "running")
    assert stored.features == running
    packed = recognizer.load(tmp_path / "mine")
    expected = jax.jit(model.apply)(variables, *inputs)[0]
    found = jax.jit(packed.model.apply)(packed.params, *inputs)[0]
    # Float weights are stored with 11 significant bits.
    np.testing.assert_allclose(found, expected, atol=1e-6 if policy else 2e-3)
    weights = dict(stored.variables["params"])
    clips = weights.pop("clips", None)
    if policy:
        clips = {layer: x for layer, x in clips.items() if layer != "weights"}  # stored scales
    jax.tree.map(np.testing.assert_allclose, weights, dequantize_tree(packed.params["params"]))
    jax.tree.map(np.testing.assert_array_equal, clips, variables["params"].get("clips"))
    assert speech.load(tmp_path / "mine").sample_rate == 8000


@pytest.mark.slow
@pytest.mark.parametrize("policy", [None, pytest.param("int4_bac", marks=pytest.mark.release)])
def test_a_model_in_bfloat16_is_saved_as_the_same_model_in_float32(
    policy, corpus, inputs, floats, tmp_path
):
    model, variables = make_model(corpus, inputs, policy) if policy else floats
    in_bfloat16 = speech.Transducer(CONFIG, len(corpus.vocabulary), dtype="bfloat16")
    in_bfloat16 = gossamer.quantize(in_bfloat16, policy) if policy else in_bfloat16
    speech.save(tmp_path / "single", model, variables, corpus)
    speech.save(tmp_path / "half", in_bfloat16, variables, corpus)
    single, half = (speech.load_trainable(tmp_path / name) for name in ("single", "half"))
    assert half.model == single.model
    jax.tree.map(np.testing.assert_array_equal, half.variables, single.variables)


@pytest.mark.release
def test_a_language_model_is_saved_in_four_bits_for_fusion(corpus, inputs, floats, tmp_path):
    config = speech.LanguageModelConfig(size=8, embedding_size=8)
    model = gossamer.quantize(speech.LanguageModel(config, len(corpus.vocabulary)), "int4_paper")
    variables = jax.jit(model.init)(jax.random.key(0), inputs[2])
    speech.save(tmp_path / "letters", model, variables, corpus)
    stored = language_model.load(tmp_path / "letters")
    expected = jax.jit(model.apply)(variables, inputs[2])
    found = jax.jit(stored.model.apply)(stored.params, inputs[2])
    np.testing.assert_allclose(found, expected, atol=1e-6)

    speech.save(tmp_path / "mine", *floats, corpus)

    def best_score(**options):
        opened = speech.load(tmp_path / "mine", beam=2, vad=False, **options)
        return opened.transcribe(corpus.train[0].waveform, 8000, nbest=2).alternatives[0].score

    assert best_score(language_model=tmp_path / "letters") != best_score()


@pytest.mark.release
def test_the_bundled_four_bit_transducer_trains_on():
    packed = recognizer.pretrained("english-transducer")
    stored = speech.load_trainable("english-transducer")
    data = speech.open_data("prompts", vocabulary=stored.vocabulary)
    short = dataclasses.replace(data, train=type(data.train).of([data.dev[0]]))
    batch = next(speech.batches(short, batch_size=1, frozen_encoder=stored.model.config.trunk))
    inputs = np.float32(batch["frames"]), batch["frame_paddings"], batch["labels"]

    def loss(variables, model):
        logits, paddings, _ = model.apply(variables, *inputs)
        targets = batch["labels"], batch["label_paddings"]
        return transducer_loss(logits, paddings, *targets).sum()

    value, gradients = jax.jit(jax.value_and_grad(loss), static_argnums=1)(
        stored.variables, stored.model
    )
    expected = jax.jit(loss, static_argnums=1)(packed.params, packed.model)
    # The loss sums the lattice in another order when it is differentiated.
    assert float(value) == pytest.approx(float(expected), rel=1e-5)
    assert np.abs(gradients["params"]["encoder_1"]["kernel"]).max() > 0


def test_trainable_refuses_the_codes_of_a_recognizer():
    with pytest.raises(ValueError, match="load_trainable"):
        gossamer.trainable(recognizer.pretrained("english-transducer").params)


@pytest.mark.release
def test_the_file_of_pack_model_is_told_what_it_lacks(floats, inputs, tmp_path):
    model, variables = floats
    tx = gossamer.straight_through(optax.sgd(0.1), model.apply, *inputs)
    gossamer.pack_model(tx, jax.jit(tx.init)(variables), module=model).save(
        tmp_path / "a.safetensors"
    )
    named = gossamer.quantize(model, "int4_bac")
    variables = jax.jit(named.from_float)(variables, *inputs)
    gossamer.pack_model(named, variables).save(tmp_path / "b.safetensors")
    for path in tmp_path.iterdir():
        with pytest.raises(ValueError, match=r"speech\.save") as error:
            speech.load(path)
        assert "vocabulary" in str(error.value)
        assert "damaged" not in str(error.value)


def test_what_no_recognizer_could_open_is_not_written(corpus, floats, tmp_path):
    model, variables = floats
    letters = speech.LanguageModel(speech.LanguageModelConfig(), len(corpus.vocabulary))
    diverged = jax.tree.map(lambda x: np.full(x.shape, np.nan), variables)
    for arguments, message in [
        ((model, gossamer.replicate(variables, 2), corpus), "gossamer.average"),
        ((model, variables["params"], corpus), "all variables"),
        ((model, diverged, corpus), "diverged"),
        ((model.copy(vocabulary_size=3), variables, corpus), "labels"),
        ((gossamer.quantize(letters), variables, corpus), "named policy"),
    ]:
        with pytest.raises(ValueError, match=message):
            speech.save(tmp_path / "mine", *arguments)
    assert not [*tmp_path.iterdir()]
