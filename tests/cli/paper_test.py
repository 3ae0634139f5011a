"""The list of papers, a test by the command, and the benchmarks that it stands for."""

import json

import pytest

from gossamer.cli import main
from gossamer.papers import catalog, excitons
from gossamer.papers.learners import asynchronous_trials, workers


def test_the_list_has_the_ten(capsys):
    assert main.main(["paper"]) == 0
    shown = capsys.readouterr().out
    assert len([paper for paper in catalog.PAPERS if paper.number in shown]) == 10


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["1706.03762"], "no paper '1706.03762'; choose from 2108.12074"),
        (["2110.11199", "--seed", "-1"], "`--seed` must be from 0 to 999, got -1"),
        (["2302.11373", "--seed", "1"], "draws nothing at random; leave out `--seed`"),
        (["2302.11373", "--pilot"], "has no pilot; leave out `--pilot`"),
        (["2110.11199", "--pilot", "--full"], "pass one of them"),
        (["2110.11199", "--scale", "paper", "--full"], "pass one of them"),
        (["2302.11373", "--scale", "paper"], "has no `--scale`; its largest is `--full`"),
        (["--full"], "name a paper by its number"),
        (["2110.11199", "--data", "missing.tsv"], "missing.tsv"),
        (["2203.15176", "--data", "missing.tsv"], "missing.tsv"),
    ],
)
def test_bad_input_gets_one_line_and_leaves_nothing(words, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main.main(["paper", *words]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.release
def test_the_long_form_has_a_page_of_its_own(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(excitons, "FULL", excitons.Plan((0.0, 1.0, 2.0), ((14, 5),)))
    assert main.main(["paper", "2302.11373", "--full", "--run", str(tmp_path)]) == 0
    assert "2p becomes active" in capsys.readouterr().out
    assert (tmp_path / "2302.11373-full/report.html").exists()


@pytest.fixture
def quick_rings(tmp_path, monkeypatch):
    """The rings' test with a stand-in for its trainings, whose losses tell their seeds."""

    class Training:
        def __init__(self, recipe, data, *, is_pilot):
            self.recipe = recipe

        def in_lockstep(self, arm, runs):
            rest = {"curve": [1] * workers.EPOCHS, "converged": True}
            scores = self.by_clocks(None, None, runs, None)
            return (x | rest | {"rate": run.rate} for x, run in zip(scores, runs, strict=True))

        def by_clocks(self, clocks, batch, runs, steps):
            return [{"loss": [1 + run.split] * 2, "mean": 1 + run.split} for run in runs]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(asynchronous_trials, "Training", Training)


@pytest.mark.release
def test_the_short_form_says_what_it_is_and_takes_a_seed(quick_rings, capsys, tmp_path):
    assert main.main(["paper", "2110.11199", "--seed", "3"]) == 0
    folder = tmp_path / "runs/papers/2110.11199-seed-3"
    page = (folder / "report.html").read_text(encoding="utf-8")
    assert "This is the quick experiment" in capsys.readouterr().out
    assert "This is the quick experiment" in page
    assert "Our full experiment: shown" in page
    results = json.loads((folder / "result.json").read_text(encoding="utf-8"))["results"]
    for runs in *results["lockstep"].values(), results["clocks"]["fixed ring"]["one slow"]:
        assert runs["mean"][:2] == [3001, 3002]


@pytest.mark.release
def test_a_scale_estimates_its_time_and_tunes_its_own_batches(
    quick_rings, capsys, tmp_path, monkeypatch
):
    monkeypatch.setattr(workers, "estimate_seconds", lambda *_: 3600)
    assert main.main(["paper", "2110.11199", "--scale", "paper"]) == 0
    shown = capsys.readouterr().out
    # 15 arms at 6 rates on 3 splits, 16 arms on 4 splits, and 6 simulations on 4.
    assert shown.index("about 358.0 hours") < shown.index("`--scale paper`")
    folder = tmp_path / "runs/papers/2110.11199-paper"
    results = json.loads((folder / "result.json").read_text(encoding="utf-8"))["results"]
    # No rate does better than the next lower one, so the tuning ends at the lowest.
    assert results["rates"]["delay-by-one, 64 workers, batch 8192"] == 0.4
    assert "a batch of 8192, minus that at 2048" in (folder / "report.html").read_text("utf-8")


def test_a_file_is_no_folder_for_the_pages(tmp_path, capsys):
    (file := tmp_path / "notes").write_text("mine")
    assert main.main(["paper", "2302.11373", "--run", str(file)]) == 2
    assert "notes is a file; give `--run` a folder" in capsys.readouterr().err
