"""Without a GPU, the benchmark counts for a described one."""

import json
import os
import subprocess
import sys

import pytest

from .compile_ahead_test import PLUGIN

pytestmark = [
    pytest.mark.checkout,
    pytest.mark.release,
    pytest.mark.skipif(not PLUGIN.exists(), reason="needs the CUDA plugin: `make accelerators`"),
]


def count_matmuls(gpu, path):
    """The roofline time in 4 bits over that in bfloat16, for 1 and 16 rows."""
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    command = [sys.executable, "-m", "gossamer.benchmarks.devices.gpu", "matmul", "--gpu", gpu]
    command += ["--sizes", "small", "--output", path]
    printed = subprocess.check_output(command, env=variables, text=True, timeout=1800)
    assert "**counted**" in printed
    results = json.loads(path.read_text())["results"]

    def read_ms(name, rows):
        return results[f"matmul/small/{name}, batch {rows}"]["counted"]["roofline_ms"]

    return [read_ms("4-bit", rows) / read_ms("bfloat16", rows) for rows in (1, 16)]


def test_a_gpu_without_the_kernel_unpacks_a_matrix_at_most_once(tmp_path):
    one_row, more_rows = count_matmuls("T4", tmp_path / "counts.json")
    # Of 16 bits, 4.25 are read; for more rows, 8 more are written and read again.
    assert one_row < 1.1 * 4.25 / 16
    assert more_rows < 1.1 * 20.25 / 16
