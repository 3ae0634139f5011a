# ruff: noqa: RUF001
"""Texts in the code pages of their countries: read as they were written, or not at all."""

import pytest

from gossamer.core.files import code_pages, table_file


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "text"),
    [
        ("cp1252", "Grüße aus Köln – „schön“"),
        ("cp1252", "Hélène a déjà été là, ça va très bien"),
        ("cp1252", "¿Dónde está el niño?"),
        ("cp1252", "It’s Renée’s café"),
        ("cp1250", "Zażółć gęślą jaźń"),
        ("cp1250", "Příliš žluťoučký kůň úpěl ďábelské ódy"),
        ("cp1254", "Pijamalı hasta yağız şoföre çabucak güvendi"),
    ],
)
def test_languages_in_their_code_pages(page, text):
    assert code_pages.decode(text.encode(page)) in [(text, page), (text, "cp1252")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "text"),
    [
        ("cp1251", "да нет привет"),
        ("koi8-r", "да нет привет"),
        ("cp1253", "καλημέρα"),
        ("cp1257", "ačiū, labą dieną, šeši"),
        ("cp850", "Mädchen, schön"),
        ("mac-roman", "Mädchen, schön, Renée"),
        ("cp1252", "Søren"),  # or Sřren
        ("cp932", "こんにちは"),
    ],
)
def test_what_may_be_another_text_is_not_read(page, text):
    assert code_pages.decode(text.encode(page)) is None


def test_tables_name_the_code_page(tmp_path, capsys):
    path = tmp_path / "a.csv"
    path.write_bytes("text\nhello\nschöne Grüße\n".encode("cp1252"))
    assert table_file.read(path, ["text"])[1].cells == {"text": "schöne Grüße"}
    assert "a.csv: is not UTF-8; read as Windows-1252, as in 'schöne'" in capsys.readouterr().err
