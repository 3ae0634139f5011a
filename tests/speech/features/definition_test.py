"""The stated features are those of training, of the file, and of every runtime that opens it."""

import dataclasses
import functools

import flax.linen as nn
import jax
import kaldi_native_fbank as knf
import numpy as np
import pytest
import soundfile

import gossamer
from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech.config.run import DataConfig
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.features.definition import read_features, store_features
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import description, packed_hybrid

PLAIN = speech.Features(sample_rate=16000, num_filters=80, deltas=False, stack=1)
AS_WIDE_AS_DEFAULT = speech.Features(sample_rate=16000, num_filters=80, stack=1, skip=2)
OVERLAPPING = speech.Features(num_filters=24, deltas=False, stack=4, skip=3)
KINDS = [PLAIN, AS_WIDE_AS_DEFAULT, OVERLAPPING, speech.Features()]
CONFIG = speech.TransducerConfig(
    encoder_layers=1, encoder_size=8, embedding_size=8, predictor_size=8, joiner_size=8,
    bidirectional=False, reduce_after=(0,),
)  # fmt: skip
# Kaldi's energies differ from ours by up to 1e-3 (see mel_test.py), and deltas are scaled up.
TOLERANCE = 2e-3


@functools.cache
def read_speech(sample_rate):
    """Returns a recording, with noise in the band that the telephone left empty."""
    samples = speech.audio.read(PROMPTS / "auth-thankyou.flac", sample_rate)
    noisy = samples + np.random.default_rng(0).normal(0, 0.01, len(samples))
    return np.float32(np.round(noisy * 2**15) / 2**15)  # in 16 bits, as a corpus stores it


def compute_independently(features):
    """Computes the features of `read_speech` with Kaldi's filter bank and plain loops."""
    options = knf.FbankOptions()
    options.frame_opts.samp_freq, options.frame_opts.dither = features.sample_rate, 0
    options.mel_opts.num_bins = features.num_filters
    bank = knf.OnlineFbank(options)
    bank.accept_waveform(features.sample_rate, (32768 * read_speech(features.sample_rate)).tolist())
    x = np.array([bank.get_frame(t) for t in range(bank.num_frames_ready)], np.float64)
    if features.normalization == "running":  # after 100 frames of mean 15 and variance 25
        prior = np.repeat([[10.0], [20.0]], 50, axis=0) * np.ones(features.num_filters)
        known = [np.concatenate([prior, x[: t + 1]]) for t in range(len(x))]
        x = np.array([(past[-1] - past.mean(0)) / past.std(0) for past in known])
    else:
        x = (x - x.mean(0)) / x.std(0)
    if features.deltas:
        extended = np.pad(x, ((4, 4), (0, 0)), mode="edge")

        def slope(y):
            return (2 * y[4:] + y[3:-1] - y[1:-3] - 2 * y[:-4]) / 10

        x = np.concatenate([x, 5 * slope(extended)[2:-2], 12 * slope(slope(extended))], axis=1)
    filled = np.pad(x, ((0, features.stack), (0, 0)))
    starts = range(0, len(x), features.skip or features.stack)
    return np.array([filled[t : t + features.stack].ravel() for t in starts], np.float32)


@pytest.fixture(scope="module")
def manifest(tmp_path_factory):
    path = tmp_path_factory.mktemp("corpus") / "list.tsv"
    soundfile.write(path.with_name("a.wav"), read_speech(16000), 16000)
    rows = ["a.wav\tthank you\ttrain"]
    rows += [f"{PROMPTS}/digits/1.flac\tone\tdev", f"{PROMPTS}/digits/2.flac\ttwo\ttest"]
    path.write_text("\n".join(["audio\ttext\tsplit", *rows]), encoding="utf-8")
    return path


@pytest.mark.slow
@pytest.mark.parametrize("features", KINDS)
def test_training_gets_the_stated_features_of_a_padded_batch(features):
    samples, expected = read_speech(features.sample_rate), compute_independently(features)
    paddings = np.arange(len(samples) + 999) >= len(samples)
    batch = {"waveform": np.pad(samples, (0, 999))[None], "waveform_paddings": paddings[None]}
    found, paddings = jax.device_get(jax.jit(features.extract)(batch))
    np.testing.assert_allclose(found[paddings == 0], expected, atol=TOLERANCE)
    assert features.size == expected.shape[1]
    assert len(expected) * features.frame_seconds == pytest.approx(
        len(samples) / features.sample_rate, abs=0.03
    )


@pytest.mark.parametrize("features", KINDS)
@pytest.mark.parametrize("chunk", [77, 1000])
def test_a_stream_gets_the_stated_features(features, chunk):
    features = dataclasses.replace(features, normalization="running")
    stream = description.front_end(store_features(DataConfig(), features)).stream()
    samples = read_speech(features.sample_rate)
    parts = [stream.feed(samples[n : n + chunk]) for n in range(0, len(samples), chunk)]
    found = np.concatenate([*parts, stream.feed(samples[:0], is_last=True)])
    np.testing.assert_allclose(found, compute_independently(features), atol=TOLERANCE)


