"""The choices of the benchmark, on made-up losses and times."""

import math

import pytest

from gossamer.benchmarks._churn import machine, race
from gossamer.benchmarks._harness.results import Results
from gossamer.benchmarks._links import worker
from gossamer.benchmarks._links.job import Job, Run


@pytest.mark.slow
def test_a_method_gets_its_fastest_period_and_runs_longer_until_it_reaches_the_target(
    tmp_path, monkeypatch
):
    def loss(run):
        """Below 1 from 512 steps on, and 16 more for each step of the period."""
        return (512 + 16 * run.period) / run.steps + abs(math.log2(run.learning_rate / 0.016))

    def clock(self, run, setting):
        needs_more = setting.has_kills and run.steps < 704
        return {"dev": loss(run) + needs_more, "step": 0.1 + 0.8 / max(run.period, 1)}

    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    monkeypatch.setattr(race, "_FIRST_RATE", 0.016)
    monkeypatch.setattr(worker, "score", lambda job: [{"loss": loss(job.run)}])
    monkeypatch.setattr(race.Race, "_clock", clock)
    results = Results(tmp_path / "results.json", "letters", measures=True)
    study = race.Race(results, lambda run: Job(None, run, "", "", (0,), ""), 1.0, pause=0.1)
    # With a barrier of 0.8 s: 768 steps of 0.15 s beat 640 of 0.2 and 1,024 of 0.125.
    assert study.measure("torchft", "equal")[0] == Run("torchft", 8, 768, 0.016, 16)
    assert study.measure("peers", "equal")[0] == Run("peers", 8, 576, 0.016)
    assert study.measure("peers", "kills")[0] == Run("peers", 8, 704, 0.016)


def test_all_go_on_from_the_last_step_that_all_have_saved(tmp_path):
    assert machine.last_checkpoint(tmp_path, 2) == 0
    for name in "8.checkpoint0", "8.checkpoint1", "16.checkpoint0":
        (tmp_path / name).touch()
    assert machine.last_checkpoint(tmp_path, 2) == 8
