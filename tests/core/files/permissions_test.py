"""Private stays private: files that are written again, their drafts, and the cache."""

import os
import stat
from importlib.resources import files
from unittest import mock

import pytest

from gossamer.core.files import (
    cache_entries,
    cache_kinds,
    caching,
    record_folder,
    whole_file,
    whole_folder,
)
from gossamer.speech.corpora import corpus

pytestmark = pytest.mark.skipif(os.name == "nt", reason="Windows has no such modes.")


@pytest.fixture(autouse=True)
def usual_umask():
    former = os.umask(0o022)
    yield
    os.umask(former)


def read_mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def make_file(path, mode):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("old")
    path.chmod(mode)
    return path


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o664, 0o400, 0o755], ids=oct)
def test_a_file_keeps_its_mode_also_on_the_draft(tmp_path, mode):
    path = make_file(tmp_path / "talk.srt", mode)
    with whole_file.draft(path) as part:
        assert read_mode(part) == mode | stat.S_IWUSR
        part.write_text("new")
    assert (path.read_text(), read_mode(path)) == ("new", mode)


def test_a_file_that_is_made_private_during_a_write_stays_private(tmp_path):
    path = make_file(tmp_path / "talk.srt", 0o644)
    with whole_file.draft(path):
        path.chmod(0o600)
    assert read_mode(path) == 0o600


@pytest.mark.skipif(os.name == "nt" or os.geteuid() != 0, reason="Only root may give files away.")
def test_a_file_keeps_its_owner_and_group_or_else_grants_the_new_group_nothing(tmp_path):
    path = make_file(tmp_path / "talk.srt", 0o640)
    os.chown(path, 1234, 5678)
    whole_file.write_text(path, "new")
    assert (path.stat().st_uid, path.stat().st_gid, read_mode(path)) == (1234, 5678, 0o640)
    with mock.patch("os.chown", side_effect=PermissionError):
        whole_file.write_text(path, "newer")
    assert read_mode(path) == 0o600


@pytest.mark.parametrize("mode", [0o700, 0o755], ids=oct)
def test_a_folder_and_its_files_keep_their_modes(tmp_path, mode):
    path = tmp_path / "model"
    weights = make_file(path / "inner/weights", 0o600)
    path.chmod(mode)
    with whole_folder.draft(path) as part:
        make_file(part / "inner/weights", 0o644)
        make_file(part / "added", 0o644)
        assert read_mode(part) == 0o700
    assert [read_mode(x) for x in (path, weights, path / "added")] == [mode, 0o600, 0o644]


def test_a_new_folder_follows_the_umask(tmp_path):
    with whole_folder.draft(tmp_path / "model"):
        pass
    assert read_mode(tmp_path / "model") == 0o755


@pytest.mark.slow
def test_the_cached_copy_of_recordings_is_private(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("TFDS_DATA_DIR", raising=False)
    recording = files("gossamer.speech") / "prompts/agent-pass.flac"
    (tmp_path / "calls.tsv").write_text(f"audio\ttext\tsplit\n{recording}\ta secret\ttrain\n")
    corpus.manifest(tmp_path / "calls.tsv")
    (entry,) = (tmp_path / "cache").iterdir()
    assert list(entry.rglob("*.array_record*"))
    assert read_mode(entry) == read_mode(entry.parent) == 0o700


def make_open_entry(root):
    """Returns an entry as release 0.10.0 left it."""
    cache_entries.claim(root / "texts/reviews", cache_kinds.PREPARED)
    for folder in root, root / "texts", root / "texts/reviews":
        folder.chmod(0o755)
    return root / "texts/reviews"


def test_an_existing_default_cache_becomes_private(tmp_path, monkeypatch):
    monkeypatch.delenv("GOSSAMER_CACHE", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    make_file(tmp_path / "gossamer/unmarked/recordings", 0o644)
    assert read_mode(caching.cache_dir()) == 0o700


@pytest.mark.parametrize(
    ("users_file", "mode", "expected"),
    [(None, 0o755, 0o700), ("site/index.html", 0o755, 0o755), (None, 0o1777, 0o1777)],
)
def test_a_named_cache_becomes_private_but_not_what_shares_its_folder(
    tmp_path, monkeypatch, users_file, mode, expected
):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    entry = make_open_entry(tmp_path)
    if users_file:
        make_file(tmp_path / users_file, 0o644)
    tmp_path.chmod(mode)
    assert (read_mode(caching.cache_dir()), read_mode(entry)) == (expected, 0o700)
    assert not users_file or read_mode(tmp_path / "site") == 0o755


def test_prepared_data_outside_the_cache_become_private_when_they_are_read(tmp_path):
    for _ in range(2):
        record_folder.store("calls", lambda *_: iter([{"text": "a secret"}]), tmp_path)
        assert read_mode(tmp_path / "calls") == 0o700
        (tmp_path / "calls").chmod(0o755)
