import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.core.files import caching
from gossamer.core.files.data_folder import cache_dir

HOLD = """
import pathlib, sys
from gossamer.core.files import caching
with caching.one_at_a_time(pathlib.Path(sys.argv[1])):
    print("at work", flush=True)
    input()
"""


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


def test_the_work_of_a_killed_process_is_taken_over(tmp_path):
    command = [sys.executable, "-c", HOLD, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"at work\n"
        assert caching.is_busy(tmp_path)
        worker.kill()
        with caching.one_at_a_time(tmp_path):
            assert worker.wait() != 0
    assert not caching.is_busy(tmp_path)
