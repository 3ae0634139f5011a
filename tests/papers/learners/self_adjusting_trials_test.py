"""The search for the highest stable learning rate, and the training of the small networks."""

import dataclasses
import math
import types

import numpy as np
import optax
import pytest
from PIL import Image

from gossamer.papers.learners import self_adjusting, tasks
from gossamer.papers.learners import self_adjusting_trials as trials
from gossamer.papers.learners.workers import Arm, Run
from gossamer.papers.trials import Trials


def search(limits, first_rates):
    def converge(runs):
        return [run.rate < limits[run.split] for run in runs]

    return trials.find_highest_stable(converge, [Run(*x) for x in enumerate(first_rates)])


def test_each_search_ends_just_below_its_limit_from_either_side():
    assert search([2.1, 2.1, 4.1], [0.25, 2.0, 16.0]) == pytest.approx([2.0, 2.0, 4.0])


def test_a_search_that_finds_no_limit_gives_no_number():
    assert search([0, 1.1, math.inf], [1.0] * 3) == pytest.approx(
        [math.nan, 1, math.nan], nan_ok=True
    )


@pytest.mark.release
def test_mapped_seeds_get_the_diagnoses_of_single_runs(map_as_on_an_accelerator):
    small = trials._OnImages(tasks.digits(), Arm("complete", 5, 100), steps=20)
    alone = trials._diagnose(small, [0, 1])
    map_as_on_an_accelerator()
    for found, expected in zip(trials._diagnose(small, [0, 1]), alone, strict=True):
        for name in expected:  # The effective rates are rounded to three digits.
            np.testing.assert_allclose(found[name], expected[name], atol=2e-3)


def test_the_large_cnn_has_the_papers_recipe():
    cnn = self_adjusting.SCALES["paper"].cnn
    assert (cnn.steps, cnn.rate, cnn.sgd.drops) == (1953, 0.8, (976, 1464))  # 320 epochs
    optimizer = cnn.sgd._replace(drops=(1, 2)).at(0.8)
    found, expected, velocity = np.float32(1), 1.0, 0.0
    state = optimizer.init(found)
    for rate in 0.8, 0.08, 0.008:
        update, state = optimizer.update(np.float32(0.01), state, found)
        found = optax.apply_updates(found, update)
        velocity = 0.9 * velocity + 0.01 + 5e-4 * expected
        expected -= rate * velocity
        assert found == pytest.approx(expected, rel=1e-6)


@pytest.mark.release
def test_a_scale_trains_its_cnn_on_the_images_of_a_folder(tmp_path, monkeypatch):
    generator = np.random.default_rng(0)
    for label, brightness in ("dark", 0), ("light", 150):
        (tmp_path / "images" / label).mkdir(parents=True)
        for number in range(15):
            pixels = generator.integers(brightness, brightness + 100, (20, 24, 3), np.uint8)
            Image.fromarray(pixels).save(tmp_path / "images" / label / f"{number}.png")
    (tmp_path / "recordings.tsv").touch()

    def load(manifest, _):
        return types.SimpleNamespace(speakers=types.SimpleNamespace(name=manifest, contents=list))

    # Only the CNN's search runs, and only its first rate.
    def search(converge, runs):
        return converge(runs) if converge.args[0] == "CNN" else [None]

    monkeypatch.setattr(trials.dblstm, "load", load)
    monkeypatch.setattr(trials, "Training", lambda *_, **__: None)
    monkeypatch.setattr(trials, "_diagnose", lambda *_: [{}])
    monkeypatch.setattr(trials, "find_highest_stable", search)
    monkeypatch.setattr(trials.LargeCnn, "steps", 12)
    cnn = trials.LargeCnn(tasks.CatalogNetwork("resnet6", 0.125), batch=32, epochs=1)
    plan = dataclasses.replace(self_adjusting.SCALES["medium"], cnn=cnn, splits=1)
    results = trials.measure(plan, str(tmp_path), Trials(tmp_path / "trials"))
    assert results["stable"]["CNN"] == {"SSGD": [True], "DPSGD": [True]}
    assert results["cnn"] == "ResNet-6 of width 0.125"
    assert results["data"].startswith(str(tmp_path / "recordings.tsv"))
    assert "images of 32 x 32" in results["data"]
