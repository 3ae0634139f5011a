"""A full disk, a locked cache and too little memory are told in one line, with the remedy."""

import errno
import os
import subprocess
import sys
import warnings

import pytest

from gossamer.cli import _messages, translate
from gossamer.cli.main import main


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (
            OSError(errno.ENOSPC, "No space left on device", "runs/a"),
            "runs/a: No space left on device; make room, and give the same command again.",
        ),
        (MemoryError(), "there is not enough memory; choose smaller sizes or batches."),
        (ValueError("no class \x1b[2J"), r"no class \x1b[2J"),
    ],
)
def test_errors_are_one_line(error, line, monkeypatch, capsys):
    def fail(_):
        raise error

    monkeypatch.setattr(translate, "main", fail)
    assert main(["translate"]) == 2
    assert capsys.readouterr().err == f"gossamer: {line}\n"


@pytest.mark.parametrize(
    ("module", "remedy"),
    [
        ("flax", "`pip check` lists what gossamer lacks."),
        ("fcntl", "this Python lacks"),
    ],
)
def test_a_missing_package_is_named_with_the_remedy(module, remedy):
    line = _messages.describe(ModuleNotFoundError(name=module))
    assert f"needs {module}" in line
    assert remedy in line


@pytest.mark.parametrize("module", ["gossamer.nothing", "jax.nothing"])
def test_a_module_that_an_installed_package_lacks_keeps_its_traceback(module):
    assert _messages.describe(ModuleNotFoundError(name=module)) is None


@pytest.mark.slow
def test_a_home_that_is_read_only_names_the_cache(tmp_path, monkeypatch, capsys):
    def mkdir(path, *others, make=os.mkdir, **options):
        if str(path).startswith(str(tmp_path)):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        make(path, *others, **options)

    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("GOSSAMER_CACHE", "XDG_CACHE_HOME", "TFDS_DATA_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "mkdir", mkdir)
    assert main(["evaluate", "hybrid"]) == 2
    assert "Read-only file system; set GOSSAMER_CACHE" in capsys.readouterr().err


def test_warnings_are_one_line(monkeypatch):
    monkeypatch.setattr(warnings, "formatwarning", _messages.format_warning)
    shown = warnings.formatwarning("a\x1b: is cut off.", UserWarning, "audio.py", 3)
    assert shown == "gossamer: warning: a\\x1b: is cut off.\n"


@pytest.mark.release
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs the full device of Linux")
def test_output_to_a_full_disk_is_one_line():
    code = "import sys; from gossamer.cli.main import main; sys.exit(main(['spins', '--list']))"
    with open("/dev/full", "w") as full:
        done = subprocess.run([sys.executable, "-c", code], stdout=full, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr.count(b"\n")) == (2, 1)
    assert b"No space left on device" in done.stderr
