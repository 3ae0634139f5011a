"""The sweep's verdicts follow its criterion, and its page has the stored trials and no others."""

import importlib
import itertools
import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

from gossamer.papers import origin
from gossamer.papers.learners import batch_sweep, batch_sweep_trials, workers
from gossamer.papers.learners.batch_sweep_trials import Trial
from gossamer.papers.recognizers import dblstm

ROOT = Path(__file__).parents[3]


def make_records(control, gossip):
    """Returns all trials, of methods that converge below a rate for each split."""
    records = {}
    for trial in batch_sweep_trials.list_trials():
        limits = control if trial.scheme == "synchronous" else gossip
        converged = trial.rate < limits[trial.split]
        records[trial] = {"result": {"converged": converged, "mean": 1.0 if converged else 4.85}}
    return records


@pytest.mark.parametrize(
    ("control", "gossip", "verdict"),
    [
        ((2, 2, 2), (4, 4, 4), "**shown**: it rescues 1 of 3 rates, and ruins 0"),
        ((2, 2, 2), (2, 2, 2), "**not shown**: it rescues 0 of 3 rates, and ruins 0"),
        ((2, 2, 2), (9, 9, 2), "**not shown**: it rescues 0"),
        ((2, 2, 4), (4, 4, 4), "**not shown**: it rescues 0"),
        ((4, 4, 4), (1, 1, 1), "**not shown**: it rescues 0 of 3 rates, and ruins 2"),
        ((9, 2, 2), (9, 9, 9), "**undecided**"),
        ((1, 2, 2), (9, 9, 9), "**undecided**"),
    ],
)
def test_a_verdict_needs_all_splits_and_a_control_with_both_outcomes(control, gossip, verdict):
    assert batch_sweep.judge(make_records(control, gossip), "random ring").startswith(verdict)


@pytest.mark.parametrize("scheme", ["synchronous", "random ring"])
def test_a_missing_trial_that_could_change_a_verdict_leaves_it_open(scheme):
    records = make_records((2, 2, 2), (4, 4, 4))
    del records[Trial(512, scheme, 3.2, 2)], records[Trial(256, "fixed ring", 3.2, 0)]
    assert "no verdict yet**: 1 of its 18" in batch_sweep.judge(records, "random ring")
    assert ("**shown**" in batch_sweep.judge(records, "fixed ring")) == (scheme != "synchronous")


def test_a_verdict_is_given_once_all_results_of_the_missing_trials_would_give_it():
    records = make_records((4, 4, 4), (2, 2, 2))
    for rate, split in itertools.product((1.6, 3.2, 6.4), (1, 2)):
        del records[Trial(512, "random ring", rate, split)]
    verdict = "**not shown**: it rescues 0 of 3 rates, and ruins 0 to 1"
    assert batch_sweep.judge(records, "random ring") == verdict

    del records[Trial(512, "random ring", 6.4, 0)]  # which might be rescued
    assert "no verdict yet**: 7 of its 18" in batch_sweep.judge(records, "random ring")


@pytest.mark.slow
def test_the_table_and_the_figure_show_only_the_trials_that_exist():
    records = make_records((2, 2, 2), (4, 4, 4))
    kept = Trial(512, "synchronous", 3.2, 0), Trial(16, "random pairs", 3.2, 1)
    records = {trial: records[trial] for trial in kept}
    losses, _ = batch_sweep.tabulate(records).values()
    cells = {(*row[:2], x) for row in losses[1:] for x in row[2:] if x != "- / - / -"}
    assert cells == {("16 x 512", "3.2", "failed / - / -"), ("16 x 16", "3.2", "- / 1.00 / -")}

    panels = batch_sweep.draw(records).axes
    marks = [
        (place, line.get_marker(), loss)
        for place, panel in enumerate(panels)
        for line in panel.lines
        for loss in line.get_ydata()
        if np.isfinite(loss)
    ]
    assert marks == [(1, "x", 4.85), (1, "o", 1.0)]


@pytest.fixture
def tool(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "tools")
    return importlib.import_module("batch_sweep")


@pytest.mark.checkout
def test_the_page_has_the_stored_trials(tool):
    records = batch_sweep_trials.read(tool.TRIALS)
    assert {x.name for x in tool.TRIALS.iterdir()} == {x.file_name for x in records}
    assert all(re.fullmatch(r"[0-9a-f]{8,}", x["origin"]["commit"]) for x in records.values())
    assert tool.section(records) in (tool.DOCS / "papers/batch_sweep.md").read_text("utf-8")


@pytest.mark.checkout
@pytest.mark.release
def test_the_tool_continues_with_the_missing_trials(tool, tmp_path, monkeypatch):
    trained, made_by = [], origin.of_this_process() | {"commit": "0123abcd-dirty"}

    def train(self, arm, runs):
        trained.append((arm, *runs))
        if len(trained) == 3:
            raise KeyboardInterrupt
        return [{"converged": run.rate < 2, "mean": 1.0} for run in runs]

    for folder in ("papers", "figures"):
        (tmp_path / folder).mkdir()
    page = Path(shutil.copy(tool.DOCS / "papers/batch_sweep.md", tmp_path / "papers"))
    monkeypatch.setattr(tool, "DOCS", tmp_path)
    monkeypatch.setattr(tool, "TRIALS", tmp_path / "trials")
    monkeypatch.setattr(origin, "of_this_process", lambda: made_by)
    monkeypatch.setattr(workers.Training, "in_lockstep", train)
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 2)
    aligned = dblstm.AlignedSpeech(None)
    monkeypatch.setattr(dblstm, "load", lambda _: aligned)
    monkeypatch.setattr(sys, "argv", ["batch_sweep.py", "an4.tsv"])
    with pytest.raises(SystemExit, match="commit your changes"):
        tool.main()

    made_by["commit"] = "0123abcd"
    tool.continue_sweep("an4.tsv", minutes=0)
    assert not trained
    with pytest.raises(KeyboardInterrupt):
        tool.main()
    tool.main()
    assert (len(trained), len(set(trained))) == (181, 180)
    assert "**180 of the 180 trials have run.**" in page.read_text(encoding="utf-8")
    assert (tmp_path / "figures/batch_sweep.png").exists()