def test_augmentation_comes_between_normalization_and_stacking():
    def keep_first_frames(energies, paddings):
        return energies[:6], paddings[:6]

    extract = jax.jit(OVERLAPPING.extract, static_argnums=1)
    found, _ = extract({"waveform": read_speech(8000)}, keep_first_frames)
    expected = compute_independently(OVERLAPPING)[:2]
    expected[1, -24:] = 0  # the seventh frame
    np.testing.assert_allclose(found, expected, atol=TOLERANCE)
    with pytest.raises(TypeError, match="`augment` must return"):
        extract({"waveform": np.zeros((2, 800))}, lambda energies, paddings: energies)


@pytest.mark.parametrize(
    "field",
    [
        {"num_filters": 0},
        {"stack": 1.5},
        {"skip": 0},
        {"sample_rate": 16},
        {"deltas": 2},
        {"normalization": "global"},
    ],
)
def test_a_field_out_of_range_is_named(field):
    with pytest.raises(ValueError, match=f"`{next(iter(field))}` must be"):
        speech.Features(**field)


def test_files_without_the_fields_have_the_default_features():
    assert read_features(DataConfig()) == speech.Features()


def test_a_corpus_has_the_sample_rate_of_its_features(manifest):
    corpus = speech.open_data(manifest, features=PLAIN)
    assert (corpus.features, corpus.sample_rate) == (PLAIN, 16000)
    assert len(corpus.train[0].waveform) == len(read_speech(16000))
    with pytest.raises(ValueError, match="`sample_rate`"):
        speech.open_data(manifest, features=PLAIN, sample_rate=8000)
    with pytest.raises(ValueError, match="8000 Hz"):
        dataclasses.replace(corpus, features=speech.Features())


class Spy(nn.Module):
    """Emits nothing, and appends the frames that its encoder gets to `SEEN`."""

    num_labels: int

    @nn.compact
    def encode(self, features, paddings):
        jax.debug.callback(lambda x, padded: SEEN.append(x[padded == 0]), features, paddings)
        return nn.Dense(self.num_labels)(features), paddings

    def initial_state(self, batch):
        return ()

    def predict_step(self, tokens, state):
        return 99 * jax.nn.one_hot(0 * tokens, self.num_labels), state

    def join(self, encoded, predicted):
        return encoded + predicted


SEEN = []


def make_spy(corpus, size):
    weights = {"kernel": np.zeros((size, len(corpus.vocabulary)), np.float32)}
    weights["bias"] = weights["kernel"][0]
    return Spy(len(corpus.vocabulary)), {"params": {"Dense_0": weights}}


@pytest.mark.slow
@pytest.mark.parametrize("features", [PLAIN, AS_WIDE_AS_DEFAULT])
def test_a_users_module_gets_the_features_of_its_training(features, manifest, tmp_path):
    corpus = speech.open_data(manifest, features=features)
    module, variables = make_spy(corpus, features.size)
    speech.save(tmp_path / "mine", module, variables, corpus)
    loaded = speech.load(tmp_path / "mine", module=module, vad=False)
    assert loaded.engine.frame_seconds == features.frame_seconds
    for decode in (
        lambda: loaded.transcribe(read_speech(16000), 16000),  # features in NumPy
        lambda: loaded.evaluate(corpus.train),  # in JAX
    ):
        SEEN.clear()
        decode()
        jax.effects_barrier()
        np.testing.assert_allclose(SEEN[-1], compute_independently(features), atol=TOLERANCE)


@pytest.mark.slow
def test_a_telephone_recording_gets_the_wideband_features_of_its_training(manifest, tmp_path):
    corpus = speech.open_data(manifest, features=PLAIN)
    module, variables = make_spy(corpus, PLAIN.size)
    speech.save(tmp_path / "mine", module, variables, corpus)
    loaded = speech.load(tmp_path / "mine", module=module, vad=False)
    extract = jax.jit(PLAIN.extract)
    trained_on, _ = extract({"waveform": corpus.dev[0].waveform})
    SEEN.clear()
    loaded.transcribe(PROMPTS / "digits/1.flac")
    loaded.transcribe_all([PROMPTS / "digits/1.flac"] * 2)
    jax.effects_barrier()
    resampled, _ = extract({"waveform": speech.audio.read(PROMPTS / "digits/1.flac", 16000)})
    batched = SEEN[-1][: len(trained_on)]
    for found in SEEN[0], batched, resampled:
        # Unrounded samples give errors above 1. In the empty band, those of float32 reach 0.01.
        np.testing.assert_allclose(found, trained_on, atol=0.05)


def test_no_file_is_written_with_unstated_features_or_those_of_another_size(manifest, tmp_path):
    unstated = speech.open_data(manifest, sample_rate=16000)
    spy = make_spy(unstated, 240)
    ours = speech.Transducer(CONFIG, len(unstated.vocabulary)), {}
    for model in spy, ours:
        with pytest.raises(ValueError, match=r"features=speech\.Features"):
            speech.save(tmp_path / "mine", *model, unstated)
    with pytest.raises(ValueError, match="`features` have the size 80"):
        speech.save(tmp_path / "mine", *spy, speech.open_data(manifest, features=PLAIN))
    assert not [*tmp_path.iterdir()]


