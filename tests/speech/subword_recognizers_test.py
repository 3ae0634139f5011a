"""A transducer of subwords does all that one of characters does."""

import subprocess
import sys

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech.graphs import arpa, ngram

FRAME_SECONDS = 0.02
NOISE = np.random.default_rng(0).normal(0, 0.1, 16000).astype(np.float32)
# Each piece with its frame and probability. The other labels share the rest, but for one rival.
SCRIPT = [(" please", 10, 0.9), (" v", 20, 0.8), ("er", 22, 0.9), ("i", 22, 0.7), ("f", 25, 0.9)]
SCRIPT += [("y", 31, 0.9), (" call", 60, 0.5), ("ing", 70, 0.9)]
RIVAL, RIVAL_PROBABILITY = " dial", 0.4  # of " call"
WORDS = [("please", 10, 11, 0.9), ("verify", 20, 32, 0.8 * 0.7 * 0.9**3), ("calling", 60, 71, 0.45)]


class Scripted(nn.Module):
    """Emits a script, whatever it hears: its encoder counts frames, and its predictor labels."""

    num_labels: int

    def setup(self):
        self.frames = self.param("frames", nn.initializers.zeros, (len(SCRIPT) + 1,))
        self.logits = self.param(
            "logits", nn.initializers.zeros, (len(SCRIPT) + 1, self.num_labels)
        )

    def encode(self, features, paddings):
        return jnp.cumsum(jnp.ones_like(features[..., :1]), axis=1) - 1, paddings

    def initial_state(self, batch):
        return jnp.zeros((batch, 1))

    def predict_step(self, tokens, count):
        return count, count + 1

    def join(self, frame, count):
        step = jnp.minimum(count[..., 0].astype(int), len(SCRIPT))
        is_due = frame == self.frames[step][..., None]
        return jnp.where(is_due, self.logits[step], self.logits[-1][None])


@pytest.fixture(scope="module")
def corpus():
    return speech.open_data("prompts", vocabulary=500, features=speech.Features())


@pytest.fixture(scope="module")
def scripted(corpus, tmp_path_factory):
    """The file of a `Scripted` transducer."""
    labels = {piece: label for label, piece in enumerate(corpus.vocabulary.pieces, start=1)}
    probs = np.zeros((len(SCRIPT) + 1, 500))  # The last row is for the frames between.
    for step, (piece, _, probability) in enumerate(SCRIPT):
        probs[step, labels[piece]] = probability
    probs[6, labels[RIVAL]], probs[-1, 0] = RIVAL_PROBABILITY, 1
    is_other = (probs == 0) & (np.arange(500) > 0)
    probs += is_other * ((1 - probs.sum(axis=1)) / is_other.sum(axis=1))[:, None] + 1e-30
    frames = [frame for _, frame, _ in SCRIPT] + [-1]
    params = {"frames": np.float32(frames), "logits": np.log(probs, dtype=np.float32)}
    path = tmp_path_factory.mktemp("subwords") / "scripted.safetensors"
    speech.save(path, Scripted(500), {"params": params}, corpus)
    return path


def load(path, **options):
    return speech.load(path, module=Scripted(500), vad=False, **options)


