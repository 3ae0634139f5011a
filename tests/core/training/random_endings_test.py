"""No kill, signal, exception or exit status costs more than one interval; see `random_endings`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.skipif(sys.platform != "linux", reason="It forks after importing JAX.")
@pytest.mark.parametrize(
    "num_launches",
    [pytest.param(9, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.release)],
)
def test_random_endings_lose_at_most_one_interval_each(num_launches, tmp_path):
    script = Path(__file__).with_name("random_endings.py")
    variables = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    command = [sys.executable, script, tmp_path, str(num_launches)]
    subprocess.run(command, env=variables, check=True, timeout=1800)
