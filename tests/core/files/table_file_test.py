"""Tables as programs and people save them: one result, or one message."""

import csv
import io

import pytest

from gossamer.core.files import table_file

ROWS = [["Stop, he said; now", "a"], ['"Yes" and "no"', "b"], ["café\tor tea", "a"]]


def as_csv(separator, **options):
    text = io.StringIO()
    csv.writer(text, delimiter=separator, **options).writerows([["Text", " LABEL"], *ROWS])
    return text.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("separator", ["\t", ",", ";"])
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_tables_of_spreadsheets(tmp_path, encoding, separator, quoting):
    path = tmp_path / "a.csv"
    path.write_bytes(as_csv(separator, quoting=quoting).encode(encoding))
    lines = table_file.read(path, ["text", "label"])
    assert [[line.cells["text"], line.cells["label"]] for line in lines] == ROWS
    assert [line.number for line in lines] == [2, 3, 4]


def test_quotation_marks_in_texts_stay(tmp_path):
    path = tmp_path / "a.tsv"
    path.write_text('text\tlabel\n"I came\ta\n"I saw" he said\tb\nI won"\ta\n"All"\tb\n')
    texts = [line.cells["text"] for line in table_file.read(path, ["text", "label"])]
    assert texts == ['"I came', '"I saw" he said', 'I won"', "All"]


def read_texts(path, content):
    path.write_text(content)
    return [line.cells["text"] for line in table_file.read(path, ["text"])]


@pytest.mark.parametrize("more", ["", "# a comment\n", 'a surplus 5" tab\tb\t\n'])
def test_lines_that_may_be_one_row_or_two_are_refused_and_both_remedies_work(tmp_path, more):
    path = tmp_path / "a.tsv"
    with pytest.raises(ValueError, match=r"line 2: .*one row or several.*header.*twice"):
        read_texts(path, f'text\tlabel\n"I came\ta\nI won"\tb\n{more}')
    one_row = read_texts(path, f'"text"\t"label"\n"I came\ta\nI won"\tb\n{more}')
    assert one_row[0] == "I came\ta\nI won"
    two_rows = read_texts(path, f'text\tlabel\n"""I came"\ta\nI won"\tb\n{more}')
    assert two_rows[:2] == ['"I came', 'I won"']


@pytest.mark.parametrize(
    ("content", "texts"),
    [
        ('text\n"one\ntwo"\nthree, four\n', ["one\ntwo", "three, four"]),
        ('text\n"one\nsaid "two"\n', ['"one', 'said "two"']),
        ('label\ttext\na\t"one\n"\n', ["one"]),
        ('label\ttext\na\t"one\n""\n\ttwo"\n', ['one\n"\n\ttwo']),
        ('text\tlabel\n"a\tb\nc"\td\n"e\nf"\tg\n', ["a\tb\nc", "e\nf"]),
        ('text\tlabel\n"a\tb\nc"\td\na 5" disk\te\n', ['"a', 'c"', 'a 5" disk']),
        ('label\ttext\na\t"one\nb"\ttwo\n', ['"one', "two"]),
    ],
)
def test_the_rest_of_a_table_shows_whether_quotes_enclose_line_breaks(tmp_path, content, texts):
    assert read_texts(tmp_path / "a", content) == texts


def test_texts_may_be_long(tmp_path):
    path, long = tmp_path / "a.csv", "many, words " * 20_000
    path.write_text(f'text,label\n"{long}",a\n')
    assert table_file.read(path, ["text"])[0].cells == {"text": long.strip(), "label": "a"}


def test_line_breaks_in_quotes_and_blank_lines(tmp_path):
    path = tmp_path / "a.tsv"
    path.write_text('text\tlabel\n\n"one\ntwo"\ta\n  \nthree\tb\n\t\n')
    found = table_file.read(path, ["text"])
    assert found == [(3, {"text": "one\ntwo", "label": "a"}), (6, {"text": "three", "label": "b"})]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "header must name the columns text, label.*; text, label is not among"),
        (b"good,pos\nbad,neg\n", "the table needs a header above it"),
        (b"words,label\na,b\n", r"text is not among \['words', 'label'\]"),
        (
            b"text,label\na,b\nc,d,e\nf\n",
            "line 3 has 3 cells, the header 2; line 4 has 1 cells",
        ),
        (b"text,label\n" + b"a\n" * 9, "line 6 has 1 cells, .*; and 4 more lines"),
        (b'text,label\n"a" b,c\n', "line 2: has a quotation mark within a cell"),
        (
            "text,label\nпить,b\nжить,b\na,b\n".encode("cp1251"),
            "line 2 is not UTF-8; line 3 is not UTF-8; save",
        ),
        ("text\ncafé".encode("utf-16")[:-1], "is damaged or cut off"),
    ],
)
def test_what_is_no_table_gets_one_line(tmp_path, content, message):
    path = tmp_path / "a.csv"
    path.write_bytes(content)
    with pytest.raises(ValueError, match=rf"a\.csv.*{message}") as caught:
        table_file.read(path, ["text", "label"])
    assert "\n" not in str(caught.value)
