"""From a checkpoint of timm and a folder to labels, scores and four bits, by the commands."""

import dataclasses
import itertools
import json
import shutil
from pathlib import Path

import chex
import jax
import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import save_file

from gossamer import vision
from gossamer.cli import train_vision
from gossamer.cli.main import main
from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.quantization.files import packing
from gossamer.core.runs import metrics
from gossamer.vision import classifier, experiment, fine_tuning, framing, pretrained
from gossamer.vision.image_files.image_rules import ImageRules
from gossamer.vision.models import catalog, torch_weights

from . import photos

COLORS = {"blue": (30, 30, 220), "green": (30, 220, 30), "red & <b>": (220, 30, 30)}
TRAIN = "train vision --data pets --model timm --data.size 32 --data.batch-size 8 "
TRAIN += "--optimizer.steps 2 --log-every 1"

pytestmark = pytest.mark.slow


def narrow_resnet(num_classes, options):
    options = dataclasses.replace(options, width=0.125)
    return catalog.ResNet(num_classes, (1, 1, 1, 1), "imagenet", options=options)


def write_checkpoint(folder, seed=0):
    generator, state = np.random.default_rng(seed), {}
    network = vision.create("resnet18_imagenet", 1000)
    shapes = jax.eval_shape(network.init, jax.random.key(0), np.zeros((1, 32, 32, 3), "f4"))
    for path, leaf in named_leaves(shapes):
        x = generator.normal(size=leaf.shape) * np.sqrt(2 / np.prod(leaf.shape[:-1]))
        if leaf.ndim == 1:
            x = 0.05 * x + path.endswith(("scale", "var"))
        x = x.transpose(3, 2, 0, 1) if x.ndim == 4 else x.T
        state[torch_weights._torch_name(path)] = np.ascontiguousarray(x, "f4")
    folder.mkdir(exist_ok=True)
    save_file(state, folder / "model.safetensors")
    inputs = {"mean": [0.5] * 3, "std": [0.25] * 3}
    settings = {"architecture": "resnet18", "pretrained_cfg": inputs}
    (folder / "config.json").write_text(json.dumps(settings))


@pytest.fixture(scope="module", autouse=True)
def home(tmp_path_factory):
    """The working folder, with `timm`, the images `pets`, and their run `run`."""
    folder, generator = tmp_path_factory.mktemp("home"), np.random.default_rng(0)
    for split, number in (("train", 5), ("val", 2)):
        for name, color in COLORS.items():
            (folder / "pets" / split / name).mkdir(parents=True)
            for i in range(number):
                pixels = color + generator.integers(-30, 30, (12, 16, 3))
                Image.fromarray(pixels.astype("u1")).save(folder / f"pets/{split}/{name}/{i}.png")
    shutil.copy(folder / "pets/val/blue/0.png", folder / "pets/val/green/wrong.png")
    entry = catalog.CATALOG["resnet18_imagenet"]._replace(make=narrow_resnet)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(catalog.CATALOG, "resnet18_imagenet", entry)
        patch.setattr(train_vision, "offer_devices", lambda config: None)  # tests have theirs
        patch.setenv("TFDS_DATA_DIR", str(folder / "prepared"))
        patch.chdir(folder)
        write_checkpoint(folder / "timm")
        assert main(f"{TRAIN} --run run".split()) == 0
        yield folder


def find_changed_layers(run):
    start = pretrained.read_variables(pretrained.open_checkpoint("timm"), "resnet18_imagenet")
    end = dict(named_leaves(vision.load(run).variables))
    return {
        "/".join(name.split("/")[:2])
        for name, x in named_leaves(start)
        if not np.array_equal(np.asarray(x, "f2"), end[name])
    }


def test_only_the_last_stage_learns(home):
    assert find_changed_layers("run") == {"params/layer4.0"}
    assert json.loads((home / "run/result.json").read_text())["accuracy"] == 6 / 7
    assert vision.load("run").scale.std == (0.25,) * 3
    assert packing.read_format("run/classifier.safetensors") == "gossamer-image-classifier-2"


@pytest.mark.release
@pytest.mark.parametrize("frozen_stages", [0, 3, 4])
def test_kept_maps_give_the_loss_of_the_whole_network(frozen_stages):
    model, data = vision.load("run"), vision.open_data("pets")
    network = dataclasses.replace(model.config.network, frozen_stages=frozen_stages)
    changes = dataclasses.replace(model.config.data.changes, flip=False)
    batch = dataclasses.replace(model.config.data, batch_size=30, changes=changes)  # two epochs
    config = dataclasses.replace(model.config, network=network, data=batch)
    data = dataclasses.replace(data, scale=model.scale, test=data.train)
    start = fine_tuning.start(config, data, model.variables, show_progress=False)
    # The fitted layer leaves no loss to compare, so a random one takes its place.
    head = {"kernel": np.random.default_rng(0).normal(size=(64, 3)) / 8, "bias": np.zeros(3)}
    head = {"fc": jax.tree.map(np.float32, head)}
    rows = jax.tree.map(lambda x: x[0], next(start.batches()))
    loss, _ = jax.jit(start.loss)({"params": start.variables["params"] | head}, rows, None)
    variables = model.variables | {"params": model.variables["params"] | head}
    whole = classifier.evaluate(model._replace(variables=variables), data)
    assert loss == pytest.approx(whole.loss, rel=2e-3)  # maps in half precision


