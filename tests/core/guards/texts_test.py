"""Text is shown, not obeyed, and comes back from a table as it was."""

import csv
import json
import os

import hypothesis
import pytest
from hypothesis import strategies as st

from gossamer.core.files import table_file, text_table, whole_file
from gossamer.core.guards import texts

ESCAPES = "\x1b]0;title\x07\x1b[2J\x9b31m\rover"


def test_control_characters_are_spelled_out(capsys):
    texts.show(f"{ESCAPES}\tü\n" + os.fsdecode(b"caf\xe9"))
    assert capsys.readouterr().out == "\\x1b]0;title\\x07\\x1b[2J\\x9b31m\\rover\tü\ncaf\\xe9\n"
    assert text_table.align([["a\tb\nc\x1b", "d"]]) == r"a\tb\nc\x1b  d"


def test_json_holds_the_text_and_nothing_that_acts():
    line = texts.as_json([ESCAPES, "ü\udce9"])
    assert line.isprintable()
    assert json.loads(line) == [ESCAPES, "ü\udce9"]


@pytest.mark.parametrize("name", ["a b", "a\tb", "a\nb", ";;a", "a\x1b"])
def test_a_name_is_one_field_and_no_comment(name):
    word = texts.one_word(name)
    assert word.split() == [word]
    assert word.isprintable()
    assert not word.startswith(";;")


@pytest.mark.slow
@pytest.mark.parametrize("separator", ",\t")
def test_cells_are_no_formulas_and_come_back(tmp_path, separator):
    cell = st.text("=+-@'\"\t\r\n,; 1a", min_size=1).filter(lambda text: text == text.strip())

    @hypothesis.settings(database=None, derandomize=True)
    @hypothesis.given(st.lists(st.tuples(cell, cell), min_size=1, max_size=3))
    @hypothesis.example([("=1+1", "@SUM(1)"), ("'=1", "+1"), ("-1", "- a")])
    @hypothesis.example([("1\t1\n1", "1"), ("1\t\n1", "1")])  # Each line looks like a row.
    def check(rows):
        whole_file.write_table(tmp_path / "a", [("text", "label"), *rows], separator=separator)
        with open(tmp_path / "a", newline="") as file:
            for written in (each for row in csv.reader(file, delimiter=separator) for each in row):
                assert written[0] not in "=+-@" or (written[0] == "-" and written[1:].isdigit())
        found = table_file.read(tmp_path / "a", ["text", "label"])
        assert [(cells["text"], cells["label"]) for _, cells in found] == rows

    check()