def check_words(words):
    assert [word.text for word in words] == [text for text, *_ in WORDS]
    expected = np.array([numbers for _, *numbers in WORDS]) * [[FRAME_SECONDS, FRAME_SECONDS, 1]]
    # Each probability has passed through float32 logarithms.
    np.testing.assert_allclose([word[1:] for word in words], expected, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("beam", [1, 4])
def test_words_have_the_times_and_probabilities_of_their_pieces(scripted, beam):
    recognizer = load(scripted, beam=beam)
    check_words(recognizer.transcribe(NOISE, 8000).words)
    check_words(next(iter(recognizer.transcribe_all([NOISE], 8000))).words)


@pytest.mark.slow
def test_a_text_is_aligned_by_its_pieces(corpus, scripted):
    pieces = [
        corpus.vocabulary.pieces[x - 1] for x in corpus.vocabulary.encode("please verify calling")
    ]
    assert pieces == [piece for piece, *_ in SCRIPT]
    check_words(load(scripted).align(NOISE, "please verify calling", 8000).words)


@pytest.mark.slow
def test_a_hotword_of_several_pieces_wins(scripted):
    assert load(scripted, words=["dialing"]).transcribe(NOISE, 8000).text == "please verify dialing"


@pytest.mark.slow
def test_ngrams_of_words_choose_among_pieces(scripted, tmp_path):
    model = ngram.train(["please verify dialing", "calling please"] * 3)
    arpa.write_arpa(tmp_path / "words.arpa", model)
    recognizer = load(scripted, beam=4, language_model=tmp_path / "words.arpa")
    assert recognizer.transcribe(NOISE, 8000).text == "please verify dialing"
    assert next(iter(recognizer.transcribe_all([NOISE], 8000))).text == "please verify dialing"


@pytest.mark.release
def test_a_language_model_learns_the_pieces_of_a_users_file(corpus, scripted, tmp_path):
    (tmp_path / "text.txt").write_text("please verify dialing\n" * 40 + "dial verify please\n" * 40)
    options = f"--data {tmp_path}/text.txt --labels-of {scripted} --run {tmp_path}/lm"
    options += " --model.size 16 --model.embedding-size 8 --batch-size 8"
    options += " --optimizer.steps 40 --optimizer.learning-rate 0.05"
    assert main(["train", "language-model", *options.split()]) == 0
    stored = speech.load_trainable(tmp_path / "lm").vocabulary
    assert stored.to_json() == corpus.vocabulary.to_json()
    recognizer = load(scripted, beam=4, language_model=tmp_path / "lm")
    assert recognizer.transcribe(NOISE, 8000).text == "please verify dialing"


@pytest.mark.release
def test_5000_pieces_are_stored_streamed_and_exported(tmp_path, capsys):
    letters = np.random.default_rng(0).choice([*"abcdefghijklmnopqrstuvwxyz'", *" " * 6], (900, 99))
    vocabulary = speech.Vocabulary.learn_bpe(map("".join, letters), 5000)
    features = speech.Features(normalization="running")
    corpus = speech.open_data("prompts", vocabulary=vocabulary, features=features)
    config = speech.TransducerConfig(
        encoder_layers=1, encoder_size=8, embedding_size=8, predictor_size=8, joiner_size=8,
        reduce_after=(0,), bidirectional=False, joiner="additive",
    )  # fmt: skip
    model = speech.Transducer(config, 5000)
    inputs = *features.extract({"waveform": NOISE[None]}), jnp.ones((1, 2), int)
    variables = jax.jit(model.init)(jax.random.key(0), *inputs)
    output = variables["params"]["output"]
    output["kernel"] *= 5
    # The blank is to win most frames, but not all.
    net = model.bind(variables)
    logits = net.join(net.encode(*inputs[:2])[0], net.predict(inputs[2])[:, :1])[0]
    output["bias"] = output["bias"].at[0].add(np.quantile(logits.max(axis=1) - logits[:, 0], 0.8))
    speech.save(tmp_path / "model.safetensors", model, variables, corpus)

    stored = speech.load_trainable(tmp_path / "model.safetensors")
    assert stored.vocabulary.to_json() == vocabulary.to_json()
    net = stored.model.bind(stored.variables)
    labels, *_ = speech.greedy_decode(
        *net.encode(*inputs[:2]),
        predictor_step=net.predict_step,
        joiner=net.join,
        initial_state=net.initial_state(1),
    )
    assert labels.max() > 4000
    text = vocabulary.decode(labels[0])
    recognizer = speech.load(tmp_path / "model.safetensors", vad=False)
    assert recognizer.transcribe(NOISE, 8000).text == text
    stream = recognizer.engine.start_stream(0.32)
    for block in np.split(NOISE, 4):
        stream.feed(block)
    assert stream.finish().text == text

    further = f"train transducer demo --model {tmp_path}/model.safetensors --run {tmp_path}/run"
    assert main(further.split()) != 0
    assert "load_trainable" in capsys.readouterr().err

    assert main(["export", f"{tmp_path}/model.safetensors", "--output", f"{tmp_path}/onnx"]) == 0
    soundfile.write(tmp_path / "noise.wav", NOISE, 8000, "FLOAT")
    program = (
        "import runpy, sys; sys.modules['sentencepiece'] = None; "
        "sys.argv = ['onnx', 'noise.wav', '--beam', '1', '--no-vad']; "
        "runpy.run_path('onnx', run_name='__main__')"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=300
    )
    assert done.stdout.split("\t")[-1].strip() == text, done.stderr


@pytest.mark.release
def test_32_utterances_of_16_seconds_train_within_16_gigabytes(optimized_code):
    """The papers' RNN-T at 1,000 pieces, whose logits alone would take 10 GB.

    LibriSpeech's longest texts have about 100 such pieces.
    """
    model, tx = (
        speech.Transducer(speech.TransducerConfig.preset("2103.09935"), 1000),
        optax.adamw(1e-3),
    )
    shapes = (32, 800, 240), (32, 800), (32, 100), (32, 100)
    batch = [*map(jax.ShapeDtypeStruct, shapes, [jnp.float32, jnp.float32, jnp.int32, jnp.float32])]

    def loss(variables, key, features, paddings, labels, label_paddings):
        net = model.bind(variables, rngs={"dropout": key})
        encoded, paddings = net.encode(features, paddings, deterministic=False)
        predicted = net.predict(labels, deterministic=False)
        targets = paddings, labels, label_paddings
        rnnt = speech.joint_transducer_loss(net.join, encoded, predicted, *targets)
        return (rnnt + speech.ctc_loss(net.connect(encoded), *targets)).sum()

    def step(variables, state, *inputs):
        updates, state = tx.update(jax.grad(loss)(variables, *inputs), state, variables)
        return optax.apply_updates(variables, updates), state

    key = jax.random.key(0)
    variables = jax.eval_shape(model.init, key, *batch[:3])
    compiled = (
        jax.jit(step).lower(variables, jax.eval_shape(tx.init, variables), key, *batch).compile()
    )
    sizes = compiled.memory_analysis()
    assert (
        sizes.temp_size_in_bytes + sizes.argument_size_in_bytes + sizes.output_size_in_bytes < 16e9
    )