def test_the_report_shows_confusions_and_the_worst_image(home):
    text = (home / "run/report.html").read_text()
    assert '<th scope="row">green</th><td>blue</td><td>1</td><td>33%</td>' in text
    assert text.count("<figcaption>") == 1
    assert "<small>green/wrong.png</small>" in text


def test_classify_prints_files_labels_and_probabilities(home, capsys):
    (home / "broken.jpg").write_text("no image")
    files = ["pets/val/green/wrong.png", "broken.jpg", "pets/val/red & <b>", "absent.png"]
    with pytest.warns(UserWarning, match="broken.jpg: not a readable|absent.png: No such"):
        assert main(["classify", "--model", "run", *files]) == 1
    lines = [line.split("\t") for line in capsys.readouterr().out.splitlines()]
    found = vision.classify("run", files[::2])
    assert lines == [[file, label, f"{p:.3f}"] for file, label, p in found]
    assert [x.label for x in found] == ["blue", "red & <b>", "red & <b>"]
    assert all(0.5 < x.probability <= 1 for x in found)
    assert vision.classify("run", [np.full((90, 50, 3), COLORS["green"], "u1")])[0].label == "green"
    with pytest.raises(ValueError, match=r"broken\.jpg: not a readable image"):
        vision.classify("run", "broken.jpg")


def test_evaluate_takes_a_folder_with_some_of_the_classes(home, capsys):
    shutil.copytree("pets/val/green", "other/green")
    before = (home / "run/result.json").read_text()
    assert main(["evaluate", "run", "--data", "other"]) == 0
    assert "other: accuracy 66.7%" in capsys.readouterr().out
    assert (home / "run/result.json").read_text() == before
    shutil.copytree("pets/val/green", "other/lime")
    assert main(["evaluate", "run", "--data", "other"]) == 2
    assert "classes that the model lacks, such as ['lime']" in capsys.readouterr().err


@pytest.mark.release
def test_a_run_resumes_bit_for_bit_but_not_from_other_weights(home, monkeypatch, capsys):
    shutil.copytree("timm", "copy")
    command = f"{TRAIN} --model copy --checkpoint-every 1 --run again".split()
    load = fine_tuning._Batches.load
    with monkeypatch.context() as patch:
        patch.setattr(fine_tuning._Batches, "load", lambda self, n: 1 / 0 if n else load(self, n))
        with pytest.raises(ZeroDivisionError):
            main(command)
    assert main(command) == 0
    chex.assert_trees_all_equal(vision.load("again").variables, vision.load("run").variables)
    write_checkpoint(home / "copy", seed=1)
    assert main(command) == 2
    assert "copy: has changed since the run" in capsys.readouterr().err


