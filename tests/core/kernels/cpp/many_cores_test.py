"""The kernels divide their work by the number of threads, so their tests run again with 96."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[3]
ON_96_CORES = """
import os, sys, pytest
from gossamer.core.guards import resources
resources.count_cores = lambda: 96
status = pytest.main(sys.argv[1:])
import jax
jax.devices()
assert len(os.listdir("/proc/self/task")) > 96, "XLA ignores PJRT_NPROC"
sys.exit(status)
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="Threads are counted in /proc.")
@pytest.mark.parametrize(
    "file",
    [
        "core/depthwise_test.py",
        "core/kernels/cpp/library_test.py",
        "core/layers/attention_test.py",
        "core/layers/recurrence_kernel_test.py",
        "core/quantization/_tracing/cpu_rewrites/attention_test.py",
        "core/quantization/convolution_test.py",
        "core/kernels/matmul/layout_test.py",
        "physics/spins/crystals/sweeps_test.py",
    ],
)
def test_the_kernels_are_correct_with_96_threads(file):
    command = [sys.executable, "-c", ON_96_CORES, "-q", "-m", "not release", TESTS / file]
    environment = os.environ | {"PJRT_NPROC": "96", "OMP_NUM_THREADS": "96"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
