"""Parameters of a trained model are taken only where they fit."""

import json
from dataclasses import replace

import jax.numpy as jnp
import pytest

from gossamer.core.runs import run_folder
from gossamer.speech.config.language_model import LanguageModelConfig
from gossamer.speech.config.presets import CONFIGS
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.jobs.language_model import TrainedLanguageModel
from gossamer.speech.text import Vocabulary
from gossamer.speech.training.warm_start import fit_parameters, settle, take_over

VOCABULARY = Vocabulary.of(["ab"])
PARAMS = {"output": {"kernel": jnp.ones((4, 3)), "bias": jnp.ones(3)}}
SOURCE = TrainedLanguageModel(LanguageModelConfig(size=4), VOCABULARY, {"params": PARAMS})


@pytest.mark.slow
def test_what_fits_is_taken():
    drawn = {"output": {"kernel": jnp.zeros((4, 3)), "bias": jnp.zeros(3)}}
    assert fit_parameters("lm", SOURCE, VOCABULARY, drawn) is PARAMS


@pytest.mark.slow
def test_what_does_not_fit_is_refused():
    with pytest.raises(ValueError, match=r"has another vocabulary.*'ab' there, 'abc' here"):
        fit_parameters("lm", SOURCE, Vocabulary.of(["abc"]), PARAMS)
    with pytest.raises(ValueError, match="`--model lm` is quantized"):
        fit_parameters("lm", SOURCE._replace(quantize="int8"), VOCABULARY, PARAMS)
    wider = {"output": {"kernel": jnp.zeros((5, 3)), "bias": jnp.zeros(3)}}
    with pytest.raises(ValueError, match=r"`--model lm` has parameters of other shapes.*size=4"):
        fit_parameters("lm", SOURCE, VOCABULARY, wider)


def test_a_run_takes_over_letters_sizes_and_features():
    small = SpeechConfig().model
    data = DataConfig(sample_rate=16000)
    source = SpeechConfig(data=data, model=replace(small, encoder_size=7, dropout=0.9))
    config = replace(CONFIGS["demo"].config, start_from="runs/a")
    found = take_over(config, source, "ab")
    assert found.model == replace(
        config.model,
        **{**vars(source.model), "dropout": 0.0, "embedding_dropout": 0.0, "dropconnect": 0.0},
    )
    assert (found.data.sample_rate, found.data.letters) == (16000, "ab")
    assert found.data.buckets == config.data.buckets
    assert take_over(found, source, "ab") == found  # as the same command gives it again


def test_other_sizes_or_features_are_refused():
    source = SpeechConfig()
    asked = replace(source, start_from="prompts", model=replace(source.model, encoder_size=300))
    with pytest.raises(ValueError, match=r"`--model.encoder-size` 256, got 300; leave these"):
        take_over(asked, source, "ab")
    asked = replace(source, start_from="prompts", data=DataConfig(normalization="running"))
    with pytest.raises(ValueError, match=r"`--data.normalization` recording, got running"):
        take_over(asked, source, "ab")


def test_a_run_of_paper_swb300_resumes_with_the_fractions_of_its_release(tmp_path):
    preset = CONFIGS["paper_swb300"].config
    stored = run_folder.as_json(settle(preset, tmp_path))
    length = stored["augmentation"]["length_perturb"]
    length |= {"drop_fraction": 0.03, "insert_fraction": 0.05}
    del length["as_published"], length["start_step"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    (tmp_path / "seed").write_text("0")
    resumed = settle(preset, tmp_path)
    assert resumed.augmentation.length_perturb.drop_fraction == 0.03
    run_folder.check_run(tmp_path, resumed, seed=0)
