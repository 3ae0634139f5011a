"""`open_data` on manifests and on data sources."""

import importlib.util
import shutil
import socket

import numpy as np
import pytest

from gossamer import speech
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.training import training_data


def tone(rate):
    return 0.5 * np.sin(2 * np.pi * 440 * np.arange(rate // 2) / rate)


def test_a_manifest_is_split_by_speakers(tmp_path):
    rows = [f"{PROMPTS}/digits/{i}.flac,Number {i},speaker {i // 2}" for i in range(10)]
    (tmp_path / "list.csv").write_text("\n".join(["audio,text,speaker", *rows]))
    corpus = speech.open_data(tmp_path / "list.csv")
    held_out = [int(x.name[-6]) // 2 for x in (*corpus.dev, *corpus.test)]
    assert len(held_out) == 2
    assert held_out[0] == held_out[1]
    assert all(text.startswith("number ") for text in corpus.train.texts)


needs_tensorflow = pytest.mark.skipif(
    importlib.util.find_spec("tensorflow") is None, reason="the extra tfds-speech is missing"
)


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["tensor", pytest.param("audio", marks=needs_tensorflow)])
def test_a_set_of_tensorflow_datasets_is_scaled_resampled_and_normalized(
    tmp_path, monkeypatch, feature
):
    import tensorflow_datasets as tfds

    monkeypatch.delattr(socket, "getaddrinfo")
    # TensorFlow has a client of its own for Google's storage, which needs no Python socket.
    monkeypatch.setattr("tensorflow_datasets.core.utils.gcs_utils._is_gcs_disabled", True)
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))

    class Tones(tfds.core.GeneratorBasedBuilder):
        name = f"tones_{feature}"
        VERSION = tfds.core.Version("1.0.0")

        def _info(self):
            if feature == "audio":
                samples, metadata = tfds.features.Audio(sample_rate=16000), None
            else:  # the same int64 samples
                samples = tfds.features.Tensor(shape=(None,), dtype=np.int64)
                metadata = tfds.core.MetadataDict(sample_rate=16000)
            features = tfds.features.FeaturesDict({"speech": samples, "text": tfds.features.Text()})
            return tfds.core.DatasetInfo(builder=self, features=features, metadata=metadata)

        def _split_generators(self, dl_manager):
            return {"train": self._generate_examples()}

        def _generate_examples(self):
            for key, text in enumerate(texts):
                yield key, {"speech": np.int64(32768 * tone(16000)), "text": text}

    def prepare():
        shutil.rmtree(tmp_path / Tones.name, ignore_errors=True)
        builder = Tones(data_dir=tmp_path, file_format="array_record")
        builder.download_and_prepare(
            download_config=tfds.download.DownloadConfig(try_download_gcs=False)
        )
        return builder

    texts = 50 * ["TONE 4"]
    builder = prepare()
    for _ in range(2):
        utterance = speech.open_data(builder.as_data_source()).train[0]
        assert len([*(tmp_path / "cache" / "sources").glob("*.json")]) == 1
    assert utterance.text == "tone four"
    # Away from the ends, the resampler and 16-bit samples are this accurate.
    np.testing.assert_allclose(utterance.waveform[200:-200], tone(8000)[200:-200], atol=1e-3)
    # A set that is prepared anew has the same repr.
    texts[7] = "TONE 5"
    assert "tone five" in speech.open_data(prepare().as_data_source()).train.texts


GOOD = {"speech": tone(8000), "text": "a"}


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (GOOD | {"text": "[noise]"}, "has no words"),
        (GOOD | {"speech": np.full(800, np.nan)}, "finite floats"),
        (GOOD | {"speech": np.zeros((800, 2))}, "one channel"),
        ({"audio": tone(8000), "text": "a"}, "`columns` must name"),
    ],
)
def test_an_unusable_example_is_refused_or_skipped(bad, message):
    sources = {"train": [bad, GOOD]}
    with pytest.raises(ValueError, match=f"example 0 of train: .*{message}"):
        speech.open_data(sources, source_rate=8000)
    with pytest.warns(UserWarning, match="Left out 1 of 2"):
        corpus = speech.open_data(sources, source_rate=8000, on_error="skip")
    assert [x.name for x in corpus.train] == ["train/1"]


def test_the_rate_and_the_splits_of_data_sources_are_not_guessed():
    with pytest.raises(ValueError, match="source_rate"):
        speech.open_data({"train": [GOOD]})
    with pytest.raises(ValueError, match="rename the splits"):
        speech.open_data({"train_clean100": [GOOD]}, source_rate=8000)


def test_the_commands_read_what_a_script_reads():
    config = SpeechConfig(data=DataConfig(sample_rate=16000))
    of_run, of_script = training_data.load_corpus(config), speech.open_data(sample_rate=16000)
    assert of_run.dev[0].sample_rate == 16000
    np.testing.assert_array_equal(of_run.dev[0].waveform, of_script.dev[0].waveform)
