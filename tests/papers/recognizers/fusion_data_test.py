"""The data of the study of fusion: who is scored, what the texts hold, and the input checks."""

import numpy as np
import pytest

from gossamer.papers.recognizers import fusion_data
from gossamer.speech.corpora.corpus import PROMPTS

TEXTS = "zero", "one", "two", "three", "four", "five", "six o'clock", "seven"
SPLITS = "train", "train", "train", "dev", "dev", "test", "test", "test"
SPEAKERS = "aaabcdee"


def write_data(folder, speakers=SPEAKERS, text="One or two."):
    rows = ["audio\ttext\tsplit\tspeaker"]
    for digit, cells in enumerate(zip(TEXTS, SPLITS, speakers, strict=True)):
        rows.append("\t".join([f"{PROMPTS}/digits/{digit}.flac", *cells]))
    (folder / fusion_data.MANIFEST).write_text("\n".join(rows))
    if text is not None:
        (folder / fusion_data.TEXT).write_text(text, encoding="utf-8")


@pytest.fixture
def data(tmp_path):
    write_data(tmp_path, text="Two-Zero, 9 o\N{RIGHT SINGLE QUOTATION MARK}er quay ONE!")
    return fusion_data.load(str(tmp_path), most_minutes=1)


@pytest.mark.slow
def test_errors_and_words_are_counted_by_speaker(data):
    assert data.test.count_words().tolist() == [1, 3]
    assert data.test.count_errors(["five five", "six", "heaven"]).tolist() == [1, 2]


@pytest.mark.slow
def test_a_pair_of_runs_scores_each_speaker_once(data):
    words = np.array([data.test.half(run).count_words() for run in (2, 3)])
    assert sorted(words.tolist()) == [[0, 3], [1, 0]]


@pytest.mark.slow
def test_outside_text_keeps_the_words_that_training_transcripts_can_spell(data):
    assert data.outside_text == "two zero one"


@pytest.mark.slow
def test_the_outside_text_has_at_most_so_many_sentences(tmp_path):
    write_data(tmp_path, text="one\ntwo\nzero")
    data = fusion_data.load(str(tmp_path), most_minutes=1, most_sentences=2)
    assert len(data.outside_text.split()) == 2


@pytest.mark.slow
def test_without_a_text_the_external_model_reads_more_than_the_transducer_hears(tmp_path):
    write_data(tmp_path)
    data = fusion_data.load(str(tmp_path / fusion_data.MANIFEST), most_minutes=1)
    assert set(data.corpus.train.texts) < set(data.outside_text.split()) == set(TEXTS[:3])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"text": None}, "has no text.txt"),
        ({"text": "?\n"}, "has no word"),
        ({"speakers": "aaabcddd"}, "two speakers each"),
    ],
)
def test_incomplete_data_is_refused(fault, message, tmp_path):
    write_data(tmp_path, **fault)
    with pytest.raises(ValueError, match=message):
        fusion_data.load(str(tmp_path), most_minutes=1)
