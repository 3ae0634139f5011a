"""A user's Linen or NNX transducer is saved, loaded beside its code, and is a recognizer."""

import dataclasses

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import gossamer
from gossamer import speech
from gossamer.cli.main import main
from gossamer.core.quantization.files import packed_file
from gossamer.speech.corpora.corpus import PROMPTS

SIZE, LABELS = 32, 29
WAVEFORM = speech.audio.read(PROMPTS / "auth-thankyou.flac", 8000)
INPUTS = jnp.ones((1, 8, 240)), jnp.zeros((1, 8))
CONFIG = speech.TransducerConfig(
    encoder_layers=1, encoder_size=8, embedding_size=8, predictor_size=8, joiner_size=8,
    reduce_after=(0,),
)  # fmt: skip


class InLinen(nn.Module):
    """Its predictor starts from a state that is not zero, and counts labels in integers."""

    num_layers: int = 2
    num_labels: int = LABELS

    def setup(self):
        self.layers = [nn.Dense(SIZE) for _ in range(self.num_layers)]
        self.embed, self.cell = nn.Embed(self.num_labels, SIZE), nn.GRUCell(SIZE)
        self.first = self.param("first", nn.initializers.normal(1.0), (SIZE,))
        self.output = nn.Dense(self.num_labels)

    def encode(self, features, paddings):
        for layer in self.layers:
            features = layer(features)
        return features[:, ::3], paddings[:, ::3]

    def initial_state(self, batch):
        return {"hidden": jnp.tile(self.first, (batch, 1)), "count": jnp.ones(batch, jnp.int32)}

    def predict_step(self, tokens, state):
        hidden, _ = self.cell(state["hidden"], self.embed(tokens))
        sign = 1 - 2 * (state["count"][:, None] & 1)
        return hidden * sign, {"hidden": hidden, "count": state["count"] + 1}

    def join(self, encoded, predicted):
        return sharpen(self.output(jnp.tanh(encoded + 2 * predicted)))

    def __call__(self, features, paddings):
        predicted, _ = self.predict_step(jnp.zeros(1, jnp.int32), self.initial_state(1))
        return self.join(self.encode(features, paddings)[0][:, 0], predicted)


class Reversed(speech.Transducer):
    """Has the weights of ours, but other code."""

    def join(self, encoded, predicted):
        return sharpen(-super().join(encoded, predicted))


def sharpen(logits):
    """Makes random weights emit some labels, but not many."""
    return (6 * logits).at[..., 0].add(6)


def make_nnx(nnx, seed, size=SIZE):
    class InNnx(nnx.Module):
        """Has dropout, batch statistics, and a predictor without a state."""

        def __init__(self, rngs):
            self.dense = nnx.Linear(240, size, rngs=rngs)
            self.norm, self.dropout = nnx.BatchNorm(size, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)
            self.embed = nnx.Embed(LABELS, size, rngs=rngs)
            self.output = nnx.Linear(size, LABELS, rngs=rngs)

        def encode(self, features, paddings):
            return self.dropout(self.norm(self.dense(features)))[:, ::3], paddings[:, ::3]

        def initial_state(self, batch):
            return ()

        def predict_step(self, tokens, state):
            return 9 * self.embed(tokens), state

        def join(self, encoded, predicted):
            return sharpen(self.output(jnp.tanh(encoded + predicted)))

    return InNnx(nnx.Rngs(seed))


@pytest.fixture(scope="module")
def corpus():
    return speech.open_data("prompts", features=speech.Features())


@pytest.fixture(scope="module")
def variables():
    return jax.jit(InLinen().init)(jax.random.key(0), *INPUTS)


@pytest.fixture(scope="module")
def path(corpus, variables, tmp_path_factory):
    path = tmp_path_factory.mktemp("module") / "mine.safetensors"
    speech.save(path, InLinen(), variables, corpus)
    return path


def assert_finds_what_jax_does(recognizer, make_model, corpus, frame_seconds=0.06, **options):
    """Compares with `beam_search`, which has the user's module itself, and no padding."""

    @jax.jit
    def search(waveform):
        model = make_model()
        return speech.beam_search(
            *model.encode(*speech.features.extract(waveform[None])),
            predictor_step=model.predict_step,
            joiner=model.join,
            initial_state=model.initial_state(1),
            beam=3,
            **options,
        )

    expected = jax.device_get(search(WAVEFORM))
    found = recognizer.transcribe(WAVEFORM, 8000, nbest=3)
    text = corpus.vocabulary.decode(expected.labels[0, 0])
    assert len(text.strip()) > 3
    assert found.text == " ".join(text.split())
    # The features of NumPy and of JAX differ by 1e-4, which may move an activation's code.
    assert found.alternatives[0].score == pytest.approx(expected.scores[0, 0], rel=5e-3)
    first_frame = expected.frames[0, 0, len(text) - len(text.lstrip())]
    assert found.words[0].start == pytest.approx(frame_seconds * int(first_frame))
    assert found.words[0].confidence > 0
    (batched,) = recognizer.transcribe_all([WAVEFORM], 8000, nbest=3)  # with the search in JAX
    assert [word[:3] for word in batched.words] == [word[:3] for word in found.words]
    assert batched.alternatives[0].score == pytest.approx(expected.scores[0, 0], rel=5e-3)


