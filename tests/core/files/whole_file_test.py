"""A file is there whole, or as it was before."""

import errno
import os

import pytest

from gossamer.core.files import whole_file


def test_text_and_bytes_replace_what_was_there(tmp_path):
    path = tmp_path / "a.txt"
    whole_file.write_text(path, "ä")
    assert path.read_bytes() == "ä".encode()
    whole_file.write_bytes(path, b"\x00")
    assert path.read_bytes() == b"\x00"
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("error", [OSError("disk full"), KeyboardInterrupt()])
def test_what_fails_leaves_the_old_file_and_nothing_else(tmp_path, error):
    path = tmp_path / "a.txt"
    path.write_text("old")
    with pytest.raises(type(error)), whole_file.draft(path) as part:  # noqa: PT012
        part.write_text("half")
        assert path.read_text() == "old"
        raise error
    assert path.read_text() == "old"
    assert list(tmp_path.iterdir()) == [path]


def test_a_block_that_fails_before_it_writes(tmp_path):
    with pytest.raises(ValueError, match="early"), whole_file.draft(tmp_path / "a"):
        raise ValueError("early")
    assert not list(tmp_path.iterdir())


def test_a_missing_folder_is_named(tmp_path):
    with pytest.raises(FileNotFoundError, match="nowhere"):
        whole_file.write_text(tmp_path / "nowhere/a", "")


def test_reasons_do_not_name_the_file_again(tmp_path):
    (tmp_path / "binary").write_bytes(b"\xff")
    reasons = []
    for path in (tmp_path / "missing", tmp_path, tmp_path / "binary"):
        try:
            path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            reasons.append(whole_file.reason(error))
    assert reasons[:2] == ["there is no such file", "Is a directory"]
    assert "codec can't decode" in reasons[2]


def test_tables_have_six_digits(tmp_path):
    whole_file.write_table(tmp_path / "a.csv", [["name", "x"], ["a,b", 1 / 3], ["c", 20]])
    assert (tmp_path / "a.csv").read_text() == 'name,x\n"a,b",0.333333\nc,20\n'


def test_others_may_read_what_a_writer_kept_to_itself(tmp_path):
    (tmp_path / "usual").touch()
    with whole_file.draft(tmp_path / "a") as part:
        part.write_text("a")
        part.chmod(0o600)
    assert (tmp_path / "a").stat().st_mode == (tmp_path / "usual").stat().st_mode


def test_long_names_and_links_are_written_and_devices_stay(tmp_path):
    target, link, pipe = tmp_path / ("a" * 255), tmp_path / "link", tmp_path / "pipe"
    link.symlink_to(target)
    whole_file.write_text(link, "text")
    assert (link.is_symlink(), target.read_text()) == (True, "text")
    os.mkfifo(pipe)
    with pytest.raises(FileExistsError, match="no ordinary file"):
        whole_file.write_text(pipe, "text")


def test_errors_of_the_disk_name_the_file_not_its_draft(tmp_path):
    with (
        pytest.raises(OSError, match=r"No space: '.*/a\.txt'"),
        whole_file.draft(tmp_path / "a.txt"),
    ):
        raise OSError(errno.ENOSPC, "No space")
