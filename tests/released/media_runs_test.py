"""Runs of release 0.11.0 go on with files that are decoded otherwise today."""

import json
import shutil
from pathlib import Path

import pytest

from gossamer import speech
from gossamer.cli.main import main

from . import media_runs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the run in .* continues under other versions"),
]


@pytest.fixture(autouse=True)
def folder(unpack, monkeypatch):
    unpack("media-0.11.0", odd=False)
    monkeypatch.delenv("TFDS_DATA_DIR", raising=False)
    shutil.unpack_archive("sensor.tar", filter="data")


def train(name, folder):
    assert main([*media_runs.COMMANDS[name].split(), "--run", f"runs/{folder}"]) == 0


def read_loss(run):
    return json.loads(Path(f"runs/{run}/result.json").read_bytes())["loss"]


@pytest.mark.release
def test_a_run_on_10_bit_images_keeps_its_pixels():
    # Weights are stored in half precision, where a last bit may differ.
    released = pytest.approx(read_loss("sensor"), abs=1e-3)
    assert main(["evaluate", "runs/sensor"]) == 0
    assert read_loss("sensor") == released
    train("sensor", "sensor-stopped")
    assert read_loss("sensor-stopped") == released
    train("sensor", "new")
    assert read_loss("new") != released


@pytest.mark.release
@pytest.mark.parametrize("is_prepared", [True, False])
def test_a_run_on_joined_clips_resumes(is_prepared, caplog):
    if not is_prepared:
        shutil.rmtree("cache")
    train("clips", "clips-stopped")
    assert len(list(Path("cache").glob("clips-*"))) == 1
    assert ("lengths or texts differ" in caplog.text) != is_prepared


def test_new_data_are_not_taken_from_those_that_drift():
    corpus = speech.open_data("clips.tsv")
    seconds = media_runs.NUM_CLIPS * media_runs.CLIP_SECONDS
    assert corpus.train.seconds == pytest.approx(seconds, abs=0.128)  # the last frame is padded
