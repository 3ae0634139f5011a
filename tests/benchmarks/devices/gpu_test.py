"""The GPU benchmark in miniature, its checks of results, and what survives a crash."""

import json
import os
import signal
import subprocess
import sys
import time

import numpy as np
import pytest

from gossamer.benchmarks._gpu import jax_runner, report, scheduler, worker
from gossamer.benchmarks._gpu.rows import ROWS, Case, Contender
from gossamer.benchmarks.devices import gpu

pytestmark = pytest.mark.checkout

# Workers are spawned, so they need a module that they can import.
FAKE_WORKER = """
import os, signal, time

def work(connection, cases):
    os.setpgid(0, 0)
    for case in cases:
        name = case.contender.name
        if name == "crashes":
            os.kill(os.getpid(), signal.SIGKILL)
        while name.startswith("compiles"):
            with open(case.row, "a") as file:
                file.write(".")
            time.sleep(0.005)
        while name == "watches" and not os.path.exists(case.row):
            time.sleep(0.005)
        connection.send(("ready", case.key, {}))
        connection.recv()
        if name == "hangs":
            time.sleep(600)
        if name == "watches":
            before = os.path.getsize(case.row)
            time.sleep(0.2)
            connection.send(("found", case.key, {"growth": os.path.getsize(case.row) - before}))
        connection.send(("found", case.key, {"ms": 1.0}))
        connection.send(("done", case.key, {}))
"""


@pytest.fixture
def fake_work(tmp_path, monkeypatch):
    (tmp_path / "fake_gpu_worker.py").write_text(FAKE_WORKER)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "fake_gpu_worker", raising=False)
    return __import__("fake_gpu_worker").work


def list_cases(*names, row="row"):
    return [Case(row, "tiny", Contender(name)) for name in names]


def make_record(**milliseconds):
    results = {f"ctc/large/{name}": {"ms": x, "agrees": True} for name, x in milliseconds.items()}
    return {"device": "A GPU", "is_counted": False, "versions": {"jax": "1"}, "results": results}


@pytest.mark.release
def test_a_crash_or_a_hang_loses_only_its_own_case(fake_work, monkeypatch):
    monkeypatch.setattr(scheduler, "_TURN_SECONDS", 3)
    jobs = [list_cases("first", "crashes", "second", "hangs", "third")]
    found = {key.split("/")[2]: x for key, x in scheduler.run(jobs, fake_work, 2, 300)}
    assert [name for name, x in found.items() if "ms" in x] == ["first", "second", "third"]
    assert "status -9" in found["crashes"]["error"]
    assert "hung" in found["hangs"]["error"]


@pytest.mark.release
def test_other_workers_stand_still_during_a_turn_and_go_on_after_it(fake_work, tmp_path):
    trace = tmp_path / "trace"
    jobs = [list_cases(name, row=str(trace)) for name in ("compiles", "watches")]
    jobs += [list_cases("last")]
    events = scheduler.run(jobs, fake_work, 2, 300)
    assert next(events)[1] == {"growth": 0}
    size = trace.stat().st_size
    next(events), next(events)
    events.close()
    assert trace.stat().st_size > size


@pytest.mark.slow
def test_the_time_limit_ends_the_workers(fake_work, tmp_path):
    jobs = [list_cases("compiles", row=str(tmp_path / "trace"))]
    assert list(scheduler.run(jobs, fake_work, 1, 0.1)) == []
    assert not scheduler.multiprocessing.active_children()


@pytest.mark.parametrize(
    ("found", "problem"),
    [([3.0, 4.01, -np.inf], None), ([3.0, 4.5, -np.inf], "by 0.1"), ([3, np.nan, -np.inf], "by")],
)
def test_a_result_is_checked_whenever_its_reference_arrives(found, problem):
    (cases,) = [job for job in gpu.list_jobs(["ctc"], ["large"], False) if len(job) == 2]
    results = report.Results(cases)
    results.add("ctc/large/float32", {"ms": 2.0, "samples": {"loss": np.array(found)}})
    assert "not checked" in results.list_problems(False)[0]
    results.add("ctc/large/reference", {"samples": {"loss": np.array([3.0, 4.0, -np.inf])}})
    table = report.format_tables(make_record() | {"results": results.figures})
    assert ("| CTC loss | PyTorch | wrong |" in table) == bool(problem)
    assert [problem in x for x in results.list_problems(False)] == ([True] if problem else [])


