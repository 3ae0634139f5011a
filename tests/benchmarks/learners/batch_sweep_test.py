"""The sweep's design and its criterion, with a stand-in for the training."""

import json
import runpy
import sys
from pathlib import Path

import pytest

from gossamer.papers.learners import workers
from gossamer.papers.recognizers import dblstm

pytestmark = [pytest.mark.checkout, pytest.mark.release]

SCRIPT = Path(__file__).parents[3] / "benchmarks/learners/batch_sweep.py"
LIMITS = {"synchronous": 4, "fixed ring": 2, "random ring": 4, "delay-by-one": 9, "random pairs": 9}


def test_the_sweep_names_rescues_and_ruins_and_resumes(tmp_path, monkeypatch, capsys):
    trained = []

    def train(self, arm, runs):
        trained.extend([workers.EPOCHS * self.recipe.epoch] * len(runs))
        # Random pairs also fail on the second split at the highest rate.
        limits = [LIMITS[arm.scheme] - 3 * x.split * (arm.scheme == "random pairs") for x in runs]
        return [
            {"mean": 1.0 + x.split, "converged": x.rate < limit}
            for x, limit in zip(runs, limits, strict=True)
        ]

    monkeypatch.setattr(workers.Training, "in_lockstep", train)
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 2)
    monkeypatch.setattr(dblstm, "load", lambda _: dblstm.AlignedSpeech(None))
    monkeypatch.setattr(sys, "argv", [str(SCRIPT), "an4.tsv", "--run", str(tmp_path)])
    for _ in range(2):
        runpy.run_path(str(SCRIPT), run_name="__main__")
        assert round(sum(trained) / 1e6) == 163
    shown = capsys.readouterr().out
    assert "| 16 x 512 | 3.2 | 1.50 | 1.50, 2 diverged, ruins | 1.50 | 1.50 | 1.50 |" in shown
    assert "| 1.50, 2 diverged | 1.50, rescues | 1.50, 1 diverged |" in shown
    assert len(json.loads((tmp_path / "result.json").read_text(encoding="utf-8"))["runs"]) == 60
    assert (tmp_path / "figure.png").exists()
