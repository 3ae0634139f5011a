"""Subword vocabularies give the labels of the library sentencepiece, and spell them back."""

import base64
import json
import pickle

import numpy as np
import pytest
import sentencepiece

from gossamer import speech
from gossamer.speech import Vocabulary

_AS_ICEFALL = {
    "model_type": "unigram",
    "user_defined_symbols": ["<blk>", "<sos/eos>"],
    "unk_id": 2,
    "bos_id": -1,
    "eos_id": -1,
}
_AS_NEMO = {"model_type": "bpe", "bos_id": -1, "eos_id": -1}


@pytest.fixture(scope="module")
def corpus():
    return speech.open_data("prompts")


def _train(folder, texts, size=300, **options):
    """Returns the file of a model that the library has trained, and the library's own reader."""
    (folder / "secret.txt").write_text("\n".join(texts))
    sentencepiece.SentencePieceTrainer.train(
        input=folder / "secret.txt",
        model_prefix=folder / "secret",
        vocab_size=size,
        character_coverage=1.0,
        minloglevel=2,
        **options,
    )
    path = folder / "secret.model"
    return path, sentencepiece.SentencePieceProcessor(model_file=str(path))


@pytest.mark.parametrize(
    ("options", "write"),
    [(_AS_ICEFALL, str.upper), (_AS_NEMO, str), ({"treat_whitespace_as_suffix": True}, str)],
    ids=["icefall", "nemo", "suffix"],
)
def test_a_model_gives_the_ids_of_the_library_also_when_stored(corpus, tmp_path, options, write):
    path, library = _train(tmp_path, map(write, corpus.train.texts), **options)
    read = Vocabulary.from_sentencepiece(path)
    stored = Vocabulary.from_json(json.loads(json.dumps(read.to_json())))
    assert stored == read
    assert len(stored) == library.vocab_size()
    for text in corpus.dev.texts:
        ids = library.encode(write(text))
        assert stored.encode(text).tolist() == stored.encode(write(text)).tolist() == ids
        assert stored.decode([0, *ids, 0]) == text
    # As a loader's processes get it, after its first use.
    assert pickle.loads(pickle.dumps(stored)).encode(text).tolist() == ids


def test_ids_move_up_if_the_first_piece_is_text(corpus, tmp_path):
    path, library = _train(tmp_path, corpus.train.texts, **_AS_NEMO, unk_id=299)
    vocabulary, text = Vocabulary.from_sentencepiece(path), corpus.dev.texts[0]
    assert len(vocabulary) == 301
    np.testing.assert_array_equal(vocabulary.encode(text), np.add(library.encode(text), 1))
    assert vocabulary.decode(vocabulary.encode(text)) == text


def test_a_stored_model_keeps_no_path_of_its_training(corpus, tmp_path):
    path, _ = _train(tmp_path, corpus.train.texts, **_AS_NEMO)
    stored = Vocabulary.from_sentencepiece(path).to_json()
    assert b"secret.txt" in path.read_bytes()
    assert str(tmp_path).encode() not in base64.b64decode(stored["sentencepiece"])


@pytest.mark.parametrize(
    "options", [_AS_ICEFALL, _AS_NEMO, {"byte_fallback": True, "size": 400}], ids=str
)
def test_a_text_that_no_pieces_spell_is_refused(corpus, tmp_path, options):
    vocabulary = Vocabulary.from_sentencepiece(_train(tmp_path, corpus.train.texts, **options)[0])
    assert vocabulary.unknown("\ufb01ve") == ""  # the model replaces this ligature
    with pytest.raises(ValueError, match="got '7é' in 'café 7'"):
        vocabulary.encode("café 7")


@pytest.mark.parametrize("content", [None, b"", b"<unk>\t0\n<s>\t0\n"])
def test_other_files_are_refused_by_name(tmp_path, content):
    if content is not None:
        (tmp_path / "bpe.vocab").write_bytes(content)
    with pytest.raises(ValueError, match=r"bpe\.vocab: not a readable SentencePiece model"):
        Vocabulary.from_sentencepiece(tmp_path / "bpe.vocab")


def test_a_corpus_learns_the_same_pieces_each_time_and_silently(corpus, capfd):
    first, second = (speech.open_data("prompts", vocabulary=500).vocabulary for _ in range(2))
    assert first.to_json() == second.to_json()
    assert len(first) == 500
    assert capfd.readouterr() == ("", "")
    texts = [*corpus.dev.texts, *corpus.test.texts]
    assert [first.decode(first.encode(text)) for text in texts] == texts
    assert first.count_labels(texts).sum() < sum(map(len, texts)) / 2


def test_rare_characters_long_texts_and_further_characters_get_labels():
    texts = ["ab ba"] * 5000 + ["ba " * 3000 + "é²"]
    vocabulary = Vocabulary.learn_bpe(texts, 10, characters="7 ")
    assert vocabulary.decode(vocabulary.encode("é² 7ab")) == "é² 7ab"


@pytest.mark.parametrize(
    ("texts", "size", "message"),
    [(["abc"], 4, "at least 5"), (["abc"], 500, r"only \d+ pieces"), ([" "], 9, "hold a word")],
)
def test_impossible_sizes_are_refused(texts, size, message):
    with pytest.raises(ValueError, match=message):
        Vocabulary.learn_bpe(texts, size)
