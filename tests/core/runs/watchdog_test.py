"""A stalled process says where it waits, and ends."""

import subprocess
import sys

import pytest

PROGRAM = """
import queue
from gossamer.core.runs.watchdog import Watchdog
def load_batch():
    queue.Queue().get()
with Watchdog(600, option="timeout") as watchdog:
    watchdog.reset(6)
    load_batch()
"""


@pytest.mark.release
def test_a_long_wait_is_reported_and_then_ends_the_process():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    report, last_words = done.stderr.splitlines()
    assert done.returncode == 1
    assert report.endswith("at <string>:5 in load_batch; the timeout is 6 s.")
    assert "no step has finished for 6 s" in last_words
    assert "`timeout` allows more time" in last_words
