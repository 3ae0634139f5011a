"""Learning against counting everything anew; encoding loses nothing."""

import collections
import itertools

import numpy as np
import pytest

from gossamer.language.translation import byte_pairs, grammar
from gossamer.language.translation.byte_pairs import END, UNKNOWN, BytePairs

TEXTS = [text for pair in grammar.draw_sentences(25) for text in pair]


def learn_slowly(texts, number):
    """Merges, each from the counts of all words."""
    counts = collections.Counter(word for text in texts for word in byte_pairs.WORDS.findall(text))
    words = [(list(word), count) for word, count in counts.items()]
    merges = []
    while len(merges) < number:
        pairs = collections.Counter()
        for pieces, count in words:
            for pair in itertools.pairwise(pieces):
                pairs[pair] += count
        if not pairs or max(pairs.values()) < 2:
            break
        numbers = [*sorted(set("".join(counts))), *map("".join, merges)].index
        merges.append(min(pairs, key=lambda pair: (-pairs[pair], *map(numbers, pair))))
        words = [(byte_pairs.join(pieces, merges[-1]), count) for pieces, count in words]
    return merges


@pytest.mark.slow
@pytest.mark.parametrize("texts", [TEXTS, ["aaaa aaa aaab baaa abab bababa"] * 3])
def test_merges_are_the_most_frequent_pairs(texts):
    learned = byte_pairs.learn(texts, 160)
    room = 160 - len(byte_pairs.SPECIAL) - len(learned.characters)
    assert list(learned.merges) == learn_slowly(texts, room)


def test_texts_come_back():
    tokenizer = byte_pairs.learn(TEXTS, 200)
    assert len(tokenizer) == 200
    for text in [*TEXTS, " ein  Satz ", "eins\tzwei", ""]:
        ids = tokenizer.encode(text.replace("\t", " "))
        assert ids[-1] == END
        assert tokenizer.decode(ids) == text.replace("\t", " ")
        assert tokenizer.decode([*ids, 7, 8]) == text.replace("\t", " ")  # what follows is no text


def test_pieces_are_joined_in_the_order_of_learning():
    tokenizer = BytePairs("abc", [("b", "c"), ("a", "b"), ("a", "bc")])
    assert [tokenizer.pieces[number] for number in tokenizer.encode("abcab")] == [
        "abc",
        "ab",
        "[END]",
    ]


def test_vocabularies_of_older_runs_cut_words_as_before():
    """Written by the release whose pairs were joined in Python, with what it encoded."""
    merges = """e r|t e|_ L|_ h|_h a|a l|_ al|_ n|_ r|_L e|_Le h|_Leh r|_Lehr er|_al te|_ha t|a m|
        am p|e n|i n|l d|o ld|_ B|_ d|_ l|_ old|_ s|_ te|_ v|_B al|_Bal l|_L amp|_Lamp en"""
    pairs = [[x.strip().replace("_", " ") for x in pair.split()] for pair in merges.split("|")]
    tokenizer = BytePairs(" .BDLTacdefhiklmnoprstuv", pairs)
    encoded = {
        "Der rote Ball hat 2 Lampen.": [7, 28, 36, 21, 29, 57, 42, 4, 3, 59, 5, 2],
        "Lehrerin alternate nine": [8, 13, 15, 23, 28, 46, 34, 25, 28, 20, 10, 29, 35, 46, 13, 2],
    }
    assert {text: tokenizer.encode(text) for text in encoded} == encoded


def test_unknown_characters_are_marked():
    tokenizer = BytePairs("ab", [])
    assert tokenizer.encode("aß") == [4, UNKNOWN, END]
    assert tokenizer.decode([4, UNKNOWN, END]) == "a\ufffd"


def test_rows_are_padded_and_cut():
    rows = byte_pairs.as_rows([[5, 2], [5, 6, 7, 8]], 3)
    np.testing.assert_array_equal(rows, [[5, 2, 0], [5, 6, 7]])


def test_bad_input_is_refused():
    with pytest.raises(ValueError, match="room for the 3 characters of the text and 4 special"):
        byte_pairs.learn(["abc"], 6)
    with pytest.raises(ValueError, match="there must be text"):
        byte_pairs.learn([], 6)
    with pytest.raises(ValueError, match="`characters` must be different single ones"):
        BytePairs("aa", [])


def test_a_decomposed_accent_is_composed_unless_the_vocabulary_has_it():
    composed, decomposed = byte_pairs.BytePairs("e\u00e9", []), byte_pairs.BytePairs("e\u0301", [])
    assert composed.decode(composed.encode("e\u0301")) == "\u00e9"
    assert decomposed.decode(decomposed.encode("e\u0301")) == "e\u0301"