@pytest.mark.release
@pytest.mark.parametrize("is_quantized", [False, True])
def test_a_linen_module_decodes_as_it_was_trained(is_quantized, corpus, variables, tmp_path):
    model = gossamer.quantize(InLinen()) if is_quantized else InLinen()
    jax.eval_shape(model.apply, variables, *INPUTS)  # in place of training
    speech.save(tmp_path / "mine", model, variables, corpus)
    recognizer = speech.load(tmp_path / "mine", module=InLinen(), beam=3, vad=False)
    assert_finds_what_jax_does(recognizer, lambda: model.bind(variables), corpus)
    bits = gossamer.load_pretrained(tmp_path / "mine", InLinen()).report.bits
    assert bits["params/layers_0/kernel"] == (4 if is_quantized else 32)


@pytest.mark.release
@pytest.mark.parametrize("is_quantized", [False, True])
def test_an_nnx_module_decodes_without_dropout(is_quantized, corpus, nnx, tmp_path):
    model = gossamer.quantize(make_nnx(nnx, 0)) if is_quantized else make_nnx(nnx, 0)
    encoded, _ = model.encode(9 * INPUTS[0], INPUTS[1])  # moves the statistics, as training does
    model.join(encoded[0], model.predict_step(jnp.zeros(3, jnp.int32), ())[0])
    speech.save(tmp_path / "mine", model, None, corpus)
    fresh = make_nnx(nnx, 1)
    recognizer = speech.load(tmp_path / "mine", module=fresh, beam=3, vad=False)
    assert not fresh.dropout.deterministic
    model.eval()
    assert_finds_what_jax_does(recognizer, lambda: nnx.clone(model), corpus)
    with pytest.raises(ValueError, match="sizes"):
        speech.load(tmp_path / "mine", module=make_nnx(nnx, 0, size=16))
    with pytest.raises(ValueError, match=r"nnx\.update"):
        speech.save(tmp_path / "mine", model, nnx.state(model), corpus)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["linen", "nnx"])
def test_a_restored_model_is_saved_as_a_called_one(library, corpus, variables, nnx, tmp_path):
    class Restored(InLinen):
        """No call in this process has shown how it uses its weights."""

    for name, kind in ("restored", Restored), ("called", InLinen):
        if library == "linen":
            model, weights = gossamer.quantize(kind()), variables
        else:
            model, weights = make_nnx(nnx, 0), None
            model.encode(9 * INPUTS[0], INPUTS[1])  # moves the statistics, as training does
            model = gossamer.quantize(model)
        if name == "called":
            if weights is None:
                model.eval()  # which keeps the statistics
            bound = model if weights is None else model.bind(weights)
            predicted, _ = bound.predict_step(jnp.zeros(1, jnp.int32), bound.initial_state(1))
            bound.join(bound.encode(*INPUTS)[0][:, 0], predicted)
        speech.save(tmp_path / name, model, weights, corpus)
    np.testing.assert_equal(load_file(tmp_path / "restored"), load_file(tmp_path / "called"))
    assert any(x.dtype == np.uint8 for x in load_file(tmp_path / "restored").values())


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "policy"), [(Reversed, None), (Reversed, "int8"), (speech.Transducer, "traced")]
)
def test_ours_with_other_code_or_a_traced_policy_is_a_users(kind, policy, corpus, tmp_path):
    model = in_float = kind(dataclasses.replace(CONFIG, joiner="additive"), LABELS)
    if policy is not None:
        model = gossamer.quantize(model, None if policy == "traced" else policy)
    features = speech.features.extract(WAVEFORM[None])
    variables = jax.jit(model.init)(jax.random.key(0), *features, jnp.ones((1, 2), jnp.int32))
    output = variables["params"]["output"]
    output["kernel"] *= 2 if kind is Reversed else 12
    speech.save(tmp_path / "mine", model, variables, corpus)
    with pytest.raises(ValueError, match="module="):
        speech.load(tmp_path / "mine")
    recognizer = speech.load(tmp_path / "mine", module=in_float, beam=3, vad=False)
    assert_finds_what_jax_does(recognizer, lambda: model.bind(variables), corpus, 0.04)


