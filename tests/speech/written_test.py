import numpy as np
import pytest
from hypothesis import given, strategies

import gossamer
from gossamer.core.files.table_rules import TableRules
from gossamer.speech import _written
from gossamer.speech.corpora import manifest_file, sentences
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.jobs import evaluation
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.text import has_numerals
from gossamer.speech.transcript import Transcript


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
    assert not has_numerals(_written.spell(text, "en"))


@pytest.mark.parametrize(
    ("written", "target"),
    [
        ("0, 7, 25 or 99.", "zero seven twenty five or ninety nine"),
        (
            "$25, $1, 5€, $5 million",
            "twenty five dollars one dollar five euros five million dollars",
        ),
        ("the 21st, 5 %", "the twenty first five percent"),
        ("COVID-19, a 25-year-old", "covid nineteen a twenty five year old"),
        ("R&D, C++, me@home", "r and d c plus plus me at home"),
        ("2+2=4", "two plus two = four"),
        ("x < 5 and y > 3", "x < five and y > three"),
        ("Press * or #.", "press * or #"),
        (">> *Very* good -- and/or Zoë's", "very good and or zoe's"),
        ("WELL (%HESITATION) I [NOISE] THINK %BCACK ++BREATH++ <unk> SO", "well i think so"),
        ("Call (555) 123-4567 (beep)", "call 555 123-4567"),
        ("On May 5, Jan. 5 or 5 June", "on may 5 jan 5 or 5 june"),
    ],
)
def test_a_target_spells_what_has_one_reading(written, target):
    assert _written.make_target(written, "en") == target


@pytest.mark.parametrize(
    ("language", "written"),
    [
        ("en", "4729 0815 07 105 1984 101st 1990s 401k"),
        ("en", "it costs 15500 dollars $1.50 $250 $5m 3,400 3.5% .5 -5 5-10"),
        ("en", "10:30 24/7 3/4 1/2/2020 1½ 10² 5'10"),
        ("es", "tengo 21 años hace 1 año 1,500 pesos"),
        ("pt", "tenho 16 anos"),
        ("de", "seit 1 jahr 12500 einwohner 3,50 € um 10:30"),
        ("nl", "geboren in 1984"),
        ("fr", "le 1er r&d 25 %"),
        ("zh", "2024年"),
    ],
)
def test_any_other_numeral_stays_as_written(language, written):
    assert _written.make_target(f"{written.upper()}.", language) == written


@given(strategies.text("0123456789 $€%.,:/-+='a½(", max_size=20))
def test_a_target_of_another_language_keeps_all_digits_and_symbols(text):
    kept = [character for character in text if character in "0123456789$€+=½"]
    target = _written.make_target(text.replace("%", " % "), "de")
    assert [character for character in target if character in "0123456789$€+=½"] == kept


@pytest.mark.parametrize(
    ("rules", "target"),
    [
        (TableRules.V0_11, "r d hesitation two five one nine eight four"),
        (TableRules.V0_12, "r d hesitation twenty five dollars nineteen eighty four"),
        (TableRules.V0_13, "r and d twenty five dollars 1984 555"),
    ],
)
def test_a_run_keeps_the_targets_of_its_release(rules, target):
    assert manifest_file.make_target("R&D %HESITATION $25, 1984 (555)", "en", rules) == target


@pytest.mark.slow
def test_codes_are_trained_as_written_or_refused_by_their_row(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    manifest = tmp_path / "codes.tsv"
    manifest.write_text(f"audio\ttext\n{PROMPTS}/added.flac\t25\n{PROMPTS}/added.flac\t4729\n")
    source = {"train": [{"speech": np.zeros(8000), "text": text} for text in ("25", "4729")]}
    for data, row in (manifest, "line 3"), (source, "example 1"):
        corpus = gossamer.speech.open_data(data, source_rate=8000)
        assert corpus.train.texts == ("twenty five", "4729")
        with pytest.raises(ValueError, match=f"{row}.*'4729'; write it in words"):
            gossamer.speech.open_data(data, source_rate=8000, vocabulary=" efintvwy")


@pytest.mark.slow
def test_manifests_data_sources_and_texts_have_the_same_targets(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    written, said = "R&D %HESITATION up 3.5%, by $25.", "r and d up 3.5% by twenty five dollars"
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("language", "written", "heard"),
    [
        ("en", "In 1984, 3.5%.", "in nineteen eighty four three point five percent"),
        ("en", "In 1984, 3.5%.", "In 1984, 3.5%."),
        ("de", "Für 25 €", "für fünfundzwanzig euro"),
    ],
)
def test_a_corpus_is_scored_in_words_and_in_digits(language, written, heard):
    source = {"test": [{"speech": np.full(8000, 0.1), "text": written}]}
    corpus = gossamer.speech.open_data(source, source_rate=8000, language=language)
    result = Result([Transcript(heard, [], 0.0)], [])
    engine = Engine(8000, 10.0, lambda pieces, nbest: [result] * len(pieces))
    assert evaluation.evaluate_engine(engine, corpus.test, vad=False).errors.rate == 0
