"""Texts as numbers and back to their characters."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from tokenizers import BertWordPieceTokenizer

from gossamer.benchmarks.analysis.exact_attribution import Removal
from gossamer.core.attribution import Blocks
from gossamer.core.attribution.directional import (
    directional_scores,
    example_gradients,
    gradient_norms,
)
from gossamer.language.classification.losses import Importance, Nll
from gossamer.language.config import EncoderConfig
from gossamer.language.networks import Classifier
from gossamer.language.texts.tokens import (
    SPECIAL,
    TEXTS,
    Tokenizer,
    count_vocabulary,
    split_words,
    unread,
)

PIECES = [*SPECIAL, "un", "##break", "##able", "it", "'", "s", "cafe", "!"]


def test_words_become_the_longest_pieces():
    text = "It's UNBREAKABLE! xyz"
    found = Tokenizer(PIECES).encode(text)
    pieces = [PIECES[number] for number in found.ids]
    assert pieces == ["[CLS]", "it", "'", "s", "un", "##break", "##able", "!", "[UNK]", "[SEP]"]
    shown = [text[start:end] for start, end in found.offsets]
    assert shown == ["", "It", "'", "s", "UN", "BREAK", "ABLE", "!", "xyz", ""]
    assert found.words == [-1, 0, 1, 2, 3, 3, 3, 4, 5, -1]


def test_accents_fold():
    tokenizer = Tokenizer(PIECES)
    found = tokenizer.encode("Café")
    assert PIECES[found.ids[1]] == "cafe"
    assert found.offsets[1] == (0, 4)


def test_long_texts_are_cut_and_short_ones_filled():
    tokenizer = Tokenizer(PIECES, max_length=5)
    assert tokenizer.encode("it it it it it").ids.tolist() == [2, 8, 8, 8, 3]
    np.testing.assert_array_equal(tokenizer.encode_all(["it"]), [[2, 8, 3, 0, 0]])


def test_it_is_known_what_was_not_read():
    tokenizer = Tokenizer(PIECES, max_length=4)
    for text, end in (("it it it", 5), ("it it ", None), ("", None), ("unbreakable!", 7)):
        assert unread(text, tokenizer.encode(text)) == end


def test_a_word_with_an_unknown_piece_is_unknown():
    assert Tokenizer(PIECES).encode("unwell").ids.tolist() == [2, 1, 3]


def test_the_vocabulary_is_counted():
    texts = ["The cat, the dog", "the CAT"]
    assert count_vocabulary(texts) == [*SPECIAL, "the", "cat"]
    assert count_vocabulary(texts, size=6, min_count=1) == [*SPECIAL, "the"]
    assert split_words("Don't stop!") == ["don", "'", "t", "stop", "!"]


@pytest.mark.parametrize("pieces", [["a", *SPECIAL], SPECIAL[:-1]])
def test_bad_vocabularies_are_refused(pieces):
    with pytest.raises(ValueError, match="`vocabulary` must start with"):
        Tokenizer(pieces)


def test_bad_lengths_are_refused():
    with pytest.raises(ValueError, match="`max_length` must be at least 3"):
        Tokenizer(SPECIAL, max_length=2)


MODEL = Classifier(EncoderConfig(layers=1, size=8, heads=2, hidden=8, max_length=40), 20, 2)


@pytest.fixture(scope="module")
def texts():
    generator = np.random.default_rng(0)
    ids = generator.integers(5, 20, (13, 40)).astype(np.int32)
    lengths = generator.integers(3, 41, 13)
    ids = np.where(np.arange(40) < lengths[:, None], ids, 0)
    masked = np.where(np.arange(40) == 1, 4, ids)
    return {"ids": ids, "masked": masked, "label": generator.integers(0, 2, 13)}


@pytest.mark.release
@pytest.mark.parametrize("loss", [Nll(MODEL), Removal(MODEL)], ids=["whole", "span"])
def test_scores_are_those_of_whole_rows(loss, texts, key):
    params = jax.jit(MODEL.init)(key, jnp.ones((1, 40), jnp.int32))["params"]
    query = example_gradients(Importance(MODEL), params, jax.tree.map(lambda x: x[:1], texts))
    whole, cut = (
        (
            directional_scores(loss, params, query, texts, blocks=blocks),
            gradient_norms(loss, params, texts, blocks=blocks),
        )
        for blocks in (Blocks(4), Blocks(4, padding=TEXTS))
    )
    chex.assert_trees_all_close(whole, cut, rtol=2e-4, atol=1e-6)


def test_offsets_count_characters_and_bytes_that_are_no_text_are_unknown():
    found = Tokenizer([*SPECIAL, "жи", "##вет"]).encode("Живет \udce9")
    assert found.ids.tolist() == [2, 5, 6, 1, 3]
    assert found.offsets[1:-1] == [(0, 2), (2, 5), (6, 7)]


@pytest.mark.parametrize("text", ["日本の文化", "यह फिल्म अच्छी है", "หนังดีมาก it", "it [SEP] it's"])
def test_other_scripts_have_the_tokens_of_bert(text):
    letters = sorted({*text} - {" ", "化"} - {*PIECES})
    pieces = [*PIECES, *letters, *(f"##{letter}" for letter in letters)]
    bert = BertWordPieceTokenizer({piece: number for number, piece in enumerate(pieces)})
    assert Tokenizer(pieces).encode(text).ids.tolist() == bert.encode(text).ids


def test_scripts_without_blanks_have_a_vocabulary_of_letters():
    texts = ["很棒のไทย", "ยทไの棒很"]
    tokenizer = Tokenizer(count_vocabulary(texts))
    assert [tokenizer.vocabulary[i] for i in tokenizer.encode(texts[0]).ids[1:-1]] == [*texts[0]]
    released = Tokenizer([*SPECIAL, texts[0]], all_scripts=False)
    assert released.encode(texts[0]).ids.tolist() == [2, 5, 3]


@pytest.mark.parametrize(
    ("lengths", "kept"), [((9, 1), (5, 1)), ((1, 9), (1, 5)), ((9, 9), (3, 3))]
)
def test_the_longer_text_of_a_pair_is_cut(lengths, kept):
    found = Tokenizer(PIECES, 9).encode("it " * lengths[0] + "[SEP]" + " s" * lengths[1])
    assert found.ids.tolist() == [2, *[8] * kept[0], 3, *[10] * kept[1], 3]