@pytest.mark.release
@pytest.mark.parametrize("runtime", ["auto", "jax"])
def test_saved_language_models_give_a_density_ratio(runtime, path, corpus, variables, tmp_path):
    model = speech.LanguageModel(speech.LanguageModelConfig(1, 8, embedding_size=8), LABELS)
    files, bound = {}, []
    for seed, name in enumerate(["language_model", "source_model"]):
        weights = jax.jit(model.init)(jax.random.key(seed), jnp.ones((1, 2), jnp.int32))
        weights = jax.tree.map(lambda x: (3 * x).astype(jnp.float16).astype(jnp.float32), weights)
        files[name] = tmp_path / name
        speech.save(files[name], model, weights, corpus)
        bound.append(model.bind(weights))
    weights = {"language_weight": 0.5, "source_weight": 0.4, "length_reward": 0.3}
    options = {"beam": 3, "vad": False, "runtime": runtime, **files, **weights}
    recognizer = speech.load(path, module=InLinen(), **options)
    fusion = speech.density_ratio(*bound, external_weight=0.5, source_weight=0.4, length_reward=0.3)
    assert_finds_what_jax_does(recognizer, lambda: InLinen().bind(variables), corpus, fusion=fusion)


@pytest.mark.release
def test_it_has_long_recordings_subtitles_alignment_and_a_report(path, corpus, tmp_path):
    recognizer = speech.load(path, module=InLinen(), vad=False)
    long = recognizer.transcribe(np.tile(WAVEFORM, 16), 8000)
    assert 13 < long.words[-1].end < 16 * len(WAVEFORM) / 8000 + 0.06
    assert long.format("srt").startswith("1\n00:00:0")
    with pytest.warns(gossamer.GossamerUserWarning, match="does not fit"):  # It is not trained.
        aligned = recognizer.align(WAVEFORM, "Thank you.", 8000)
    assert [word.text for word in aligned.words] == ["thank", "you"]

    some = corpus.dev[:2]
    texts = [recognizer.transcribe(x.waveform, 8000).text for x in some]
    errors = recognizer.evaluate(some, report=tmp_path / "report.html")
    assert errors.character_error_rate == pytest.approx(
        speech.word_error_rate(some.texts, texts).character_error_rate, rel=0.02
    )  # but for apostrophes that stand alone
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert f"{errors.rate:.1%}" in page
    assert some[0].name in page
    assert "Size on disk" not in page


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "error", "cause"),
    [
        (None, ValueError, r"no code.*module=InLinen\("),
        (InLinen, TypeError, "instance"),
        (nn.Dense(3), TypeError, "has no `encode`"),
        (InLinen(num_layers=1), ValueError, "does not use params/layers_1"),
        (InLinen(num_layers=3), ValueError, "layers_2.*sizes"),
        (InLinen(num_labels=9), ValueError, "sizes"),
    ],
)
def test_loading_refuses_another_module(path, module, error, cause):
    with pytest.raises(error, match=cause):
        speech.load(path, module=module)


@pytest.mark.slow
def test_commands_and_other_loaders_tell_what_the_file_needs(path, capsys):
    for words in (["transcribe", f"{PROMPTS}/added.flac", "--model"], ["evaluate"]):
        assert main([*words, str(path)]) == 2
        assert "module=InLinen" in capsys.readouterr().err
    with pytest.raises(ValueError, match="load_pretrained"):
        speech.load_trainable(path)
    with pytest.raises(ValueError, match="leave out `module`"):
        speech.load("prompts", module=InLinen())


@pytest.mark.slow
def test_a_changed_vocabulary_is_damage(path, tmp_path):
    header = packed_file.read_header(path)
    header["contents"] = header["contents"].replace('"z"]', '"~"]')
    save_file(load_file(path), tmp_path / "changed", metadata=header)
    with pytest.raises(ValueError, match="damaged"):
        speech.load(tmp_path / "changed", module=InLinen())


@pytest.mark.slow
def test_saving_refuses_what_cannot_decode_and_keeps_the_file(path, corpus, variables):
    before = path.read_bytes()
    fewer = dataclasses.replace(corpus, vocabulary=type(corpus.vocabulary).of(["ab"]))
    cases = [
        (variables, fewer, "logits of 3 labels"),
        (gossamer.replicate(variables, 2), corpus, "one replica"),
        (jax.tree.map(lambda x: x / 0, variables), corpus, "diverged"),
        (None, corpus, "Linen module"),
    ]
    for given, data, cause in cases:
        with pytest.raises(ValueError, match=cause):
            speech.save(path, InLinen(), given, data)
    assert path.read_bytes() == before
    assert [*path.parent.iterdir()] == [path]
