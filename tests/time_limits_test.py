"""A test that hangs is ended and named, whether it waits in Python or in machine code."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from . import time_limits

pytestmark = pytest.mark.slow

IN_PYTHON = """
import threading

def test_waits():
    threading.Event().wait()

def test_follows():
    pass
"""
# It locks a mutex twice. Unlike XLA it even keeps the interpreter's lock meanwhile.
IN_MACHINE_CODE = """
import ctypes

def test_is_stuck():
    python = ctypes.pythonapi
    python.PyThread_allocate_lock.restype = ctypes.c_void_p
    lock = ctypes.c_void_p(python.PyThread_allocate_lock())
    for _ in range(2):
        python.PyThread_acquire_lock(lock, 1)
"""


def run_pytest(source, folder):
    (folder / "hanging_test.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "tests.time_limits"]
    command += ["--timeout", "5"]
    variables = {
        "PYTHONPATH": os.fspath(Path(__file__).parents[1]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    options = {"cwd": folder, "env": os.environ | variables, "timeout": 300}
    return subprocess.run(command, capture_output=True, text=True, **options)


def test_a_test_has_the_limit_of_its_tier(request):
    if request.config.getoption("timeout") is not None:
        pytest.skip("--timeout replaces the limits of the tiers")
    assert request.node.get_closest_marker("timeout").args == (time_limits.SLOW_SECONDS,)


@pytest.mark.release
def test_a_wait_in_python_fails_and_the_next_test_runs(tmp_path):
    done = run_pytest(IN_PYTHON, tmp_path)
    assert "hanging_test.py::test_waits - Failed: Timeout" in done.stdout
    assert "1 failed, 1 passed" in done.stdout


@pytest.mark.release
def test_a_wait_in_machine_code_ends_the_process(tmp_path):
    done = run_pytest(IN_MACHINE_CODE, tmp_path)
    assert done.returncode == 1
    assert "in test_is_stuck" in done.stderr
