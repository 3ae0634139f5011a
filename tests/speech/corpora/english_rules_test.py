"""English rules change no other language silently, and a manifest can state its languages."""

import pytest

from gossamer.speech.corpora import manifest_file, sentences

from ... import logs


def write_manifest(folder, *rows):
    """Writes rows of a text and its language, which may be empty."""
    lines = ["audio\ttext\tlanguage", *(f"x.wav\t{text}\t{language}" for text, language in rows)]
    (folder / "a.tsv").write_text("\n".join(lines), encoding="utf-8")
    return folder / "a.tsv"


def read_texts(path, language="en", **options):
    return [
        row.text for row in manifest_file.read(path, language=language, split_seed=0, **options)
    ]


@pytest.mark.parametrize("text", ["так", "ત્રણ"])
def test_an_emptied_text_names_the_option(tmp_path, text):
    path = write_manifest(tmp_path, (text, ""))
    with pytest.raises(manifest_file.ManifestError, match=r"line 2: .*English rules.*`--language`"):
        read_texts(path)
    with logs.logs_nothing():
        assert read_texts(path, "other") == [text]


@pytest.mark.parametrize(
    ("text", "stated_language", "result"),
    [("schön", "", "schon"), ("ok так", "", "ok"), ("Gleis 3", "de", "gleis three")],
)
def test_a_changed_text_names_the_option(tmp_path, text, stated_language, result):
    path = write_manifest(tmp_path, ("yes", ""), (text, stated_language))
    with logs.logs(r"English rules change the text of line 3, .*`--language`"):
        assert read_texts(path) == ["yes", result]


def test_english_gives_no_notice(tmp_path):
    punctuated = "\u201cIt\u2019s 5\u201d \u2013 I\u02bcm sure\u2026 [bruit é]"
    path = write_manifest(tmp_path, (punctuated, ""), ("café", "en-US"))
    with logs.logs_nothing():
        assert read_texts(path) == ["it's five i'm sure", "cafe"]


@pytest.mark.parametrize(
    ("rows", "language", "texts"),
    [
        ([("Café 2", "")], None, ["cafe two"]),
        ([("Café 2", "en-GB"), ("3", "")], "en", ["cafe two", "three"]),
        ([("Schön", "German"), ("Maße 3", "")], "de", ["schön", "maße 3"]),
        ([("так", "uk"), ("Café 2", "en"), ("Schön", "")], "mul", ["так", "cafe two", "schön"]),
    ],
)
def test_the_column_decides_by_default(tmp_path, rows, language, texts):
    path = write_manifest(tmp_path, *rows)
    assert manifest_file.find_language(path) == language
    assert read_texts(path, None) == texts


def test_sentences_for_a_language_model_name_the_option(tmp_path):
    path = tmp_path / "text.txt"
    path.write_text("gut\nsehr schön\n", encoding="utf-8")
    with logs.logs("line 2, such as 'schön' to 'schon'.*`--language`"):
        sentences.read_sentences([str(path)])
    with logs.logs_nothing():
        sentences.read_sentences([str(path)], language="de")
