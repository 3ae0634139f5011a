"""Sentences and their batches."""

import gzip

import numpy as np
import pytest

from gossamer.speech.corpora import sentences
from gossamer.speech.text import Vocabulary

LINES = [f"Sentence number {i % 50}, of {i % 50}." for i in range(100)]


def test_a_text_is_normalized_without_repetitions_and_split(tmp_path):
    path = tmp_path / "text.txt"
    path.write_text("\n".join([*LINES, "", "--"]))
    found = sentences.read_sentences([str(path)])
    assert len(found.train) + len(found.dev) == 50
    assert len(found.dev) == 3
    assert not set(found.train) & set(found.dev)
    assert "sentence number twelve of twelve" in found.train + found.dev
    zipped = tmp_path / "text.gz"
    zipped.write_bytes(gzip.compress(path.read_bytes()))
    assert sentences.read_sentences([str(zipped)]) == found


@pytest.mark.slow
def test_prompts_keep_their_split():
    found = sentences.read_sentences(["prompts"])
    assert len(found.train) > 300
    assert not set(found.train) & set(found.dev)


DAMAGED = gzip.compress(b"one line\ntwo lines\n" * 9, mtime=0)[:12] + b"\xff" * 40


@pytest.mark.parametrize(
    ("content", "suffix"),
    [(b"one line", "txt"), (b"\xff\xfe\xfa" * 40, "txt"), (None, "txt"), (DAMAGED, "gz")],
)
def test_unusable_texts_are_refused(content, suffix, tmp_path):
    path = tmp_path / f"text.{suffix}"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ValueError, match=r"`text`|text\.gz: is damaged"):
        sentences.read_sentences([str(path)])


def test_long_sentences_are_cut_between_words():
    vocabulary = Vocabulary.of(["ab "])
    text = " ".join(["abab"] * 200)
    encoded = sentences.encode([text, "x y", "a" * 600], vocabulary)
    pieces = [vocabulary.decode(row) for row in encoded]
    assert all(len(piece) <= sentences.LONGEST for piece in pieces)
    assert " ".join(pieces[:4]) == text
    assert "".join(pieces[4:]) == "a" * 600
    with pytest.raises(ValueError, match="must be written in the labels"):
        sentences.encode(["xyz"], vocabulary)


def test_batches_are_a_function_of_their_position():
    encoded = [np.full(n, n, np.int32) for n in (1, 5, 40, 70)]
    batches = sentences.SentenceBatches(encoded, 2, num_learners=2, seed=0)
    first = [next(batches) for _ in range(6)]
    lengths = np.concatenate([(1 - b["label_paddings"]).sum(-1).ravel() for b in first])
    for around in range(3):  # all sentences each time around
        assert sorted(lengths[4 * around : 4 * around + 4]) == [1, 5, 40, 70]
    assert {b["labels"].shape[:2] for b in first} == {(2, 1)}
    assert {b["labels"].shape[2] for b in first} <= set(sentences.BOUNDS)
    again = sentences.SentenceBatches(encoded, 2, num_learners=2, seed=0)
    again.set_state({"position": 4})
    np.testing.assert_array_equal(next(again)["labels"], first[4]["labels"])
    assert again.get_state() == {"position": 5}
    with pytest.raises(ValueError, match="multiple of the 2 learners, got 3"):
        sentences.SentenceBatches(encoded, 3, num_learners=2, seed=0)


def test_frequent_replies_keep_their_counts_and_are_never_held_out(tmp_path):
    path = tmp_path / "text.txt"
    path.write_text("\n".join(["Yeah."] * 30 + LINES[:50]))
    found = sentences.read_sentences([str(path)])
    assert (found.train.count("yeah"), len(found.train), len(found.dev)) == (30, 78, 2)
    assert sentences.read_sentences([str(path)], repeats=False).dev == ["yeah", *found.dev]


@pytest.mark.parametrize(
    ("name", "header", "line"),
    [
        ("list.tsv", "audio\tsplit\ttext\n", "a.sph\t{}\t{}\n"),
        ("list.csv", '\ufeff"Path";"Split";"Sentence"\r\n', "a.sph;{};{}\r\n"),
        ("list.jsonl", "", '{{"audio": "a.sph", "split": "{}", "text": "{}"}}\n'),
    ],
)
def test_a_list_of_recordings_gives_its_training_transcripts(name, header, line, tmp_path):
    rows = [("train", x) for x in ("Yes!", "No", "Yes!")] + [("dev", "tuned"), ("test", "secret")]
    (tmp_path / name).write_text(header + "".join(line.format(*row) for row in rows), "utf-8")
    assert sentences.read_sentences([str(tmp_path / name)]) == (["yes", "yes"], ["no"])
    assert sentences.read_sentences([str(tmp_path / name)], language=None).train == ["Yes!"] * 2


def test_an_epoch_is_shuffled_once(monkeypatch):
    seeds, make = [], np.random.default_rng
    monkeypatch.setattr(np.random, "default_rng", lambda seed: seeds.append(seed) or make(seed))
    batches = sentences.SentenceBatches([np.ones(1, np.int32)] * 10, 4, num_learners=1, seed=7)
    for _ in range(4):
        next(batches)
    assert seeds == [[7, 0], [7, 1]]


def test_the_column_of_a_list_gives_the_language(tmp_path):
    text, german = tmp_path / "text.txt", tmp_path / "german.tsv"
    text.write_text("\n".join(LINES))
    german.write_text("audio\ttext\tlanguage\na.wav\tja\tde\n")
    assert sentences.find_language(["prompts", str(text)]) == "en"
    assert sentences.find_language([str(text), str(german)]) == "de"


@pytest.mark.parametrize("language", ["en", "de", None])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
def test_words_stay_whole(tmp_path, language, encoding):
    (tmp_path / "a.txt").write_text("it is im\xadpor\xadtant\nthank\u2060ful\n", encoding)
    found = sentences.read_sentences([str(tmp_path / "a.txt")], language=language)
    assert found == (["thankful"], ["it is important"])
