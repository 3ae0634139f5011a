"""A folder is there whole, or as it was before."""

import pytest

from gossamer.core.files import whole_folder


def test_a_folder_takes_the_place_of_another(tmp_path):
    path = tmp_path / "a"
    for name in ("x", "y"):
        with whole_folder.draft(path) as part:
            (part / name).write_text(name)
        assert [each.name for each in path.iterdir()] == [name]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("error", [OSError("disk full"), KeyboardInterrupt()])
def test_what_fails_leaves_the_old_folder_and_nothing_else(tmp_path, error):
    path = tmp_path / "a"
    path.mkdir()
    (path / "old").touch()
    with pytest.raises(type(error)), whole_folder.draft(path) as part:  # noqa: PT012
        (part / "new").touch()
        raise error
    assert [each.name for each in path.iterdir()] == ["old"]
    assert list(tmp_path.iterdir()) == [path]


def test_neighbors_are_left_alone(tmp_path):
    for name in ("small", "small.former", "small.partial"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "notes.txt").touch()
    with whole_folder.draft(tmp_path / "small"):
        pass
    assert len(list(tmp_path.glob("*/notes.txt"))) == 2


def test_what_a_user_has_added_can_be_kept(tmp_path):
    (tmp_path / "model/.git").mkdir(parents=True)
    (tmp_path / "model/weights").write_text("old")
    with whole_folder.draft(tmp_path / "model", keeps_others=True) as part:
        (part / "weights").write_text("new")
    assert sorted(path.name for path in tmp_path.rglob("*")) == [".git", "model", "weights"]
    assert (tmp_path / "model/weights").read_text() == "new"


@pytest.mark.parametrize("litter", [None, ".DS_Store", "._model", "Thumbs.db"])
def test_an_export_may_replace_a_folder_that_holds_nothing_of_the_users(litter, tmp_path):
    if litter:
        (tmp_path / litter).write_bytes(b"\0")
    whole_folder.check_export(tmp_path, (), overwrite=False)
    (tmp_path / "model").touch()
    whole_folder.check_export(tmp_path, ["model"], overwrite=True)
    (tmp_path / ".notes").touch()
    with pytest.raises(ValueError, match=r"\(\.notes\)"):
        whole_folder.check_export(tmp_path, ["model"], overwrite=True)


def test_an_export_does_not_replace_the_working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="working folder"):
        whole_folder.check_export(tmp_path, (), overwrite=True)
