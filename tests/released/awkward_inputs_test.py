"""A stored run or model reads its inputs as the release that made it did."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import gossamer
from gossamer import vision
from gossamer.cli.main import main
from gossamer.speech.config import default_model
from gossamer.vision import classifier, experiment
from gossamer.vision.image_files.image_rules import ImageRules

from . import awkward_inputs, write_archive

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the run in .* continues under other versions"),
]
RULES = {"0.4.0": ImageRules.V0_1, "0.5.0": ImageRules.V0_5, "0.6.0": ImageRules.V0_6}
RULES |= {"0.7.0": ImageRules.V0_7, "0.8.0": ImageRules.V0_8}
SINCE_0_5 = ["0.5.0", "0.6.0", "0.7.0", "0.8.0"]
ROUNDING = 1e-4  # of sums in float32 through a few layers, on another processor


def read_json(path):
    return json.loads(Path(path).read_bytes())


def read_loss(run="photos"):
    return read_json(f"runs/{run}/result.json")["loss"]


@pytest.fixture(params=RULES)
def release(request, unpack):
    unpack(f"awkward-{request.param}")
    return request.param


@pytest.mark.sampled(0, 1)
@pytest.mark.usefixtures("release")
def test_a_run_finds_its_images_and_scores_the_same(capsys):
    released = read_loss()
    assert main(["evaluate", "runs/photos"]) == 0
    assert "the data changed" not in capsys.readouterr().err
    assert read_loss() == pytest.approx(released, abs=ROUNDING)


@pytest.mark.sampled(0, 1)
def test_a_model_keeps_its_rules_away_from_its_run_and_when_saved_anew(release):
    path = Path("anew.safetensors")
    classifier.save(path, vision.load("runs/photos"))
    model, released = vision.load(path), pytest.approx(read_loss(), abs=ROUNDING)
    # Another folder, in which today's rules find the images that the release found in its own.
    unlisted = ("*.gif", "*.tif") if release == "0.4.0" else (".*",)
    shutil.copytree("photos", "other", ignore=shutil.ignore_patterns(*unlisted))
    for hidden in Path("other").rglob(".hidden.png"):
        hidden.rename(hidden.with_name("shown.png"))

    assert experiment.score_model(path, Path("other")).loss == released
    assert classifier.evaluate(model, vision.open_data("other")).loss == released
    right_shares = [
        share if Path(str(file)).parent.name == label else 1 - share
        for file, label, share in vision.classify(model, "other/test")
    ]
    assert -np.log(right_shares).mean() == released


@pytest.mark.sampled(0, 1)
def test_an_unfinished_run_ends_as_it_would_have(release):
    write_archive.train("photos", "runs/photos-stopped")
    # Weights are stored in half precision, where a last bit may differ.
    assert read_loss("photos-stopped") == pytest.approx(read_loss(), abs=1e-3)
    config = vision.load("runs/photos-stopped").config
    assert config.data.image_rules == RULES[release]
    score = experiment.train(config, "runs/photos-stopped")  # The model's own names the same run.
    assert score.loss == pytest.approx(read_loss(), abs=1e-3)


def test_a_run_and_its_model_keep_the_images_that_were_held_out(unpack, capsys):
    unpack("awkward-0.6.0")
    released = pytest.approx(read_loss("album"), abs=ROUNDING)
    assert main(["evaluate", "runs/album"]) == 0
    assert "the data changed" not in capsys.readouterr().err
    assert read_loss("album") == released
    shutil.copy("runs/album/classifier.safetensors", "alone.safetensors")
    assert experiment.score_model(Path("alone.safetensors"), Path("album")).loss == released


@pytest.mark.parametrize(
    ("written_by", "kind"),
    [
        *((release, kind) for release in RULES for kind in ("images", "texts")),
        *((release, "sounds") for release in SINCE_0_5),
    ],
)
def test_a_file_that_runs_by_itself_gives_the_same_also_when_saved_anew(written_by, kind, unpack):
    unpack(f"awkward-{written_by}")
    released, path = read_json("expected.json")[kind], f"{kind}.safetensors"
    np.testing.assert_allclose(awkward_inputs.measure_model(kind), released, atol=ROUNDING)
    gossamer.load_pretrained(path).save(path)
    np.testing.assert_allclose(awkward_inputs.measure_model(kind), released, atol=ROUNDING)


@pytest.mark.parametrize("model", awkward_inputs.CLASSIFIERS)
@pytest.mark.parametrize("written_by", SINCE_0_5)
def test_classifiers_of_each_format_give_the_same(written_by, model, unpack):
    unpack(f"awkward-{written_by}")
    released = read_json("expected.json")[model]
    assert awkward_inputs.measure_classifier(model) == pytest.approx(released, abs=ROUNDING)


@pytest.mark.parametrize("written_by", SINCE_0_5)
def test_the_default_recognizer_stays(written_by, unpack, monkeypatch):
    unpack(f"awkward-{written_by}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(Path("settings").absolute()))
    monkeypatch.delenv("GOSSAMER_MODEL")  # The suite sets it, and it precedes the stored choice.
    assert default_model.read() == "prompts"
