"""Runs of release 0.10.0 on a user's own images keep their crops and flips."""

import json
import math
from pathlib import Path
from unittest import mock

import pytest

from gossamer.cli.main import main
from gossamer.vision import loader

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


@pytest.fixture
def read_augmentation(monkeypatch):
    """Returns how the last training loaded its images: with flips, and with random crops."""
    spy = mock.Mock(wraps=loader.batches)
    monkeypatch.setattr(loader, "batches", spy)
    return lambda: (spy.call_args.kwargs["changes"].flip, not spy.call_args.kwargs["whole_images"])


# The release drew other random crops, so training cannot repeat its loss.
@pytest.mark.release
@pytest.mark.usefixtures("released_loss")
def test_an_interrupted_run_goes_on_with_flips_and_crops(read_augmentation):
    write_archive.train("photos", "runs/photos-stopped")
    assert read_augmentation() == (True, True)
    assert math.isfinite(read_loss("photos-stopped"))


@pytest.mark.release
@pytest.mark.usefixtures("released_loss")
def test_two_options_augment_as_the_release_did_and_the_defaults_do_not(read_augmentation):
    command = write_archive.COMMANDS["photos"].split()
    options = ["--data.changes.flip", "--data.no-whole-images"]
    assert main([*command, *options, "--run", "runs/again"]) == 0
    assert read_augmentation() == (True, True)
    assert main([*command, "--run", "runs/new"]) == 0
    assert read_augmentation() == (False, False)
    assert read_loss("new") != read_loss("again")
