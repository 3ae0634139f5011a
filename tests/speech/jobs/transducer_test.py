"""A run that samples has a language model of its vocabulary; another one has none."""

from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.runs import metrics
from gossamer.speech.config.language_model import LanguageModelConfig
from gossamer.speech.config.presets import CONFIGS
from gossamer.speech.config.run import DataConfig, LabelNoiseConfig, SpeechConfig
from gossamer.speech.corpora.corpus import Corpus, Utterance, Utterances
from gossamer.speech.jobs import transducer
from gossamer.speech.text import Vocabulary


@pytest.mark.release
def test_the_language_model_of_a_run(tmp_path):
    utterances = Utterances.of([Utterance("u", "abc", np.zeros(8000, np.float32), 8000)])
    data = Corpus("one", utterances, utterances, utterances, Vocabulary.of(["abc"]), 8000)
    assert transducer.sampling_model(SpeechConfig(), data, tmp_path) is None
    noise = LabelNoiseConfig(
        scheduled_sampling=0.2,
        language_model=LanguageModelConfig(size=4, embedding_size=2),
        language_model_steps=2,
    )
    config = replace(SpeechConfig(), label_noise=noise)
    model = transducer.sampling_model(config, data, tmp_path / "language_model")
    labels = jnp.asarray([[1, 2, 3]])
    logits = jax.jit(model)(labels)  # closed over in a compiled step
    assert logits.shape == (1, 4, 4)
    again = transducer.sampling_model(config, data, tmp_path / "language_model")
    np.testing.assert_array_equal(jax.jit(again)(labels), logits)


def test_what_a_run_starts_from_is_looked_up_before_its_corpus(tmp_path):
    data = DataConfig(corpus=str(tmp_path / "none.tsv"))
    config = replace(SpeechConfig(), data=data, start_from="nowhere")
    with pytest.raises(ValueError, match="nowhere: there is no such folder"):
        transducer.train(config, tmp_path / "run")
    assert not list(tmp_path.iterdir())


@pytest.mark.release
def test_a_run_on_a_trunk_is_calibrated_trained_in_a_band_and_packed(noise, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    spoken = Utterances.of([Utterance("u", "ab ba", noise(0.5), 8000)])
    data = Corpus("one", spoken, spoken, spoken, Vocabulary.of(["ab ba"]), 8000)
    monkeypatch.setattr(transducer.training_data, "load_corpus", lambda config: data)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "patients.tsv").write_text("audio\ttext\tsplit\nu.wav\tab ba\ttrain\n")
    preset = CONFIGS["english-quantized"].config
    config = replace(
        preset,
        data=replace(preset.data, buckets=((0.5, 1),), corpus="patients.tsv"),
        model=replace(preset.model, encoder_layers=1, encoder_size=4, predictor_size=4),
        optimizer=replace(preset.optimizer, steps=10, peak_learning_rate=0.02, band=3),
        start_from=None,
        log_every=1,
    )
    transducer.train(config, tmp_path / "run")
    losses = [row["loss"] for row in metrics.read_log(tmp_path / "run") if "loss" in row]
    assert losses[-1] < losses[0] < 100  # a lattice without an alignment would cost 1e5
    assert transducer.read_run(tmp_path / "run").config.model.trunk == "english"
    assert transducer.read_run(tmp_path / "run").config.data.corpus == "patients.tsv"
    assert b"patients" not in (tmp_path / "run/recognizer.safetensors").read_bytes()
    assert len(list((tmp_path / "cache").rglob("*.npy"))) == 1
