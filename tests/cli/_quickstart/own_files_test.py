import pytest

from gossamer.cli._quickstart import own_files
from gossamer.core.files import whole_file


def test_own_files_are_replaced_and_others_stay(tmp_path):
    (tmp_path / "notes").write_text("mine")
    own_files.write(tmp_path, {"page": b"first"})
    own_files.write(tmp_path, {"page": b"second"})
    assert (tmp_path / "page").read_text() == "second"
    assert (tmp_path / "notes").read_text() == "mine"


@pytest.mark.parametrize("kind", ["foreign", "edited", "folder", "link"])
def test_nothing_is_written_if_a_name_is_the_users(kind, tmp_path):
    page = tmp_path / "page"
    if kind == "edited":
        own_files.write(tmp_path, {"page": b"first"})
    if kind == "folder":
        page.mkdir()
    elif kind == "link":
        page.symlink_to(tmp_path / "elsewhere")
    else:
        page.write_text("mine")
    before = {path: path.is_file() and path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(ValueError, match="page would be overwritten"):
        own_files.write(tmp_path, {"weights": b"new", "page": b"new"})
    assert {path: path.is_file() and path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_file_is_no_folder(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ValueError, match="is a file; give `--run` a folder"):
        own_files.check(tmp_path / "file", ["page"])


def test_an_interruption_leaves_a_folder_that_is_taken_again(tmp_path, monkeypatch):
    own_files.write(tmp_path, {"weights": b"first", "page": b"first"})
    write_bytes = whole_file.write_bytes

    def write_one(path, content):
        write_bytes(path, content)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(whole_file, "write_bytes", write_one)
        with pytest.raises(KeyboardInterrupt):
            own_files.write(tmp_path, {"weights": b"second", "page": b"second"})
    own_files.write(tmp_path, {"weights": b"third", "page": b"third"})
    assert (tmp_path / "page").read_text() == "third"