@pytest.mark.parametrize(
    "rules", [pytest.param(ImageRules.V0_5, marks=pytest.mark.release), ImageRules.V0_7]
)
def test_a_run_scores_its_held_out_images_from_anywhere(rules, home, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    photos.write(tmp_path / "pets", {"猫": 20, "пёс": 20, "lynx": 1})
    shutil.copytree(home / "timm", "timm")
    config = vision.load(home / "run").config
    config = dataclasses.replace(config, data=dataclasses.replace(config.data, image_rules=rules))
    score = experiment.train(config, "runs/pets")
    first = capsys.readouterr()
    assert "in 3 classes: lynx (1 + 0), пёс (" in first.err
    page = (tmp_path / "runs/pets/report.html").read_text(encoding="utf-8")
    assert "<th><span>猫</span></th>" in page
    for text in (first.err, page):
        assert "tends to be optimistic" in text
        assert "classes have no held-out image" in text
    model = vision.load("runs/pets")
    assert classifier.evaluate(model, vision.open_data("pets")) == score
    if rules == ImageRules.V0_5:  # which recorded no location
        config = dataclasses.replace(config, data=dataclasses.replace(config.data, location=None))
        classifier.save("runs/pets/classifier.safetensors", model._replace(config=config))
        stored = json.loads((tmp_path / "runs/pets/config.json").read_text())
        del stored["data"]["location"]
        (tmp_path / "runs/pets/config.json").write_text(json.dumps(stored))

    def evaluate(words):
        status = main(["evaluate", *words.split()])
        return status, *capsys.readouterr()

    monkeypatch.chdir(tmp_path.parent)
    run, pets = tmp_path / "runs/pets", tmp_path / "pets"
    for words in (f"{run}", f"{run} --data {pets}", f"{run}/classifier.safetensors"):
        assert evaluate(words)[:2] == (0, first.out)
    shutil.copytree(pets / "lynx", tmp_path / "some/lynx")
    assert "1 of 1 held-out images" in evaluate(f"{run} --data {tmp_path}/some")[2]
    (tmp_path / "moved").mkdir()
    moved = pets.rename(tmp_path / "moved/pets")
    assert "is not found; put it back" in evaluate(f"{run}")[2]
    assert evaluate(f"{run} --data {moved}")[:2] == (0, first.out)


@pytest.mark.release
def test_a_model_names_nothing_private_and_a_copy_scores_its_own(
    home, tmp_path, monkeypatch, capsys
):
    project = tmp_path / "some-user"
    scans = shutil.copytree("pets", project / "scans")
    shutil.copy(scans / "train/blue/0.png", scans / "val/blue/some-patient.png")
    weights = shutil.copytree("timm", project / "weights")
    assert main(f"{TRAIN} --data {scans} --model {weights} --run {project}/runs/a".split()) == 0
    file = project / "runs/a" / experiment.PACKED
    for name in (b"some-user", b"some-patient", b"scans"):
        assert name not in file.read_bytes()
    assert "some-user" not in (project / "runs/a/report.html").read_text()
    assert vision.load(file).config.data.copies == ("val/blue/some-patient.png",)

    copy = shutil.copytree(project, tmp_path / "copy")
    shutil.rmtree(copy / "scans/val/green")
    shutil.copy(file, copy / "near.safetensors")
    shutil.copy(file, tmp_path / "far.safetensors")
    monkeypatch.chdir(tmp_path)
    capsys.readouterr()
    for model, number in [
        ("some-user/runs/a", 8),
        ("copy/runs/a", 5),
        ("copy/near.safetensors", 5),
    ]:
        assert main(["evaluate", model]) == 0
        assert f", {number} images)" in capsys.readouterr().out
    assert main(["evaluate", "far.safetensors"]) == 2
    assert "name the folder by `gossamer evaluate --data`" in capsys.readouterr().err
    assert main(["evaluate", "far.safetensors", "--data", str(scans)]) == 0
    assert ", 8 images)" in capsys.readouterr().out


@pytest.mark.release
def test_the_ends_of_wide_images_are_seen_by_default(tmp_path):
    generator = np.random.default_rng(0)
    for label in ("good", "faulty"):
        (tmp_path / "strips" / label).mkdir(parents=True)
        for number in range(40):
            pixels = generator.integers(60, 160, (16, 48, 3), np.uint8)
            if label == "faulty":
                pixels[:, :12] = (255, 0, 0)
            Image.fromarray(pixels).save(tmp_path / "strips" / label / f"{number}.png")
    command = f"{TRAIN} --data {tmp_path}/strips --network.frozen-stages 4 --run {tmp_path}/"
    assert main(f"{command}middle --data.no-whole-images".split()) == 0
    assert main(f"{command}whole".split()) == 0
    middle, whole = (experiment.score_model(tmp_path / run) for run in ("middle", "whole"))
    assert whole.loss < 0.2 < 0.6 < middle.loss  # Guessing has a loss of log 2.


@pytest.mark.release
def test_the_chosen_framing_is_stored_and_a_flag_wins(home, tmp_path, monkeypatch):
    def train(run, options=""):
        assert main(f"{TRAIN} --run {tmp_path / run} {options}".split()) == 0
        return vision.load(tmp_path / run).config.data.whole_images

    monkeypatch.setattr(framing, "prefers_crops", lambda *_: True)
    assert train("chosen") is False
    assert train("flag", "--data.whole-images") is True
    monkeypatch.setattr(framing, "prefers_crops", lambda *_: False)
    assert train("chosen") is False


@pytest.mark.release
def test_the_interval_counts_pictures_and_not_their_exposures(tmp_path, capsys):
    for file in list(photos.write(tmp_path / "parts", {"good": 10, "bad": 10}).rglob("*.png")):
        with Image.open(file) as image:
            for gain in (0.85, 0.9, 0.95):
                darker = Image.fromarray((gain * np.asarray(image)).astype("u1"))
                darker.save(file.with_stem(f"{file.stem} {gain}"))
    assert main(f"{TRAIN} --data {tmp_path}/parts --run {tmp_path}/run".split()) == 0
    trained = capsys.readouterr()
    assert "8 held-out images are copies or near copies of 2 pictures" in trained.err
    result = json.loads((tmp_path / "run/result.json").read_text())
    assert result["accuracy_low"] < result["accuracy_high"]
    for end in (result["accuracy_low"], result["accuracy_high"]):  # Wilson's equation, for two
        assert (result["accuracy"] - end) ** 2 == pytest.approx(1.96**2 * end * (1 - end) / 2)
    assert main(["evaluate", f"{tmp_path}/run/{experiment.PACKED}"]) == 0
    assert capsys.readouterr().out == trained.out
    shutil.copytree(tmp_path / "parts/good", tmp_path / "other/good")
    assert main(["evaluate", f"{tmp_path}/run", "--data", f"{tmp_path}/other"]) == 0
    assert "40 held-out images are copies or near copies of 10 pictures" in capsys.readouterr().err


@pytest.mark.release
def test_a_run_counts_copies_and_resumes_by_another_path_to_its_folder(tmp_path, capsys):
    shutil.copytree("pets", "twice")
    shutil.copy("twice/train/blue/0.png", "twice/val/blue/0.png")
    for name in ("twice", "pets/../twice"):
        assert main(f"{TRAIN} --data {name} --run {tmp_path}".split()) == 0
        assert "twice/val/blue/0.png, are copies" in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [
        "--learners 4",
        "--learners 2 --engine threads",
        "--learners 2 --learners.algorithm ssgd --compression.scheme sparse",
        "--quantize int4 --statistics-images 32",
    ],
)
def test_the_options_of_any_training_apply(options, tmp_path):
    assert main([*f"{TRAIN} {options}".split(), "--run", str(tmp_path)]) == 0
    assert np.isfinite([row["loss"] for row in metrics.read_log(tmp_path)]).all()
    assert vision.classify(tmp_path, "pets/val/blue/1.png")[0].label == "blue"
    if "int4" in options:
        assert vision.load(tmp_path).variables["params"]["layer1.0"]["conv1"]["kernel"].bits == 4
    else:
        assert find_changed_layers(tmp_path) == {"params/layer4.0"}


