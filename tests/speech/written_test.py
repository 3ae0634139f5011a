import numpy as np
import pytest
from hypothesis import given, strategies

import gossamer
from gossamer.speech import _written
from gossamer.speech.corpora import sentences
from gossamer.speech.corpora.corpus import PROMPTS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written", "first", "other"),
    [
        ("$25", "twenty five dollars", "twenty five dollars"),
        ("$1.50", "one dollar and fifty cents", "one fifty"),
        ("3,400", "three thousand four hundred", "three thousand four hundred"),
        ("1984", "nineteen eighty four", "one nine eight four"),
        ("0815", "zero eight one five", "oh eight one five"),
        ("105", "one hundred five", "a hundred and five"),
        ("2.5%", "two point five percent", "two point five percent"),
        ("21st", "twenty first", "twenty first"),
    ],
)
def test_readings(written, first, other):
    (_, _), (label, readings), _ = _written.split(f"Pay {written}. Now", "en")
    assert (label, readings[0]) == (written, first)
    assert other in readings


@pytest.mark.parametrize(
    ("language", "written", "said"),
    [
        ("en", "about 1,000 or 10000 men", "about one thousand or ten thousand men"),
        ("en", "the '80s and 1990s", "the eighties and nineteen nineties"),
        ("en", "$2bn, $0.99, $5 more", "two billion dollars ninety nine cents five dollars more"),
        ("en", "10:00 a.m. or 14:05", "ten a m or fourteen oh five"),
        ("en", "-5°, 5-10%", "minus five degrees five to ten percent"),
        ("en", "COVID-19 on May 5, 2005", "covid nineteen on may fifth two thousand five"),
        ("en", "24/7 3/4 1½", "twenty four seven three quarters one and a half"),
        # Keys and codes are said digit by digit.
        ("en", "Press 1, then dial 1234.", "press one then dial one two three four"),
        ("en", "007, 90210", "zero zero seven nine zero two one zero"),
        ("en", "555-0123", "five five five zero one two three"),
        ("de", "3,50 € oder 1 %", "drei euro fünfzig oder ein prozent"),
        ("de", "1.000 am 21. Mai um 10:30", "eintausend am 21 mai um 10 30"),
        ("fr", "2,25 % le 1er", "deux virgule vingt cinq pour cent le 1er"),
        ("ru", "25 лет", "25 лет"),
    ],
)
def test_the_likeliest_reading(language, written, said):
    assert _written.spell(written, language) == said


@given(strategies.text("0123456789 $€%.,:/-+'skm½(", max_size=30))
def test_any_numeral_becomes_words(text):
    for language in ("en", "de", "fr"):
        assert all(all(readings) for _, readings in _written.split(text, language))
    assert not _written.has_numerals(_written.spell(text, "en"))


@pytest.mark.slow
def test_manifests_data_sources_and_texts_have_the_same_targets(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    written, said = "Up 3.5%.", "up three point five percent"
    manifest = tmp_path / "list.tsv"
    manifest.write_text(f"audio\ttext\n{PROMPTS}/added.flac\t{written}\n")
    source = {"train": [{"speech": np.zeros(8000, np.float32), "text": written}]}
    for data in manifest, source:
        assert gossamer.speech.open_data(data, source_rate=8000).train.texts == (said,)
    (text := tmp_path / "text.txt").write_text(f"held out\n{written}\n")
    assert sentences.read_sentences([str(text)]).train == [said]


@pytest.mark.release
@pytest.mark.parametrize("model", ["english", "english-transducer"])
@pytest.mark.parametrize(
    ("written", "said"), [("$25", "20 5 dollars"), ("3,400", "3 thousand 4 hundred")]
)
def test_a_number_has_the_time_of_all_its_words(prompt, model, written, said):
    thanks, number = (
        prompt("auth-thankyou"),
        np.concatenate([prompt(f"digits/{x}") for x in said.split()]),
    )
    samples, text = (
        np.concatenate([thanks, number, thanks]),
        f"Thank you: {written} \u2014 thank you.",
    )
    words = gossamer.speech.load(model).align(samples, text, 8000).words
    assert [word.text for word in words] == ["thank", "you", written, "thank", "you"]
    bounds = np.cumsum([len(thanks), len(number)]) / 8000
    np.testing.assert_allclose(
        [words[2].start, words[2].end, words[3].start], bounds[[0, 1, 1]], atol=0.4
    )
