"""A run reads its table as the release that began it did.

The tests write what each release stored of a run's table. The expected rows are those that the
release read.
"""

import json
from pathlib import Path

import openpyxl
import pytest
import safetensors
import safetensors.numpy

from gossamer.cli.main import main
from gossamer.core.files import table_file
from gossamer.core.files.table_rules import CURRENT_RULES, TableRules
from gossamer.core.runs import data_digest, run_folder
from gossamer.language.classification import _reading, classifier, training
from gossamer.language.config import EncoderConfig, LanguageRun
from gossamer.language.explanation import _training_texts
from gossamer.language.texts import data
from gossamer.language.translation import experiment
from gossamer.language.translation.config import DataConfig as PairsConfig
from gossamer.language.translation.config import TranslationConfig
from gossamer.speech.config.language_model_run import LanguageModelRun
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.config.whisper import WhisperData
from gossamer.speech.corpora import sentences
from gossamer.speech.jobs import language_model
from gossamer.speech.training import training_data
from gossamer.speech.training import written_corpus as whisper_data

WRITTEN = [('"fine"', "pos"), ("'@anna good", "nég"), ("dull", "ne\u0301g"), ("odd", "#N/A")]
READ = {
    "0.1.0": WRITTEN,
    "0.2.0": [("fine", "pos"), *WRITTEN[1:]],
    "0.3.0": [("fine", "pos"), ("@anna good", "nég"), *WRITTEN[2:]],
    "today": [("fine", "pos"), ("@anna good", "nég"), ("dull", "nég")],
}
COLUMNS_OF_0_3 = dict.fromkeys(("text", "pair", "label", "split", "no_label"), None)
COLUMNS_OF_0_3["exact_labels"] = False
HEADER_OF_0_2 = "format", "config", "classes", "vocabulary", "max_length", "corpus", "texts"
RUN = Path("run")


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    """One table for classifiers and translators; `WRITTEN` are its training rows."""
    monkeypatch.chdir(tmp_path)
    rows = [(*row, "train") for row in WRITTEN] + [("so", "pos", "dev"), ("well", "pos", "test")]
    lines = [f"{text}\t{label}\t{split}\t{text}\n" for text, label, split in rows]
    Path("pairs.tsv").write_text("source\ttarget\tsplit\tid\n" + "".join(lines), encoding="utf-8")
    Path("texts.tsv").write_text("text\tlabel\tsplit\tid\n" + "".join(lines), encoding="utf-8")


def begin(release, stored):
    RUN.mkdir()
    (RUN / "config.json").write_text(json.dumps(stored))
    if release != "0.1.0":
        (RUN / data_digest.FILE).write_text("{}")


def cells_of(path, rules):
    return [line.cells for line in table_file.read(path, ["text"], rules=rules)]


def test_comments_and_repeated_headers_stay_rows_for_0_3_0():
    Path("a.csv").write_text("# id,text\n1,good\n# day two, late\n# id,text\n")
    assert cells_of("a.csv", TableRules.V0_3) == [
        {"# id": "1", "text": "good"},
        {"# id": "# day two", "text": "late"},
        {"# id": "# id", "text": "text"},
    ]
    assert cells_of("a.csv", CURRENT_RULES) == [{"id": "1", "text": "good"}]


def test_the_lines_of_a_quoted_cell_stay_rows_for_0_11_0():
    Path("a.csv").write_text('text\n"one\ntwo"\n')
    assert cells_of("a.csv", TableRules.V0_11) == [{"text": '"one'}, {"text": 'two"'}]
    assert cells_of("a.csv", CURRENT_RULES) == [{"text": "one\ntwo"}]


@pytest.mark.slow
def test_the_first_sheet_stays_that_of_0_3_0_though_hidden():
    book = openpyxl.Workbook()
    for title in ("hidden", "visible"):
        sheet = book.create_sheet(title)
        sheet.sheet_state = title
        sheet["A1"], sheet["A2"] = "text", title
    book.save("a.xlsx")
    assert cells_of("a.xlsx", TableRules.V0_3) == [{"text": "hidden"}]
    assert cells_of("a.xlsx", CURRENT_RULES) == [{"text": "visible"}]


@pytest.mark.slow
@pytest.mark.parametrize("release", READ)
def test_runs_of_classifiers(release):
    stored = {"0.3.0": {"columns": COLUMNS_OF_0_3}, "today": run_folder.as_json(LanguageRun())}
    stored |= {"0.1.0": {}, "0.2.0": {"learners": {}}}
    begin(release, stored[release])
    rows = data.read_table("texts.tsv", _reading.as_begun(LanguageRun(run=RUN)).columns)
    assert [(row.text, row.label) for row in rows if row.split == "train"] == READ[release]


@pytest.mark.slow
@pytest.mark.parametrize("release", READ)
def test_runs_of_translators(release):
    stored = {"0.3.0": {"source_column": None}, "today": run_folder.as_json(PairsConfig())}
    compression = {} if release == "0.1.0" else {"every_array": False}
    begin(release, {"data": stored.get(release, {}), "compression": compression})
    config = experiment._as_begun(TranslationConfig(PairsConfig("pairs.tsv")), RUN)
    assert list(experiment._load(config.data).train) == READ[release]


