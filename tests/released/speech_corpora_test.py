"""Speech runs of release 0.12.0 keep their texts, their samples and their held-out rows."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from gossamer import speech
from gossamer.core.quantization.files import packed_file
from gossamer.core.runs import data_digest, metrics
from gossamer.speech.config.language_model_run import LanguageModelRun
from gossamer.speech.corpora import sentences
from gossamer.speech.jobs import language_model

from . import speech_corpora
from .speech_corpora import MODELS, TRANSDUCERS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the run in .* continues under other versions"),
]


@pytest.fixture(autouse=True)
def expected(unpack, monkeypatch):
    unpack("corpora-0.12.0")
    monkeypatch.delenv("TFDS_DATA_DIR", raising=False)
    return json.loads(Path("expected.json").read_bytes())


@pytest.mark.parametrize("run", TRANSDUCERS)
def test_a_run_finds_its_prepared_data(run, expected):
    prepared = set(Path("cache").rglob("*"))
    assert speech_corpora.read_corpus(run) == expected["corpora"][run]
    assert set(Path("cache").rglob("*")) == prepared


def test_a_script_finds_the_prepared_data_too_and_is_told_of_damage(expected):
    (folder,) = Path("cache").glob("meeting-*/1.0.0")
    (folder / "index-dev.json").write_text("{")
    data = speech.open_data("meeting.tsv")
    assert data.prepared.samefile(folder)
    assert [[x.name, x.text] for x in data.dev] == [
        row[:2] for row in expected["corpora"]["meeting"]["dev"]
    ]
    assert data.dev.seconds.tolist() == [1, 1]

    (file,) = folder.glob("*-train.array_record*")
    content = bytearray(file.read_bytes())
    content[1000] ^= 1
    file.write_bytes(content)
    with pytest.raises(ValueError, match=f"{folder}: .*remove this folder"):
        list(speech.open_data("meeting.tsv").train)
    shutil.rmtree(folder)
    assert len(list(speech.open_data("meeting.tsv").train)) == len(data.train)


@pytest.mark.parametrize("run", TRANSDUCERS)
def test_a_run_prepares_the_same_data_again(run, expected):
    shutil.rmtree("cache")
    assert speech_corpora.read_corpus(run) == expected["corpora"][run]


@pytest.mark.filterwarnings("ignore::UserWarning")  # untrained models reach the limit on labels
@pytest.mark.parametrize("run", TRANSDUCERS)
def test_a_transducer_gives_the_same_score(run):
    # As 0.12.0 scores this noise. The archive's scores are of pure tones, whose constant features
    # are normalized to rounding noise, and so differ by 0.1% between two kernels of BLAS.
    released = {"calls": -295.32825, "meeting": -293.38277, "llamadas": -289.12781}
    noise = np.float32(np.random.RandomState(0).normal(0, 0.1, 8000))
    best = speech.load(f"runs/{run}", beam=2, vad=False).transcribe(noise, 8000, nbest=1)
    assert best.alternatives[0].score == pytest.approx(released[run], rel=1e-6)


@pytest.mark.parametrize("model", MODELS)
def test_a_record_holds_out_the_same_rows_of_an_edited_manifest(model, expected):
    assert speech_corpora.find_held_out(model) == expected["held out"][model]


def test_a_model_that_is_saved_again_loses_its_speakers_and_keeps_its_recordings(expected):
    stored = speech.load_trainable("alone.safetensors")
    corpus = speech.open_data("meeting.tsv", vocabulary=stored.vocabulary, features=stored.features)
    speech.save("again.safetensors", stored.model, stored.variables, corpus)
    for file, has_speakers in ("alone.safetensors", True), ("again.safetensors", False):
        assert ("trained_speakers" in packed_file.read_header(file)["config"]) == has_speakers
    found = speech_corpora.find_held_out("again.safetensors")
    assert found == expected["held out"]["alone.safetensors"]


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::UserWarning")  # as above
@pytest.mark.parametrize("model", ["alone.safetensors", "script.safetensors"])
def test_evaluate_scores_as_many_rows(model, expected):
    assert speech_corpora.count_scored(model, "edited.tsv") == expected["scored"][model]


@pytest.mark.release
def test_an_interrupted_run_goes_on_with_its_data_and_its_record(expected):
    folder = Path("runs/calls-stopped")
    first_step = metrics.read_log(folder)[0]
    speech_corpora.train("calls", str(folder))
    assert metrics.read_log(folder)[0] == first_step  # with its time, so it was not taken again
    assert speech_corpora.read_corpus(folder.name) == expected["corpora"]["calls"]
    assert speech_corpora.find_held_out(str(folder)) == expected["held out"]["runs/calls"]


def test_a_language_model_keeps_its_texts_and_its_perplexity(expected):
    run = LanguageModelRun(text=("calls.txt",), run=Path("runs/texts"))
    rules = language_model._settle_reading(run).table_rules
    text, model = sentences.read_sentences(run.text, rules=rules), language_model.load(run.folder)
    assert {"train": text.train, "dev": text.dev} == expected["sentences"]
    assert not data_digest.changes(run.folder, language_model._digest(text, model.vocabulary))

    labels = sentences.encode(text.dev, model.vocabulary)
    released = json.loads((run.folder / "result.json").read_bytes())["perplexity"]
    perplexity = language_model.measure_perplexity(model, labels).label
    assert perplexity == pytest.approx(released, rel=1e-5)  # a sum in float32