@pytest.mark.release
def test_quantize_takes_the_run(home, capsys):
    assert main(["quantize", "run", "--output", "small.safetensors"]) == 0
    small, original = home / "small.safetensors", home / "run" / experiment.PACKED
    assert small.stat().st_size < original.stat().st_size
    exact, rounded = (vision.classify(x, "pets/val") for x in ("run", "small.safetensors"))
    assert [x.label for x in rounded] == [x.label for x in exact]
    assert main(["evaluate", "small.safetensors"]) == 0
    assert "pets: accuracy 85.7%" in capsys.readouterr().out
    assert main(["quantize", "small.safetensors", "--output", "smaller.safetensors"]) == 2
    assert "is quantized already" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (f"{TRAIN} --width 0.5", "`network.width` must be 1"),
        (f"{TRAIN} --network.frozen-stages 5", "must be in [0, 4]"),
        (f"{TRAIN} --network.frozen-stages 2 --quantize int4", "all layers must adapt"),
        ("train vision --network.frozen-stages 2", "needs a pretrained `--model`"),
        ("train vision --model pets", "must be timm's plain resnet18"),
        ("classify --model run", "no images are given"),
        ("classify --model run timm", "timm: has no images"),
        ("classify --model timm pets", "`gossamer train vision`"),
        ("evaluate timm --data pets", "timm holds neither an image classifier nor a recognizer"),
        ("quantize run --output run/classifier.safetensors --overwrite", "of the model itself"),
        ("quantize run --output small.onnx", "must end in .safetensors"),
    ],
)
def test_bad_input_is_refused(command, message, home, capsys):
    assert main(command.split()) == 2
    assert message in capsys.readouterr().err
    assert not (home / "runs").exists()


def test_a_configuration_must_name_the_pretrained_architecture(home):
    with pytest.raises(ValueError, match=r"`network\.name` must be resnet18_imagenet"):
        pretrained.read_variables(pretrained.open_checkpoint("timm"), "resnet50")


@pytest.mark.release
def test_a_pretrained_network_gets_dim_16_bit_images_by_their_own_scale():
    generator = np.random.default_rng(0)
    for split, name, number in itertools.product(("train", "val"), ("dark", "light"), range(4)):
        (folder := Path("dim", split, name)).mkdir(parents=True, exist_ok=True)
        pixels = generator.integers(300, 320, (12, 16)) + 100 * (name == "light")  # one upper byte
        Image.fromarray(pixels.astype("u2")).save(folder / f"{number}.png")
    assert main(f"{TRAIN} --run dim-run".replace("pets", "dim").split()) == 0
    assert vision.load("dim-run").scale == vision.open_data("dim").scale
    assert [x.label for x in vision.classify("dim-run", "dim/val")] == ["dark"] * 4 + ["light"] * 4
