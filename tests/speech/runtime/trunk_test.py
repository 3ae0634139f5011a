"""Transducers on the network of `english`: the cache, streams, training, and what is refused."""

import math
import shutil
from dataclasses import replace

import numpy as np
import pytest

from gossamer.speech.config import hybrid_folder
from gossamer.speech.config.presets import CONFIGS
from gossamer.speech.config.run import SequenceNoiseConfig
from gossamer.speech.corpora.corpus import Corpus, Utterance, Utterances
from gossamer.speech.decoding import hybrid
from gossamer.speech.decoding.fusion import FusedModels
from gossamer.speech.decoding.word_model import WordModel
from gossamer.speech.graphs import arpa, ngram, spelling
from gossamer.speech.recognizers.deployment import export
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import packed_transducer, trunk
from gossamer.speech.runtime.transcriber.transcriber import Search
from gossamer.speech.text import Vocabulary
from gossamer.speech.training import training_data

from .. import batched_search

PRESET = CONFIGS["english"].config


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture(scope="module")
def made(make_recognizer):
    return make_recognizer(trunk="english", bidirectional=False, lookahead=1, blank_bias=0.0)


@pytest.mark.slow
def test_the_cache_gives_the_same_frames_and_mends_itself(noise, cache):
    found, sound = trunk.find("english"), noise(0.5)
    frames = found.recall(sound)
    np.testing.assert_array_equal(frames, found.encode(sound))
    (path,) = cache.rglob("*.npy")
    np.save(path, frames + 1)
    np.testing.assert_array_equal(found.recall(sound), frames + 1)
    path.write_bytes(path.read_bytes()[:200])
    np.testing.assert_array_equal(found.recall(sound), frames)
    assert found.encode(sound[:100]).shape == (0, found.size)


@pytest.mark.parametrize("parts", [1, 97])
def test_a_stream_tells_every_frame_once_with_its_past_and_future(parts):
    class Places:
        """Frames tell their first sample, and the first and the last of their window."""

        sample_rate, size = 8000, 3

        def encode(self, waveform):
            return np.array([[x, waveform[0], waveform[-1]] for x in waveform[:-199:160]])

    stream, samples = trunk.TrunkStream(Places()), np.arange(60_000, dtype=np.float32)
    early = np.concatenate([stream.feed(part) for part in np.array_split(samples, parts)])
    frames = np.concatenate([early, stream.feed(samples[:0], is_last=True)])
    np.testing.assert_array_equal(frames[:, 0], samples[:-199:160])
    at, first, last = early.T / 8000
    assert np.all(at - first >= np.minimum(at, trunk.PAST_SECONDS) - 1e-4)
    assert np.all(last - at >= trunk.FUTURE_SECONDS)
    assert 7.5 - at[-1] <= trunk.STEP_SECONDS + trunk.FUTURE_SECONDS + 0.02


@pytest.mark.slow
def test_batches_hold_frames_and_only_those_of_plain_recordings_are_kept(noise, cache):
    spoken = Utterances.of([Utterance("u", "ab", noise(0.5), 8000)])
    data = Corpus("one", spoken, spoken, spoken, Vocabulary.of(["ab"]), 8000)
    plain = replace(PRESET, data=replace(PRESET.data, buckets=((0.7, 1),)))
    varied = replace(plain, data=replace(plain.data, speed=(0.9, 1.1)))
    training_data.learner_batches(varied, data)(0, 0)
    assert not cache.exists()
    batch = training_data.learner_batches(plain, data)(0, 0)
    assert batch["frames"].shape == (1, 35, 512)
    frames = batch["frames"][batch["frame_paddings"] == 0]
    np.testing.assert_array_equal(frames, np.load(*cache.rglob("*.npy")))


@pytest.mark.release
def test_jax_and_numpy_read_alike_with_a_model_of_words(made, noise, tmp_path, cache):
    path, words = tmp_path / "made.safetensors", tmp_path / "words.arpa"
    recognizer.save(path, made)
    arpa.write_arpa(words, ngram.train(["a bad cab", "bed be dead", "a bead"]))
    model = WordModel(spelling.read(words, made.vocabulary))
    fused, sound = FusedModels((model,), (None,), (0.5,), 1.0), noise(0.6)
    (expected,) = batched_search.transcribe(
        recognizer.load(path), [sound], beam=4, language_models=fused
    )
    reader = packed_transducer.read(path, {"external": (words, 0.5)}, 1.0)
    (found,) = reader.transcribe(sound, Search(beam=4, prune=math.inf))
    assert found.text == expected.text != ""
    assert found.score == pytest.approx(expected.score, abs=1e-3)
    assert not cache.exists()  # of what users transcribe nothing is kept


@pytest.mark.release
def test_a_trunk_that_was_changed_or_removed_is_refused(made, tmp_path):
    own, path = tmp_path / "own" / hybrid_folder.PACKED, tmp_path / "made.safetensors"
    own.parent.mkdir()
    shutil.copyfile(hybrid_folder.ENGLISH / own.name, own)
    model = replace(made.config.model, trunk=str(own.parent))
    recognizer.save(path, made._replace(config=replace(made.config, model=model)))
    other = hybrid.load(own)
    hybrid.save(own, other._replace(log_priors=other.log_priors + 1))
    for read in (recognizer.load, packed_transducer.read):
        with pytest.raises(ValueError, match="was trained with another encoder"):
            read(path)
    own.unlink()
    with pytest.raises(ValueError, match="needs its frozen encoder"):
        recognizer.load(path)


@pytest.mark.release
def test_what_does_not_suit_a_trunk_is_refused(made, tmp_path):
    noisy = replace(PRESET.augmentation, sequence_noise=SequenceNoiseConfig(probability=0.5))
    for message, change in {
        "has an LSTM": {"model": replace(PRESET.model, trunk="hybrid")},
        "that of the trunk, 8000": {"data": replace(PRESET.data, sample_rate=16000)},
        "set its probability to 0": {"augmentation": noisy},
    }.items():
        with pytest.raises(ValueError, match=message):
            training_data.trunk_encoder(replace(PRESET, **change))
    with pytest.raises(ValueError, match="frozen encoder of english, which runs in NumPy"):
        export.export(made, tmp_path / "out")


@pytest.mark.slow
def test_a_folder_of_its_name_does_not_hide_the_bundled_trunk(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "english").mkdir()
    assert trunk.find("english").size == 512
