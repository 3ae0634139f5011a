import sys

import pytest

from gossamer.speech.graphs import lexicon
from gossamer.speech.graphs.lexicon import Lexicon

DICTIONARY = """;;; a comment
tomato T AH0 M EY1 T OW2
tomato(2)\tT AH0 M AA1 T OW2
tomato(3) T AH M EY T OW

ad-lib AE D L IH B
in. IH N CH
In IH N
MR. M IH S T ER
# another one
zoë Z OW IY
"""


def test_words_are_read_as_texts_spell_them(tmp_path):
    path = tmp_path / "a.dict"
    path.write_text(DICTIONARY, encoding="utf-8")
    read = lexicon.read(path)
    assert dict(read.pronunciations) == {
        "mr": (("M", "IH", "S", "T", "ER"),),
        "tomato": (("T", "AH", "M", "EY", "T", "OW"), ("T", "AH", "M", "AA", "T", "OW")),
        "in": (("IH", "N"),),
        "zoe": (("Z", "OW", "IY"),),
    }
    assert " ".join(read.phones) == "AA AH ER EY IH IY M N OW S SIL T Z"
    assert "in" in read
    assert len(read) == 4
    lexicon.write(tmp_path / "b.dict", read)
    assert lexicon.read(tmp_path / "b.dict") == read


PUBLISHED = {  # lines in the forms of each, and what they say
    "cmudict.dict": (
        "aalborg AO1 L B AO0 R G # place, danish\naalborg(2) AA1 L B AO0 R G\nit's IH1 T S\n",
        {
            "aalborg": (("AO", "L", "B", "AO", "R", "G"), ("AA", "L", "B", "AO", "R", "G")),
            "it's": (("IH", "T", "S"),),
        },
    ),
    "cmudict-0.7b": (
        ";;; # CMUdict\n;SEMI-COLON  S EH1 M IY0 K OW1 L AH0 N\nDÉJÀ  D EY2 ZH AA1\nA  AH0\n"
        "A(1)  EY1\n",
        {"deja": (("D", "EY", "ZH", "AA"),), "a": (("AH",), ("EY",))},
    ),
    "lexicon.txt": (
        "!SIL SIL\n<SPOKEN_NOISE> SPN\n<UNK> SPN\nSPN SPN\n[laughter] LAU\nA AH0\nA EY1\n",
        {"a": (("AH",), ("EY",))},
    ),
    "lexiconp.txt": (
        "<UNK>\t1.0\tSPN\na\t0.25\tEY1\na 1 AH0 \n",
        {"a": (("AH",), ("EY",))},
    ),
    "english_mfa.dict": (
        "<unk>\tspn\n[bracketed]\tspn\na\t0.1\t0.5\t1\t0.93\tej\na\t0.99\t0.1\t0.8\t1.02\tə\n",
        {"a": (("ə",), ("ej",))},
    ),
    "x-sampa": ("deux d 2\noeufs 9 f\nils 1 l\n", {"deux": (("d", "2"),)}),
    "tones": ("ha HA1\nma MA3\n", {"ha": (("HA1",),), "ma": (("MA3",),)}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PUBLISHED)
def test_published_dictionaries_are_read(tmp_path, name):
    text, words = PUBLISHED[name]
    (tmp_path / name).write_text(text, encoding="latin-1" if name == "cmudict-0.7b" else "utf-8")
    found = lexicon.read(tmp_path / name).pronunciations
    assert {word: found[word] for word in words} == words
    assert len(found) == (3 if name == "x-sampa" else len(words))


def test_what_was_written_is_read_as_it_is(tmp_path):
    german = Lexicon({"schön": (("SH", "OE1", "N"),), "zoë": (("z", "o"), ("1", "AH0"))})
    lexicon.write(tmp_path / "a.dict", german)
    assert lexicon.read(tmp_path / "a.dict", language=None) == german


def test_other_languages_keep_their_letters(tmp_path):
    path = tmp_path / "a.dict"
    path.write_text("Zoë z o e1\n", encoding="utf-8")
    assert lexicon.read(path, language="de")["zoë"] == (("z", "o", "e1"),)


@pytest.mark.slow
@pytest.mark.parametrize("line", ["word", "word AH SIL", "word 0.5", "word # AH"])
def test_broken_lines_are_named(tmp_path, line):
    path = tmp_path / "a.dict"
    path.write_text(f"a AH\n{line}\n")
    with pytest.raises(ValueError, match="line 2: must be a word and its phones"):
        lexicon.read(path)


def test_unreadable_files_are_named(tmp_path):
    with pytest.raises(ValueError, match=r"missing: must be .* \(there is no such file\)"):
        lexicon.read(tmp_path / "missing")


def test_letters_serve_as_phones():
    words = ["it's", "мы", "e\u0301e\u0323\u0301"]
    assert dict(lexicon.graphemic(words).pronunciations) == {
        "it's": (("i", "t", "s"),),
        "мы": (("м", "ы"),),
        "e\u0301e\u0323\u0301": (("e\u0301", "e\u0323\u0301"),),
    }
    with pytest.raises(ValueError, match=r'none empty, got \(\(\),\) for "\'"'):
        lexicon.graphemic(["'"])


def test_words_without_pronunciation_are_named():
    held = lexicon.graphemic(["a", "b", "c"])
    assert list(held.of(["c", "a", "c"]).pronunciations) == ["c", "a"]
    with pytest.raises(ValueError, match="but x, y are not; add pronunciations"):
        held.of(["a", "x", "y"])
    with pytest.raises(ValueError, match="but x is not"):
        held["x"]
    with pytest.raises(ValueError, match="and 16 more"):
        held.of([f"w{i}" for i in range(26)])


@pytest.mark.parametrize(
    ("pronunciations", "message"),
    [
        ({}, "must hold a word"),
        ({"a": ()}, "must hold different phone sequences"),
        ({"a": (("AH",), ("AH",))}, "must hold different phone sequences"),
        ({"a": (("AH", "SIL"),)}, "must not have the silence SIL"),
    ],
)
def test_pronunciations_are_checked(pronunciations, message):
    with pytest.raises(ValueError, match=message):
        Lexicon(pronunciations)


@pytest.mark.release
def test_cmu_dictionary_covers_english():
    cmu = lexicon.cmu()
    assert len(cmu) > 120_000
    assert len(cmu.phones) == 40
    assert cmu["a"] == (("AH",), ("EY",))
    assert cmu["mister"] == cmu["mr"]
    assert cmu["inc"][0] == ("IH", "NG", "K")


def test_missing_dictionary_names_the_remedy(monkeypatch):
    monkeypatch.setitem(sys.modules, "pocketsphinx", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install .*\[hybrid\]"):
        lexicon.cmu()
