"""A short form of the benchmark: three Debian hosts, of which one is killed, returns and leaves."""

import os
import secrets
import shutil
import sys
from pathlib import Path

import psutil
import pytest

from gossamer.benchmarks._churn import elastic_training, faults
from gossamer.benchmarks._links import task


def test_repeated_steps_are_those_after_the_checkpoint():
    log = [{"life": 1, "step": step, "time": step / 2} for step in range(10)]
    assert faults._count_repeated([*log, {"life": 2, "step": 6}]) == (4, 2.0)
    assert faults._count_repeated([*log, {"life": 2, "step": 10}]) == (0, 0.0)


@pytest.mark.release
@pytest.mark.on_demand
def test_training_goes_on_by_itself_and_no_process_is_left(tmp_path, monkeypatch):
    pytest.importorskip("pandas")
    if sys.platform != "linux" or os.geteuid() or not shutil.which("tc"):
        pytest.skip("Network namespaces need root and iproute2.")
    mark = secrets.token_hex(8)
    monkeypatch.setenv("UNATTENDED_TEST", mark)
    monkeypatch.setenv("SPT_NOENV", "1")  # or Ray's process titles would overwrite the mark
    monkeypatch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")
    for name, fault in faults.FAULTS.items():
        monkeypatch.setitem(faults.FAULTS, name, fault._replace(steps_before=16))
    text = tmp_path / "text.txt"
    text.write_text("the quick brown fox jumps over the lazy dog " * 2500)
    task.prepare(text, tmp_path)
    # The pause leaves a busy machine enough time to boot the host before training ends.
    settings = elastic_training.Settings(str(tmp_path), 168, pause=1, every_seconds=3, timeout=120)

    recoveries, loss = faults.run_gossamer(settings, ["kill", "return", "sigterm"])

    assert recoveries["return"].repeated_steps == recoveries["sigterm"].repeated_steps == 0
    assert all(0 <= recovery.repeated_steps < 16 for recovery in recoveries.values())
    assert loss < 0.1  # Guessing gives log(27) = 3.3.
    others = [x for x in psutil.process_iter(["environ"], ad_value={}) if x.pid != os.getpid()]
    assert [x for x in others if mark in (x.info["environ"] or {}).values()] == []
    assert not list(Path("/run/netns").glob(f"slow{os.getpid()}-*"))
