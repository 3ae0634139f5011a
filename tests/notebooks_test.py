"""Every notebook runs from top to bottom, as it stands."""

import importlib.metadata
import importlib.util
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from unittest import mock

import pytest

from gossamer.core.models import hub

pytestmark = pytest.mark.checkout

FOLDER = Path(__file__).parents[1] / "notebooks"
NOTEBOOKS = sorted(FOLDER.glob("*.ipynb"))
WHISPER = FOLDER / "whisper.ipynb"  # which `speech/whisper_notebook_test` runs

DOWNLOADS = {
    "four_bits": ("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"),
    "whisper": ("openai/whisper-tiny", "model.safetensors"),
}
LONG_LOOPS = {"first_steps", "spins", "whisper"}  # worth the time of compiling optimized code


def read_code(path):
    """The code cells as one script, in which a shell runs the lines that begin with "!"."""
    cells = json.loads(path.read_text())["cells"]
    lines = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    lines = re.sub(r"(?m)^( *)%.*", r"\1pass", lines)
    in_shell = "import subprocess; subprocess.run({!r}, shell=True, check=True)"
    return re.sub(r"(?m)^!(.*)", lambda line: in_shell.format(line[1]), lines)


def test_there_are_notebooks():
    assert NOTEBOOKS


def read_first_cell(path):
    cells = json.loads(path.read_text())["cells"]
    return next("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")


def test_first_cells_differ_only_in_extras_that_exist():
    cells, with_extra = list(map(read_first_cell, NOTEBOOKS)), r'EXTRAS = "\[(\w+)\]"'
    assert len({re.sub(with_extra, 'EXTRAS = ""', cell) for cell in cells}) == 1
    extras = set(re.findall(with_extra, "".join(cells)))
    project = tomllib.loads((FOLDER.parent / "pyproject.toml").read_text())["project"]
    assert extras <= set(project["optional-dependencies"])


def uninstall(monkeypatch, importable):
    """Hides gossamer's distribution, and all modules but one."""
    monkeypatch.setattr(importlib.metadata, "distributions", lambda name: iter(()))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: name == importable)


@pytest.mark.parametrize(
    ("plugin", "extra"), [(None, "cpu"), ("jax_cuda12_plugin", "cuda12"), ("libtpu", "tpu")]
)
def test_the_first_cell_installs_what_the_runtime_needs(
    plugin, extra, tmp_path, monkeypatch, capsys
):
    """pip is a stand-in here; `colab_test` runs the real one."""
    cell, pip = read_first_cell(WHISPER), mock.Mock()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(subprocess, "run", pip)
    exec(cell, {})  # gossamer is installed
    uninstall(monkeypatch, plugin)
    with pytest.raises(SystemExit, match="Drag"):
        exec(cell, {})
    pip.assert_not_called()

    Path("gossamer-7-py3-none-any.whl").touch()
    pip.return_value = subprocess.CompletedProcess([], 1, stderr="pip's reason")
    with pytest.raises(SystemExit, match="pip's reason"):
        exec(cell, {})
    pip.return_value = subprocess.CompletedProcess([], 0)
    exec(cell, {})  # A notebook would show any exception as a failure.
    assert "Restart session" in capsys.readouterr().out
    assert pip.call_args.args[0][-2:] == ["gossamer-7-py3-none-any.whl[speech]", f"jax[{extra}]"]
    assert extra in importlib.metadata.metadata("jax").get_all("Provides-Extra")


@pytest.mark.parametrize(
    ("url", "file", "package"),
    [
        ("", "gossamer-7.tar.gz", "gossamer-7.tar.gz[ray]"),
        ("", "gossamer-main.zip", "gossamer-main.zip[ray]"),
        ("file://localhost/x", "gossamer.zip", "gossamer[ray] @ git+file://localhost/x"),
    ],
)
def test_the_first_cell_installs_sources_uncompiled(url, file, package, tmp_path, monkeypatch):
    cell = read_first_cell(FOLDER / "peers.ipynb").replace('GIT_URL = ""', f"GIT_URL = {url!r}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(subprocess, "run", pip := mock.Mock())
    uninstall(monkeypatch, None)
    Path(file).touch()
    with pytest.raises(SystemExit):
        exec(cell, {})
    assert pip.call_args.args[0][-3:-1] == ["-Ckernels=none", package]


@pytest.mark.parametrize(
    ("url", "package"),
    [("", "./gossamer[speech]"), ("file:///x", "gossamer[speech] @ git+file:///x")],
)
def test_a_clone_in_the_working_folder_is_no_installation(url, package, tmp_path):
    (tmp_path / "gossamer").symlink_to(FOLDER.parent)
    cell = read_first_cell(WHISPER).replace('GIT_URL = ""', f"GIT_URL = {url!r}")
    pip = "import subprocess, sys; subprocess.run = lambda command, **_: sys.exit(command[-2])\n"
    # -S hides all installed packages, as in a fresh runtime; -c puts the folder on the path.
    command = [sys.executable, "-S", "-E", "-B", "-c", pip + cell]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.stderr.strip() == package


def test_the_first_cell_keeps_the_installed_numba(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(subprocess, "run", pip := mock.Mock(return_value=mock.Mock(returncode=0)))
    uninstall(monkeypatch, "numba")
    monkeypatch.setattr(importlib.metadata, "version", {"numba": "0.61.2"}.get)
    Path("gossamer.zip").touch()
    exec(read_first_cell(WHISPER), {})
    assert "numba==0.61.2" in pip.call_args.args[0]


def provide_for(path, request):
    """Sets up what a notebook needs, or skips its test."""
    if path.stem in DOWNLOADS:
        with request.getfixturevalue("needs_hub")():
            hub.download(*DOWNLOADS[path.stem])
    if path.stem == "peers":
        request.getfixturevalue("ray_head")  # for a home folder without a token


def assert_runs(path, folder, python=sys.executable, replacements=None):
    code = read_code(path)
    for old, new in (replacements or {}).items():
        assert old in code
        code = code.replace(old, new)
    run = subprocess.run(
        [python, "-c", code],
        cwd=folder,
        env={
            **os.environ,
            "PATH": os.pathsep.join([str(Path(python).parent), os.environ["PATH"]]),
            "GOSSAMER_MODEL": "english-transducer",  # in place of Parakeet's 2.5 GB
            "MPLBACKEND": "Agg",
            "JAX_DISABLE_MOST_OPTIMIZATIONS": "0" if path.stem in LONG_LOOPS else "1",
        },
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.release
@pytest.mark.parametrize("path", sorted({*NOTEBOOKS} - {WHISPER}), ids=lambda path: path.stem)
def test_notebook_runs(path, tmp_path, request):
    provide_for(path, request)
    assert_runs(path, tmp_path)
