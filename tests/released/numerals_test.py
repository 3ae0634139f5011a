"""Runs of release 0.11.0 keep their texts, in which numerals are spelled digit by digit."""

from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.core.runs import data_digest
from gossamer.speech.config.language_model_run import LanguageModelRun
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.corpora import sentences
from gossamer.speech.jobs import language_model
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.training import held_out, training_data

pytestmark = pytest.mark.slow
RUN = "runs/transducer"


@pytest.fixture(autouse=True)
def folder(unpack):
    unpack("numerals-0.11.0")


@pytest.mark.parametrize(
    ("run", "text"), [(RUN, "it costs two five"), ("new", "it costs twenty five dollars")]
)
def test_a_transducer_keeps_its_texts(run, text):
    data = training_data.as_begun(DataConfig(corpus="prices.tsv"), run)
    corpus = training_data.load_corpus(SpeechConfig(data=data))
    assert text in corpus.as_test().test.texts
    assert not data_digest.changes(run, training_data.digest(corpus))


def test_a_new_run_from_it_reads_numerals_and_keeps_its_splits():
    source = recognizer.load(f"{RUN}/recognizer.safetensors").config.data
    data = training_data.as_begun(DataConfig(corpus="prices.tsv"), "new", source)
    before, after = (training_data.load_rows(SpeechConfig(data=x)) for x in (source, data))
    assert after[0].text == "it costs twenty five dollars"
    assert [row.split for row in after] == [row.split for row in before]


def test_a_language_model_keeps_its_texts():
    run = LanguageModelRun(text=("prices.txt",), run=Path("runs/language-model"))
    rules = language_model._settle_reading(run).table_rules
    text = sentences.read_sentences(run.text, rules=rules)
    digests = language_model._digest(text, recognizer.pretrained().vocabulary)
    assert text.dev == ["it costs two five"]
    assert not data_digest.changes(run.folder, digests)


def test_a_run_without_a_record_keeps_its_test_rows_or_refuses(capsys):
    config, manifest = recognizer.load(f"{RUN}/recognizer.safetensors").config, Path("prices.tsv")
    before = [utterance.name for utterance in held_out.load(config, None, RUN).test]
    manifest.write_text(manifest.read_text().replace("costs", "cost"))
    assert [utterance.name for utterance in held_out.load(config, None, RUN).test] == before
    manifest.write_text(manifest.read_text().replace(".flac\t", ".flac\tso "))
    assert main(["evaluate", RUN]) == 2
    assert "cannot tell which of its rows" in capsys.readouterr().err
