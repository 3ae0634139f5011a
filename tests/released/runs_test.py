"""Run folders of the release: interrupted ones end like others, finished ones score the same."""

import json
from pathlib import Path

import pytest

from gossamer import vision
from gossamer.cli.main import main
from gossamer.core.runs import metrics

pytestmark = pytest.mark.filterwarnings(
    "ignore:the run in .* continues under other versions:UserWarning"
)
RUNS = [
    ("speech", "speech"),
    ("speech", "hybrid"),
    ("speech", "language-model"),
    pytest.param("vision", "vision", marks=pytest.mark.release),  # commands_test.py has another
    ("language", "phrases"),
    ("translation", "numbers"),
]


def read_losses(run):
    stage = "stages/0" if run.startswith("hybrid") else ""
    return [row["loss"] for row in metrics.read_log(Path("runs", run, stage)) if "loss" in row]


@pytest.mark.parametrize(("archive", "run"), RUNS)
def test_interrupted_runs_end_like_others(archive, run, unpack, commands, use_released_batches):
    use_released_batches(run)
    unpack(archive)
    assert main([*commands[run], "--run", f"runs/{run}-stopped"]) == 0
    expected = read_losses(run)
    assert len(expected) == 2
    # Sums of some thousand terms, in another order on another machine.
    assert read_losses(f"{run}-stopped") == pytest.approx(expected, rel=1e-5)


@pytest.mark.release
def test_the_order_awc_repeats_a_run_with_gossip_and_the_default_does_not(unpack, commands):
    unpack("translation")
    command = commands["numbers"]
    assert main([*command, "--learners.order", "awc", "--run", "runs/again"]) == 0
    assert main([*command, "--run", "runs/new"]) == 0
    expected = pytest.approx(read_losses("numbers"), rel=1e-5)
    assert read_losses("again") == expected
    assert read_losses("new") != expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("archive", "run"), [("vision", "vision"), ("vision4", "vision4"), ("translation", "numbers")]
)
def test_finished_runs_score_the_same(archive, run, unpack):
    unpack(archive)
    result = Path("runs", run, "result.json")
    before = json.loads(result.read_text())
    assert main(["evaluate", f"runs/{run}"]) == 0
    after = json.loads(result.read_text())
    assert after["loss"] == pytest.approx(before["loss"], rel=1e-5)
    assert after["accuracy"] == before["accuracy"]


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("run", ["vision", "vision4"])
def test_image_classifiers_label_files_as_they_were_scored(run, unpack):
    unpack(run)
    data = vision.open_data("fashion")
    labels = [data.class_names[label] for label in data.test.labels]
    found = vision.classify(f"runs/{run}", [data.test.read(i) for i in range(len(labels))])
    right = sum(x.label == label for x, label in zip(found, labels, strict=True))
    before = json.loads(Path("runs", run, "result.json").read_text())
    assert right / len(labels) == before["accuracy"]
