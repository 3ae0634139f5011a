import json

import pytest

from gossamer.speech.config import hybrid_folder
from gossamer.speech.graphs import lexicon, pronunciations

DICTIONARY = """garage G AA ZH
garage(2) G AA JH
asia EY ZH AH
asia(2) EY SH AH
beige B EY ZH
beige(2) B EY JH
vision V IH ZH AH N
job JH AA B
toy T OY
"""


@pytest.fixture
def folder(tmp_path):
    """What a run says of its pronunciations."""
    (tmp_path / "words.dict").write_text(DICTIONARY)
    config = {"lexicon": str(tmp_path / "words.dict")}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / hybrid_folder.LEXICON).write_text("job JH AA B\n")
    return tmp_path


def test_phones_of_the_corpus_stay(folder):
    assert pronunciations.of_run(folder, None, ["job"])["job"] == (("JH", "AA", "B"),)


def test_a_numeral_or_a_symbol_is_pronounced_in_its_usual_readings(tmp_path):
    words = ["oh", "zero", "seven", "number", "pound", "hash", "hashtag", "sharp"]
    lines = [f"{word} {' '.join(word.upper())}" for word in words]
    (path := tmp_path / "words.dict").write_text("\n".join([*lines, "401k F O K"]))
    found = pronunciations.load(str(path), ["07", "#", "401k"])
    assert ["".join(phones) for phones in found["07"]] == ["ZEROSEVEN", "OHSEVEN", "SEVEN"]
    assert tuple("POUND") in found["#"]
    assert found["401k"] == (("F", "O", "K"),)
    lexicon.write(path, found)
    assert lexicon.read(path, language=None) == found


def test_a_phone_that_is_lacking_borrows_the_one_that_takes_its_place(folder):
    found = pronunciations.of_run(folder, None, ["vision", "beige", "toy"])
    assert found["vision"] == (("V", "IH", "JH", "AH", "N"),)
    assert found["beige"] == (("B", "EY", "JH"),)  # both variants are now the same
    assert found["toy"] == (("T", "OY"),)  # no other pronunciation tells
    named = pronunciations.of_run(folder, str(folder / "words.dict"), ["vision"])
    assert named["vision"] == found["vision"]


def test_a_new_recognizer_has_all_phones(folder):
    found = pronunciations.load(str(folder / "words.dict"), ["vision", "beige"])
    assert found["vision"] == (("V", "IH", "ZH", "AH", "N"),)
    assert len(found["beige"]) == 2


def test_words_are_spelled_in_the_language_of_the_run(folder):
    (folder / "words.dict").write_text("schön SH OE N\nschon SH O N\n", encoding="utf-8")
    (folder / hybrid_folder.LEXICON).write_text("größe G R OE S\nnoch N O SH\n", encoding="utf-8")
    config = {"lexicon": str(folder / "words.dict"), "data": {"language": "de"}}
    (folder / "config.json").write_text(json.dumps(config))
    found = pronunciations.of_run(folder, None, ["schön", "größe"])
    assert dict(found.pronunciations) == {
        "schön": (("SH", "OE", "N"),),
        "größe": (("G", "R", "OE", "S"),),
    }
