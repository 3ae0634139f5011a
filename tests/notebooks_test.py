"""Every notebook runs from top to bottom, as it stands."""

import importlib.metadata
import json
import os
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.checkout

FOLDER = Path(__file__).parents[1] / "notebooks"
NOTEBOOKS = sorted(FOLDER.glob("*.ipynb"))
WHISPER = FOLDER / "whisper.ipynb"  # which `speech/whisper_notebook_test` runs

LONG_LOOPS = {"spins", "whisper"}  # worth the time that optimized machine code takes to compile


def read_code(path):
    """The code cells as one script, without commands to the notebook itself."""
    cells = json.loads(path.read_text())["cells"]
    lines = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    return "\n".join(
        line.replace(line.lstrip(), "pass") if line.lstrip().startswith("%") else line
        for line in lines.splitlines()
    )


def test_there_are_notebooks():
    assert NOTEBOOKS


def test_the_first_cell_installs_what_the_user_names(tmp_path):
    cells = [json.loads(path.read_text())["cells"] for path in NOTEBOOKS]
    (code,) = {next("".join(x["source"]) for x in each if "outputs" in x) for each in cells}
    wheel, about = tmp_path / "gossamer-7-py3-none-any.whl", "gossamer-7.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("gossamer/__init__.py", "__version__ = '7'")
        archive.writestr(f"{about}/METADATA", "Metadata-Version: 2.1\nName: gossamer\nVersion: 7\n")
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{about}/RECORD", "")
    venv.create(tmp_path / "empty")
    (tmp_path / "pip").symlink_to(importlib.metadata.distribution("pip").locate_file("pip"))
    command = ["empty/bin/python", "-c", f"{code}\nimport gossamer; print(gossamer.__version__)"]

    def run(source):
        env = {"GOSSAMER_SOURCE": source, "PIP_NO_INDEX": "1"}
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)

    assert "Set SOURCE to a checkout or a wheel" in run("gossamer").stderr  # not a name on an index
    assert run(wheel.name).stdout == "7\n"


def assert_runs(path, folder):
    run = subprocess.run(
        [sys.executable, "-c", read_code(path)],
        cwd=folder,
        env={
            **os.environ,
            "MPLBACKEND": "Agg",
            "JAX_DISABLE_MOST_OPTIMIZATIONS": "0" if path.stem in LONG_LOOPS else "1",
        },
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted({*NOTEBOOKS} - {WHISPER}), ids=lambda path: path.stem)
def test_notebook_runs(path, tmp_path):
    assert_runs(path, tmp_path)