def save_transducer(path, corpus, policy):
    """Saves random weights; returns the text and end of a greedy search on Kaldi's features."""
    frames = compute_independently(corpus.features)[None]
    inputs = frames, np.zeros(frames.shape[:2], np.float32), np.ones((1, 2), np.int32)
    model = speech.Transducer(CONFIG, len(corpus.vocabulary))
    variables = jax.jit(model.init)(jax.random.key(0), *inputs)
    # Untrained logits are nearly equal; these emit some labels.
    for layer in ("encoder_projection", "predictor_projection", "output"):
        variables["params"][layer]["kernel"] *= 5
    output = variables["params"]["output"]
    output["bias"] = output["bias"].at[0].set(3)
    if policy:
        model = gossamer.quantize(model, policy)
        variables = jax.jit(model.from_float)(variables, *inputs)
    speech.save(path, model, variables, corpus)
    stored = recognizer.load(path)  # with the weights as they were rounded

    @jax.jit
    def search(variables):
        net = stored.model.bind(variables)
        networks = {"predictor_step": net.predict_step, "joiner": net.join}
        start = net.initial_state(1)
        return speech.greedy_decode(*net.encode(*inputs[:2]), **networks, initial_state=start)

    found = jax.device_get(search(stored.params))
    labels, label_frames = (x[found.label_paddings == 0] for x in (found.labels, found.frames))
    last_frame = label_frames[labels != corpus.vocabulary.encode(" ")[0]][-1]
    return corpus.vocabulary.decode(labels).split(), last_frame + 1


@pytest.mark.release
@pytest.mark.parametrize(
    ("features", "policy"),
    [
        (PLAIN, None),
        (dataclasses.replace(AS_WIDE_AS_DEFAULT, normalization="running"), "int4_weights"),
    ],
)
def test_every_runtime_decodes_the_stated_features(features, policy, manifest, tmp_path):
    corpus, path = speech.open_data(manifest, features=features), tmp_path / "mine.safetensors"
    words, num_frames = save_transducer(path, corpus, policy)
    assert len("".join(words)) > 5
    assert speech.load_trainable(path).features == features
    assert main(["export", str(path), "--output", str(tmp_path / "onnx")]) == 0

    samples = read_speech(16000)
    for model, runtime in (path, "auto"), (path, "jax"), (tmp_path / "onnx", "onnx"):
        loaded = speech.load(model, runtime=runtime, beam=1, vad=False)
        alone = loaded.transcribe(samples, 16000)
        (batched,) = loaded.transcribe_all([samples], 16000)
        live = loaded.stream(np.array_split(samples, 7), 16000)
        assert alone.text.split() == batched.text.split() == words
        assert " ".join(segment.text for segment in live).split() == words
        end = min(num_frames * CONFIG.reduction * features.frame_seconds, len(samples) / 16000)
        assert alone.words[-1].end == pytest.approx(end, abs=0.005)


@pytest.mark.release
def test_the_training_command_takes_the_features_of_its_initial_model(manifest, tmp_path):
    features = dataclasses.replace(OVERLAPPING, sample_rate=16000)
    save_transducer(tmp_path / "mine", speech.open_data(manifest, features=features), None)
    paths = ["--model", tmp_path / "mine", "--data", manifest, "--run", tmp_path / "run"]
    options = "--optimizer.steps 2 --quantize int8 --data.buckets 2 2 --learners 1 --readers 0"
    assert main(["train", "transducer", "demo", *map(str, paths), *options.split()]) == 0
    assert speech.load_trainable(tmp_path / "run").features == features


@pytest.mark.release
def test_a_dblstm_reads_the_stated_features_every_20_ms(manifest, tmp_path):
    features = dataclasses.replace(OVERLAPPING, skip=2)
    corpus = speech.open_data(manifest, features=features)
    decoder = speech.WordDecoder(speech.align_frames(corpus, model="hybrid"))
    config = speech.AcousticModelConfig(layers=1, size=8, bottleneck=8)
    model = speech.AcousticModel(config, decoder.alignment.num_pdfs)
    frames = compute_independently(features)[None]
    inputs = frames, np.zeros(frames.shape[:2], np.float32)
    variables = jax.jit(model.init)(jax.random.key(0), *inputs)
    speech.save(tmp_path / "mine", model, variables, corpus, decoder=decoder)

    assert speech.load_trainable(tmp_path / "mine").features == features
    expected = jax.nn.log_softmax(jax.jit(model.apply)(variables, *inputs)[0])
    stored = packed_hybrid.read(tmp_path / "mine/hybrid.safetensors")
    (found,) = stored.log_likelihoods([read_speech(8000)])
    np.testing.assert_allclose(found + stored.log_priors, expected, atol=TOLERANCE)
    slower = dataclasses.replace(corpus, features=OVERLAPPING)
    with pytest.raises(ValueError, match="20 ms"):
        speech.save(tmp_path / "other", model, variables, slower, decoder=decoder)
