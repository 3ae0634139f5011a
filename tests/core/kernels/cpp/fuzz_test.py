"""The kernels stay within their arrays; GOSSAMER_FUZZ and its seed are as in tests/fuzz_test.py."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from gossamer.core.kernels.cpp import library

from .emulation import prepare_emulation

FOLDER = Path(library.__file__).parent
SOURCES = [
    FOLDER / f"{name}.cpp"
    for name in ("products", "numbers", "epilogue", "convolution", "depthwise", "lstm", "attention")
]


@pytest.mark.release
@pytest.mark.skipif(shutil.which("c++") is None, reason="no C++ compiler is there")
def test_random_shapes_under_sanitizers(tmp_path):
    best = Path(library.load()._name).stem.removeprefix("_")  # that the compiler could build
    fuzz(["-march=native", f"-D{best.upper()}"], tmp_path)


@pytest.mark.release
def test_matrix_registers_stay_within_their_arrays(tmp_path):
    """Sanitizers do not see what the real instructions read and write."""
    fuzz(prepare_emulation("amx", tmp_path), tmp_path)


def fuzz(instructions, tmp_path):
    options = ["-std=c++17", "-w", "-pthread", "-fno-strict-aliasing", f"-I{FOLDER}"]
    options += ["-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    options += instructions
    driver, program = Path(__file__).with_name("fuzz.cpp"), tmp_path / "fuzz"
    subprocess.run(["c++", *options, driver, *SOURCES, "-o", program], check=True)
    seed, number = os.environ.get("GOSSAMER_FUZZ_SEED", "0"), os.environ.get("GOSSAMER_FUZZ", "200")
    without_leaks = {"ASAN_OPTIONS": "detect_leaks=0"}  # which needs the rights of a debugger
    run = subprocess.run([program, seed, number], capture_output=True, text=True, env=without_leaks)
    assert (run.returncode, run.stderr) == (0, "")
