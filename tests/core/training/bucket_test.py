"""Runs `bucket_cases` in a network namespace that has only loopback, or not at all."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from . import loopback_bucket


@pytest.mark.release
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param("not table_of_faults and not outage", id="cases"),
        pytest.param("table_of_faults and one_process", id="faults"),
        pytest.param("two_processes or outage", marks=pytest.mark.on_demand, id="long"),
    ],
)
def test_in_a_bucket(cases, tmp_path):
    if sys.platform != "linux":
        pytest.skip("network namespaces need Linux")
    file = Path(__file__).with_name("bucket_cases.py")
    options = "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'inner'}", "-k", cases
    variables = {name: x for name, x in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, loopback_bucket.__file__, file, *options]
    done = subprocess.run(command, env=variables, timeout=1200)
    if done.returncode == loopback_bucket.NO_NAMESPACE:
        pytest.skip("this user may not make a network namespace")
    assert done.returncode == 0
