"""Every notebook runs from top to bottom, as it stands."""

import importlib.metadata
import json
import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from gossamer.core import hub

pytestmark = pytest.mark.checkout

FOLDER = Path(__file__).parents[1] / "notebooks"
NOTEBOOKS = sorted(FOLDER.glob("*.ipynb"))
WHISPER = FOLDER / "whisper.ipynb"  # which `speech/whisper_notebook_test` runs

LONG_LOOPS = {"slow_links", "spins", "whisper"}  # worth the time of compiling optimized code


def read_code(path):
    """The code cells as one script, in which a shell runs the lines that begin with "!"."""
    cells = json.loads(path.read_text())["cells"]
    lines = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    lines = re.sub(r"(?m)^( *)%.*", r"\1pass", lines)
    in_shell = "import subprocess; subprocess.run({!r}, shell=True, check=True)"
    return re.sub(r"(?m)^!(.*)", lambda line: in_shell.format(line[1]), lines)


def test_there_are_notebooks():
    assert NOTEBOOKS


@pytest.mark.slow
def test_each_says_what_installs_an_uploaded_wheel(tmp_path):
    cells = ["".join(json.loads(path.read_text())["cells"][1]["source"]) for path in NOTEBOOKS]
    commands = {cell.partition("!")[2] for cell in cells}
    (plain,) = {re.sub(r"\[\w+\]", "", command) for command in commands}
    extras = {name for command in commands for name in re.findall(r"\[(\w+)\]", command)}
    assert extras <= set(importlib.metadata.metadata("gossamer").get_all("Provides-Extra") or ())
    wheel, about = tmp_path / "gossamer-7-py3-none-any.whl", "gossamer-7.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("gossamer/__init__.py", "__version__ = '7'")
        archive.writestr(f"{about}/METADATA", "Metadata-Version: 2.1\nName: gossamer\nVersion: 7\n")
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{about}/RECORD", "")
    command = f"{sys.executable} -m {plain} --no-index --target installed"
    subprocess.run(command, shell=True, cwd=tmp_path, check=True)
    assert (tmp_path / "installed/gossamer/__init__.py").exists()


def assert_runs(path, folder):
    run = subprocess.run(
        [sys.executable, "-c", read_code(path)],
        cwd=folder,
        env={
            **os.environ,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "GOSSAMER_MODEL": "english-transducer",  # in place of Parakeet's 2.5 GB
            "MPLBACKEND": "Agg",
            "JAX_DISABLE_MOST_OPTIMIZATIONS": "0" if path.stem in LONG_LOOPS else "1",
        },
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stderr


@pytest.mark.release
@pytest.mark.parametrize("path", sorted({*NOTEBOOKS} - {WHISPER}), ids=lambda path: path.stem)
def test_notebook_runs(path, tmp_path, needs_hub, request):
    if path.stem == "four_bits":
        with needs_hub():
            hub.download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")
    if path.stem == "peers":
        request.getfixturevalue("ray_head")  # for a home folder without a token
    assert_runs(path, tmp_path)
