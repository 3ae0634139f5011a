"""Runs of release 0.10.0 on a user's own images keep their crops and flips."""

import json
from pathlib import Path

import pytest

from gossamer.cli.main import main

from . import write_archive

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the run in .* continues under other versions"),
]


def read_loss(run):
    return json.loads(Path(f"runs/{run}/result.json").read_bytes())["loss"]


@pytest.fixture
def released_loss(unpack):
    unpack("images-0.10.0")
    # Weights are stored in half precision, where a last bit may differ.
    return pytest.approx(read_loss("photos"), abs=1e-3)


def test_a_finished_run_scores_the_same(released_loss):
    assert main(["evaluate", "runs/photos"]) == 0
    assert read_loss("photos") == released_loss


def test_an_interrupted_run_ends_as_it_would_have(released_loss):
    write_archive.train("photos", "runs/photos-stopped")
    assert read_loss("photos-stopped") == released_loss


def test_two_options_repeat_the_run_and_the_defaults_do_not(released_loss):
    command = write_archive.COMMANDS["photos"].split()
    options = ["--data.changes.flip", "--data.no-whole-images"]
    assert main([*command, *options, "--run", "runs/again"]) == 0
    assert read_loss("again") == released_loss
    assert main([*command, "--run", "runs/new"]) == 0
    assert read_loss("new") != released_loss
