"""A whole run: it learns, resumes bit for bit, and what it packs is what it scores."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

from gossamer.core.runs import metrics
from gossamer.language.translation import experiment, held_out, translator
from gossamer.language.translation.config import OptimizerConfig
from gossamer.language.translation.parallel import Pair, load_parallel


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))


def without_times(folder):
    return [{k: v for k, v in row.items() if k != "time"} for row in metrics.read_log(folder)]


@pytest.mark.release
def test_a_run_leaves_its_scores_and_its_translator(translation_run):
    folder, score = translation_run["folder"], translation_run["score"]
    result = json.loads((folder / "result.json").read_text())
    assert result["pairs"] == 10
    assert result["accuracy"] == score.tokens.accuracy
    assert result["greedy"] == score.greedy._asdict()
    assert result["beam"] == {"size": 2} | score.beam._asdict()
    model = translator.load(folder)
    assert result["parameters"] == sum(leaf.size for leaf in jax.tree.leaves(model.params))
    log = [row["loss"] for row in metrics.read_log(folder) if "loss" in row]
    assert np.mean(log[-3:]) < 0.8 * np.mean(log[:3])
    validations = [row for row in metrics.read_log(folder) if "validation/loss" in row]
    assert [row["step"] for row in validations] == [15, 30]


@pytest.mark.release
def test_an_interrupted_run_continues_bit_for_bit(translation_run, tmp_path, monkeypatch):
    config, folder = translation_run["config"], translation_run["folder"]

    def fail(*_, **__):
        raise RuntimeError("power cut")

    with monkeypatch.context() as patch:
        patch.setattr(translator, "score_tokens", fail)
        with pytest.raises(RuntimeError, match="power cut"):
            experiment.train(config, tmp_path / "two", show_progress=False)
    experiment.train(config, tmp_path / "two", show_progress=False)
    packed = [translator.load(path) for path in (folder, tmp_path / "two")]
    chex.assert_trees_all_equal(packed[0].params, packed[1].params)
    assert without_times(folder)[-1] == without_times(tmp_path / "two")[-1]


def test_another_configuration_is_refused(translation_run):
    config = replace(translation_run["config"], optimizer=OptimizerConfig(learning_rate=0.5))
    with pytest.raises(ValueError, match=r"learning_rate is 0.01 there and 0.5 here"):
        experiment.train(config, translation_run["folder"])


@pytest.mark.release
def test_scoring_again_gives_the_same(translation_run):
    folder = translation_run["folder"]
    seconds = json.loads((folder / "result.json").read_text())["training_seconds"]
    assert experiment.score_run(folder, beam=2) == translation_run["score"]
    assert json.loads((folder / "result.json").read_text())["training_seconds"] == seconds
    with pytest.raises(ValueError, match=r"no translator.safetensors there"):
        experiment.score_run(folder.parent)


@pytest.mark.release
def test_an_edited_table_moves_no_learned_pair_into_the_test(translation_run, tmp_path):
    table = Path(translation_run["config"].data.name)
    rows = table.read_text().replace("\ttrain", "\ttest", 20)
    (tmp_path / "edited.tsv").write_text(rows + "one more\tnoch eins\ttrain\n")
    text, edited = load_parallel(str(table)), load_parallel(str(tmp_path / "edited.tsv"))
    assert len(edited.test) == len(text.test) + 20
    folder = shutil.copytree(translation_run["folder"], tmp_path / "run")
    assert held_out.select_test_pairs(folder, edited) == list(text.test)

    (folder / held_out.FILE).unlink()  # as in a run of an earlier release
    with pytest.raises(ValueError, match=r"may have learned .* Put the data back"):
        held_out.select_test_pairs(folder, edited)
    more_tests = text._replace(test=[*text.test, Pair("one more", "noch eins")])
    assert held_out.select_test_pairs(folder, more_tests) == more_tests.test


@pytest.mark.release
def test_changed_pairs_are_noticed(translation_run, tmp_path, capsys):
    folder = tmp_path / "run"
    shutil.copytree(translation_run["folder"], folder)
    digests = json.loads((folder / "data.json").read_text())
    digests["pairs for tests"] = {"number": 9, "sha256": "of others"}
    (folder / "data.json").write_text(json.dumps(digests))
    assert experiment.score_run(folder, beam=2) == translation_run["score"]
    assert "pairs for tests (9 then, 10 now); the score is" in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"the data changed since .* began: pairs for tests"):
        experiment.train(translation_run["config"], folder)


@pytest.mark.release
def test_learners_need_not_wait(translation_run, tmp_path):
    config = translation_run["config"]
    learners = replace(config.learners, engine="threads")
    config = replace(config, learners=learners, optimizer=replace(config.optimizer, average=0.5))
    experiment.train(config, tmp_path / "run", show_progress=False)
    log = metrics.read_log(tmp_path / "run")
    assert np.mean([row["loss"] for row in log[-5:] if "loss" in row]) < 0.9 * log[0]["loss"]
    assert log[-2]["updates"] == 60


@pytest.mark.release
def test_a_run_finds_its_table_from_another_working_folder(translation_run, tmp_path, monkeypatch):
    folder, config = tmp_path / "run", translation_run["config"]
    shutil.copytree(translation_run["folder"], folder)
    stored = folder / "config.json"
    stored.write_text(stored.read_text().replace(config.data.name, "numbers.tsv"))
    monkeypatch.chdir(translation_run["folder"].parent)
    config = replace(config, data=replace(config.data, name="numbers.tsv"))
    experiment.train(config, folder, show_progress=False)
    monkeypatch.chdir(tmp_path)
    assert experiment.score_run("run", beam=2) == translation_run["score"]