@pytest.mark.slow
def test_the_training_texts_of_a_fine_tuned_model():
    classes = sorted(label for _, label in READ["0.3.0"])
    texts = [data.Text("", text, classes.index(label)) for text, label in READ["0.3.0"]]
    record = {"corpus": "texts.tsv", "columns": COLUMNS_OF_0_3, "texts": data.digest(texts)}
    Path(_training_texts.RECORD).write_text(json.dumps(record))
    _, train = _training_texts.recall(".")
    assert [text[1:] for text in train] == [text[1:] for text in texts]


def test_runs_of_recognizers():
    Path("list.tsv").write_text("audio\ttext\tstart\na\tyes\t0\nb\t#N/A\t0\nc\tno\t00:00:01\n")
    options = DataConfig(corpus="list.tsv", on_error="skip")

    def texts(settled):
        return [row.text for row in training_data.load_rows(SpeechConfig(data=settled))]

    assert texts(training_data.as_begun(options, RUN)) == ["yes", "no"]
    stored = run_folder.as_json(options)
    del stored["table_rules"]
    begin("0.3.0", {"data": stored, "start_from": None, "rank": 4})  # also taken for Whisper's
    resumed = training_data.as_begun(options, RUN)
    assert texts(resumed) == ["yes", "n a"]
    assert training_data.with_corpus(resumed, "other.tsv").table_rules == CURRENT_RULES
    assert whisper_data.as_begun(WhisperData(), RUN).table_rules.name == "V0_3"


def rows_of_0_10_0(corpus, **options):
    config = DataConfig(corpus=corpus, language="en", **options)
    begin("0.10.0", {"data": run_folder.as_json(config) | {"table_rules": 4}})
    return training_data.load_rows(SpeechConfig(data=training_data.as_begun(config, RUN)))


def test_a_run_of_0_10_0_keeps_its_cuts_of_lhotse():
    lines = [{"id": "padded", "tracks": [], "type": "MixedCut"}]
    for number, speaker in enumerate("abcabc"):
        own = {"text": "yes", "start": 0, "duration": 2, "speaker": speaker}
        supervisions = [{"text": "be\xadfore", "start": -1, "duration": 1.5}, own]
        recording = {"sources": [{"source": f"{number}.wav"}]}
        cut = {"id": str(number), "duration": 2, "supervisions": supervisions}
        lines.append(cut | {"recording": recording})
    Path("cuts.jsonl").write_text("\n".join(map(json.dumps, lines)))
    rows = rows_of_0_10_0("cuts.jsonl")
    assert {row.text for row in rows} == {"be fore yes"}
    assert [row.split for row in rows] == ["train"] * 4 + ["test", "dev"]


def test_a_run_of_0_10_0_still_skips_what_it_skipped():
    Path("clips").mkdir()
    Path("list.tsv").write_text("path\tsentence\tsplit\na\tyes\ttrain\nb\tno\tvalidation\n")
    assert [row.path for row in rows_of_0_10_0("list.tsv", on_error="skip")] == [Path("a")]


def test_a_language_model_of_0_10_0_keeps_its_sentences():
    Path("text.txt").write_text("one\nim\xadportant\n", "utf-8")
    config = LanguageModelRun(text=("text.txt",), language="en", run=RUN)
    stored = run_folder.as_json(config)
    del stored["table_rules"]
    begin("0.10.0", stored)
    rules = language_model._settle_reading(config).table_rules
    assert sentences.read_sentences(config.text, rules=rules) == (["im portant"], ["one"])


@pytest.mark.release
def test_a_classifier_of_0_2_0_with_an_apostrophe_resumes_and_is_explained():
    sizes = EncoderConfig(layers=1, size=4, heads=1, hidden=4)
    config = LanguageRun(
        "texts.tsv",
        model=sizes,
        max_length=8,
        steps=2,
        peak_learning_rate=2e-3,
        variants=1,
        run=RUN,
    )
    classes = sorted(label for _, label in READ["0.2.0"])
    splits = READ["0.2.0"], [("so", "pos")], [("well", "pos")]
    texts = ([data.Text("", text, classes.index(label)) for text, label in rows] for rows in splits)
    stored = run_folder.as_json(config) | {"run": None}
    del stored["columns"]
    digests = training._digest(data.Corpus("", tuple(classes), *texts))
    run_folder.open_run(RUN, stored, seed=0, data=digests)
    training.train(config)

    with safetensors.safe_open(RUN / classifier.PACKED, "numpy") as file:
        header = {key: file.metadata()[key] for key in HEADER_OF_0_2}
    tensors = safetensors.numpy.load_file(RUN / classifier.PACKED)
    safetensors.numpy.save_file(tensors, RUN / classifier.PACKED, header)
    assert main(["explain", str(RUN), "good"]) == 0
