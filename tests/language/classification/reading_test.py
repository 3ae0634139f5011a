"""What a run says of its texts, and how a run of an earlier release reads them."""

from gossamer.language.classification import _reading, training
from gossamer.language.config import LanguageRun
from gossamer.language.texts import data

TEXTS = [data.Text("", text, int("棒" in text)) for text in ("很棒", "真棒", "真很差")]
CORPUS = data.Corpus("", ("bad", "good"), TEXTS, [], [])


def remarks(config):
    tokenizer = _reading.make_tokenizer(config, CORPUS)
    return list(_reading.describe(CORPUS, data.as_arrays(TEXTS, tokenizer)["ids"], tokenizer))


def test_classes_are_counted(tmp_path):
    told = remarks(LanguageRun(run=tmp_path))
    assert told == ["3 training texts in 2 classes: bad (1), good (2)."]


def test_a_run_without_columns_keeps_its_words_and_classes(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    config = _reading.as_begun(LanguageRun(run=tmp_path))
    assert config.columns.exact_labels
    assert remarks(config)[1].startswith("100% of the tokens are unknown")


def test_minilm_is_fine_tuned_gently_and_a_stored_run_keeps_its_rate(tmp_path):
    config = LanguageRun(encoder="minilm", run=tmp_path)
    assert 5e-5 < training.choose_learning_rate(_reading.as_begun(config)) < 1e-4
    (tmp_path / "config.json").write_text('{"encoder": "minilm", "peak_learning_rate": 0.002}')
    assert training.choose_learning_rate(_reading.as_begun(config)) == 2e-3
