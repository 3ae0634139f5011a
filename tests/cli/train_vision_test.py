"""What the command line makes of its words, for image classifiers."""

import json

import numpy as np
import pytest
from PIL import Image, ImageDraw

from gossamer.cli import train_vision
from gossamer.cli.main import main
from gossamer.vision import experiment
from gossamer.vision.config import DataConfig, VisionConfig


@pytest.fixture
def trained(monkeypatch):
    runs = []
    monkeypatch.setattr(experiment, "train", lambda *arguments: runs.append(arguments))
    monkeypatch.setattr(train_vision, "offer_devices", lambda config: None)  # tests have theirs
    return runs


@pytest.mark.slow
def test_without_options_the_defaults_train(trained):
    assert main(["train", "vision"]) == 0
    ((config, folder),) = trained
    assert config == VisionConfig(DataConfig().with_flips_and_crops())
    assert folder.as_posix() == "runs/resnet18"


@pytest.mark.slow
def test_options_reach_the_run(trained, tmp_path):
    words = "--model mobilenet_v2 --width 0.25 --data cifar10 --learners 8 --optimizer.average 0.99"
    assert main(["train", "vision", *words.split(), "--run", str(tmp_path)]) == 0
    ((config, folder),) = trained
    assert (config.network.name, config.network.width) == ("mobilenet_v2", 0.25)
    assert (config.data.name, config.learners.number) == ("cifar10", 8)
    assert config.optimizer.average == 0.99
    assert folder == tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "flip", "whole_images"),
    [
        ("--data my/images", False, None),
        ("--data mnist", False, None),
        ("--data imagenet2012", True, False),
        ("--data my/images --data.changes.flip --data.no-whole-images", True, False),
        ("--data cifar10 --data.changes.no-flip --data.whole-images", False, True),
    ],
)
def test_only_the_built_in_sets_are_flipped_and_cropped(words, flip, whole_images, trained):
    assert main(["train", "vision", *words.split()]) == 0
    ((config, _),) = trained
    assert (config.data.changes.flip, config.data.whole_images) == (flip, whole_images)


def draw_arrow(generator, label):
    """An arrow to the left or to the right, on noise."""
    image = Image.fromarray(generator.integers(80, size=(32, 32, 3), dtype=np.uint8))
    x, y = generator.integers(14, 18, size=2)
    length = 8 if label else -8
    corners = [(x + length, y), (x - length, y - 8), (x - length, y + 8)]
    ImageDraw.Draw(image).polygon(corners, "white")
    return image


def draw_strip(generator, label):
    """A wide strip of noise, with or without a mark at one of its ends."""
    pixels = generator.integers(80, size=(48, 96, 3), dtype=np.uint8)
    left = generator.choice([2, 78])
    pixels[16:32, left : left + 16 * label] = 255
    return Image.fromarray(pixels)


@pytest.mark.release
@pytest.mark.parametrize("draw", [draw_arrow, draw_strip])
def test_augmentation_changes_no_label_of_a_users_images(draw, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(train_vision, "offer_devices", lambda config: None)  # tests have theirs
    generator = np.random.default_rng(0)
    for split in "train", "test":
        for label in 0, 1:
            (folder := tmp_path / "images" / split / str(label)).mkdir(parents=True)
            for number in range(40):
                draw(generator, label).save(folder / f"{number}.png")
    words = "--data images --model resnet6 --width 0.25 --optimizer.steps 80 --data.batch-size 32"
    words += " --learners 1 --statistics-images 80 --run run"
    assert main(["train", "vision", *words.split()]) == 0
    assert json.loads((tmp_path / "run/result.json").read_bytes())["accuracy"] > 0.9


@pytest.mark.slow
def test_help_names_networks(capsys):
    with pytest.raises(SystemExit, match="0"):
        main(["train", "vision", "--help"])
    shown = capsys.readouterr().out
    assert "common options:\n  --data DATA" in shown
    assert "efficientnet_b0" in shown
    assert "gossamer train vision --model resnet18" in shown


@pytest.mark.slow
def test_evaluate_scores_a_classifier(tmp_path, monkeypatch, capsys):
    scored = []
    monkeypatch.setattr(experiment, "score_run", scored.append)
    (tmp_path / "classifier.safetensors").write_text("")
    assert main(["evaluate", str(tmp_path)]) == 0
    assert scored == [str(tmp_path)]
    assert main(["evaluate", str(tmp_path), "--beam", "4"]) == 2
    assert "takes no options here" in capsys.readouterr().err
