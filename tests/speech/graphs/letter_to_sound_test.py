import itertools

import kaldialign
import numpy as np
import pytest

from gossamer.speech.graphs import letter_to_sound, lexicon
from gossamer.speech.graphs.lexicon import Lexicon


def spell(word):
    """Rules that depend on both neighbors: c, x of two phones, e without any at the end."""
    phones = []
    for i, letter in enumerate(word):
        after = word[i + 1 : i + 2]
        if letter == "c":
            phones.append("S" if after == "e" else "K")
        elif letter == "x":
            phones += ["K", "S"]
        elif letter != "e" or after:
            phones.append({"a": "AA", "e": "EH", "t": "T"}[letter])
    return tuple(phones)


@pytest.fixture(scope="module")
def regular() -> tuple[Lexicon, list[str]]:
    """Three quarters of the words of 2 to 5 letters, and the others."""
    words = ["".join(w) for n in (2, 3, 4, 5) for w in itertools.product("acetx", repeat=n)]
    words = [word for word in words if spell(word)]
    learned = Lexicon({word: (spell(word),) for i, word in enumerate(words) if i % 4})
    return learned, words[::4]


def test_letters_that_the_sample_lacks_are_aligned_too(monkeypatch):
    words = {"ab": ("A", "B"), "ba": ("B", "A"), "aab": ("A", "A", "B"), "ax": ("A", "X")}
    monkeypatch.setattr(letter_to_sound, "_SAMPLE", 2)  # the first and the third word
    reader = letter_to_sound.learn(Lexicon({word: (said,) for word, said in words.items()}))
    assert reader.pronounce("xb") == ("X", "B")


@pytest.mark.release
def test_regular_spelling_is_learned_exactly(regular):
    learned, held_out = regular
    reader = letter_to_sound.learn(learned)
    wrong = [word for word in held_out if reader.pronounce(word) != spell(word)]
    assert not wrong


@pytest.mark.slow
def test_missing_words_are_read(regular):
    learned, _ = regular
    assert letter_to_sound.cover(learned, list(learned.pronunciations)[:3]) is learned
    covered = letter_to_sound.cover(learned, ["tac", "tacetacetac", "tacetacetac"])
    assert covered["tacetacetac"] == (spell("tacetacetac"),)
    assert len(covered) == len(learned) + ("tac" not in learned) + 1
    reader = letter_to_sound.learn(learned)
    again = letter_to_sound.cover(learned, ["tac", "tacetacetac"], reader)
    assert again.pronunciations == covered.pronunciations


@pytest.mark.slow
def test_letters_that_no_word_has_are_named(regular):
    with pytest.raises(ValueError, match="got y, z in 'taxyz'; add its pronunciation"):
        letter_to_sound.cover(regular[0], ["taxyz"])


def test_words_must_be_heard():
    with pytest.raises(ValueError, match="at most 2 phones for each letter"):
        letter_to_sound.learn(Lexicon({"w": (("D", "AH", "B", "AH", "L", "Y", "UW"),)}))
    reader = letter_to_sound.learn(Lexicon({"ab": (("A",),), "b": (("B",),), "a": (("A",),)}))
    with pytest.raises(ValueError, match="must have a letter that is pronounced, got ''"):
        reader.pronounce("")


def test_alignments_are_counted_as_by_enumeration():
    pairs = [("ab", ("X", "Y")), ("ba", ("Y", "Y", "X")), ("aab", ("X",)), ("b", ("Y", "X"))]
    letters, phones = ["a", "b"], ["X", "Y"]
    readings = [(), *((p,) for p in phones), *itertools.product(phones, repeat=2)]
    probs = np.random.default_rng(0).uniform(0.1, 1.0, (2, len(readings) + 1))
    probs[:, -1] = 0.0
    wanted = np.zeros_like(probs)
    for word, said in pairs:
        paths = []
        for taken in itertools.product(range(3), repeat=len(word)):
            if sum(taken) == len(said):
                ends = np.cumsum(taken)
                cells = [
                    (letters.index(x), readings.index(said[end - n : end]))
                    for x, n, end in zip(word, taken, ends, strict=True)
                ]
                paths.append((cells, np.prod([probs[cell] for cell in cells])))
        total = sum(prob for _, prob in paths)
        for cells, prob in paths:
            for cell in cells:
                wanted[cell] += prob / total
    groups = letter_to_sound._group(pairs, letters, phones)
    found = sum(letter_to_sound._count(group, probs.ravel()) for group in groups)
    np.testing.assert_allclose(found.reshape(probs.shape), wanted, rtol=1e-12)


def test_best_alignment_takes_the_likeliest_phones():
    pairs = [("tax", ("T", "AA", "K", "S")), ("at", ("AA", "T")), ("axe", ("AA", "K", "S"))]
    aligned = letter_to_sound._align(pairs * 3)
    assert aligned[0] == [("t", ("T",)), ("a", ("AA",)), ("x", ("K", "S"))]
    assert aligned[1] == [("a", ("AA",)), ("t", ("T",))]
    assert aligned[2][0] == ("a", ("AA",))


@pytest.mark.release
def test_english_words_are_mostly_read_right():
    cmu = lexicon.cmu()
    words = sorted(cmu.pronunciations)
    np.random.default_rng(0).shuffle(words)
    reader = letter_to_sound.learn(cmu.of(words[300:30_000]))
    heard = [reader.pronounce(word) for word in words[:300]]
    right = sum(phones in cmu[word] for word, phones in zip(words, heard, strict=False))
    errors = sum(
        min(kaldialign.edit_distance(list(variant), list(phones))["total"] for variant in cmu[word])
        for word, phones in zip(words, heard, strict=False)
    )
    # With all other words of the dictionary 74% are right and 6% of the phones wrong.
    assert right / 300 > 0.6
    assert errors / sum(map(len, heard)) < 0.12
