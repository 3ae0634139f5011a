import hashlib
import os
from pathlib import Path

import pytest

from gossamer.core.files import caching
from gossamer.core.files.data_folder import cache_dir


@pytest.mark.parametrize(
    ("own", "of_all_programs", "expected"),
    [
        ("/own", "/xdg", "/own"),
        ("", "/xdg", "/xdg/gossamer"),
        ("", "relative", "~/.cache/gossamer"),
        ("", "", "~/.cache/gossamer"),
    ],
)
def test_the_folder_follows_the_environment(monkeypatch, own, of_all_programs, expected):
    monkeypatch.setenv("GOSSAMER_CACHE", own)
    monkeypatch.setenv("XDG_CACHE_HOME", of_all_programs)
    assert cache_dir() == Path(expected).expanduser()


def test_a_remembered_digest_ends_with_a_change_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(caching, "_REMEMBERED_BYTES", 0)
    monkeypatch.setattr(caching, "_SETTLED_SECONDS", -1)
    path = tmp_path / "weights"
    for content in (b"first", b"second"):
        path.write_bytes(content)
        os.utime(path, (0, 0))
        assert caching.digest_file(path) == hashlib.sha256(content).hexdigest()
    monkeypatch.delattr(hashlib, "file_digest")
    assert caching.digest_file(path) == hashlib.sha256(b"second").hexdigest()
