"""A text file gives the letters that were written, or an error with the remedy."""

import pytest

from gossamer.core.files.text_file import read_text

FORMS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]


@pytest.fixture
def read(tmp_path):
    def read(content):
        (tmp_path / "a.txt").write_bytes(content)
        return read_text(tmp_path / "a.txt")

    return read


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("form", FORMS)
def test_unicode_is_read_in_all_its_forms(read, form, mark):
    text = "Grüße, 世界 🎉\nRīga\n"
    assert read((mark + text).encode(form)) == text


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1252", "Grüße aus Köln"),
        ("cp1257", "Rīga ir skaista"),
        ("iso8859_2", "Są świetne"),
        ("mac_roman", "Sehr schön"),
        ("cp932", "こんにちは"),
    ],
)
def test_a_code_page_is_refused(read, encoding, text):
    with pytest.raises(ValueError, match=r"a\.txt: line 2 is not UTF-8; save the file as UTF-8"):
        read(f"plain\n{text}\n".encode(encoding))


@pytest.mark.parametrize("form", FORMS[1:])
@pytest.mark.parametrize("text", ["жди\nиди\n", "一下\n"])  # as UTF-16-LE, 一 begins with a zero
def test_other_scripts_without_a_mark_are_never_read_as_other_letters(read, form, text):
    with pytest.raises(ValueError, match="without a byte-order mark; save the file as UTF-8"):
        read(text.encode(form))


def test_a_stray_zero_in_a_scraped_text_stays(read):
    assert read(b"text\nbro\0ken\n") == "text\nbro\0ken\n"