def test_publishing_keeps_other_rows_only_for_the_same_device(tmp_path):
    stored, page = tmp_path / "gpu.json", tmp_path / "page.md"
    page.write_text("Before\n<!-- gpu tables -->\n<!-- end of gpu tables -->\nAfter")
    report.publish(make_record(float32=2.0, PyTorch=3.0), stored, page)
    report.publish(make_record(float32=1.0), stored, page)
    assert "| CTC loss | PyTorch | 1.00 | 3.00 | 3.00 |" in page.read_text()
    report.publish(make_record(float32=4.0) | {"device": "Another"}, stored, page)
    text = page.read_text()
    assert "| CTC loss | PyTorch | 4.00 |  |  |" in text
    assert (text[:6], text.count("**measured**"), text[-5:]) == ("Before", 1, "After")


def test_kernels_of_one_kind_are_added_up():
    summary = worker.summarize_kernels([("fusion_1", 1.0), ("gemm", 2.5), ("fusion_22", 2.0)])
    assert summary["kernels"] == [["fusion", 2, 3.0], ["gemm", 1, 2.5]]
    assert (summary["launches"], summary["busy_ms"]) == (3, 5.5)


def test_bad_input_names_the_remedy(tmp_path):
    with pytest.raises(ValueError, match=r"no row 'lstm'; choose from rnnt, "):
        gpu.main(["lstm"])
    (tmp_path / "other.json").write_text("[]")
    with pytest.raises(ValueError, match=r"other\.json: .* `gossamer bench gpu`"):
        gpu.main(["--publish", str(tmp_path / "other.json")])


@pytest.mark.slow  # the only test of the command
def test_the_command_times_checks_and_profiles_in_miniature(tmp_path):
    command = [sys.executable, "-c", "from gossamer.cli.main import main; main()"]
    command += ["bench", "gpu", "ctc", "--sizes", "tiny"]
    variables = os.environ | {"GOSSAMER_BENCH": str(tmp_path)}
    printed = subprocess.check_output(command, env=variables, text=True, timeout=600)
    (path,) = tmp_path.iterdir()
    figures = json.loads(path.read_text())["results"]["ctc/tiny/float32"]
    assert figures["distance"] < 1e-5  # from optax's loss, which sums in another order
    assert figures["ms"] > 0
    assert figures["kernels"][0][0] in printed
    assert "| CTC loss | PyTorch |" in printed


@pytest.mark.release
def test_a_killed_command_leaves_its_results_so_far(tmp_path):
    path = tmp_path / "record.json"
    command = [sys.executable, gpu.__file__, "ctc", "gpt", "--sizes", "tiny", "--output", path]
    with subprocess.Popen([*command, "--processes", "1"], stdout=subprocess.DEVNULL) as process:
        deadline = time.monotonic() + 600
        while time.monotonic() < deadline and not (path.exists() and '"ms"' in path.read_text()):
            time.sleep(0.1)
        process.terminate()
    assert process.returncode == 128 + signal.SIGTERM
    assert report.read(path)["results"]["ctc/tiny/float32"]["agrees"]


@pytest.mark.release
@pytest.mark.parametrize("row", ROWS)
def test_our_side_of_each_row_agrees_with_its_reference(row):
    cases = [Case(row, "tiny", x) for x in ROWS[row].contenders if not x.packages]
    results = report.Results(cases)
    for case in cases:
        results.add(case.key, {"ms": 1.0, "samples": jax_runner.prepare(case).samples})
    assert results.list_problems(is_counted=False) == []
