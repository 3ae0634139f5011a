"""Lines of a table, and what makes a file none."""

import pytest

from gossamer.language.texts import corpora, table


def test_lines_have_their_cells_and_a_split(tmp_path):
    path = tmp_path / "a.tsv"
    path.write_text("\ufeffb\ta\tsplit\n two \tone\tdev\nfour\tthree\t\n", encoding="utf-8")
    first, second = table.read(path, ("a", "b"))
    assert first == (2, ("one", "two"), "dev")
    assert second == (3, ("three", "four"), corpora.assign_split("three"))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"a\tb\none\t\n", "line 2 has no b"),
        (
            b"a\tb\tsplit\none\ttwo\tspare\n",
            "line 2 has the split 'spare', .*one of train, dev",
        ),
        (b"\xff", "line 1 is not UTF-8"),
    ],
)
def test_refusals(tmp_path, content, message):
    path = tmp_path / "a.tsv"
    path.write_bytes(content)
    with pytest.raises(ValueError, match=rf"a\.tsv.*{message}"):
        table.read(path, ("a", "b"))


def test_soft_hyphens_and_no_break_spaces_make_no_other_text_or_label(tmp_path):
    (tmp_path / "a.csv").write_text("text,label\nwon\xadder\xadful,very\xa0good\n", "utf-8")
    assert table.read(tmp_path / "a.csv", ["text", "label"])[0].cells == ("wonderful", "very good")
