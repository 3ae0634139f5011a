"""Both writers of checkpoints remove only what they wrote."""

import types

import jax.numpy as jnp
import orbax.checkpoint as ocp
import pytest
from orbax.checkpoint._src.path import atomicity_defaults

import gossamer
from gossamer.core.runs import checkpoint
from gossamer.core.training import Checkpointer

STATE = {"weights": jnp.ones(2)}


def by_checkpointer(folder, step):
    with Checkpointer(folder, keep=1) as checkpointer:
        checkpointer.restore(STATE)
        checkpointer.step(step, STATE)


def by_fit(folder, step):
    checkpoint.save(folder, step, STATE, keep=1)


def list_names(folder):
    return sorted(entry.name for entry in folder.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("save", [by_checkpointer, by_fit])
def test_other_folders_stay_under_orbaxs_rule_for_buckets(save, tmp_path, monkeypatch):
    as_bucket = types.SimpleNamespace(is_gcs_path=lambda path: True)
    monkeypatch.setattr(atomicity_defaults, "gcs_utils", as_bucket)
    names = ["data", "notes.orbax-checkpoint-tmp"]
    for name in names:
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text("the user's")
    for step in 1, 2:
        save(tmp_path, step)
    assert list_names(tmp_path) == ["2", *names]
    assert len(list(tmp_path.glob("*/file"))) == len(names)


@pytest.mark.slow
def test_checkpointer_resumes_an_orbax_folder_and_keeps_its_checkpoints(tmp_path):
    with ocp.CheckpointManager(tmp_path) as manager:
        for step in 1, 2:
            manager.save(step, args=ocp.args.StandardSave({"weights": jnp.full(2, 5.0 * step)}))
    with Checkpointer(tmp_path) as checkpointer:
        step, state = checkpointer.restore(STATE)
    assert (step, state["weights"].tolist()) == (2, [10, 10])
    for step in 3, 4:
        by_checkpointer(tmp_path, step)
    assert list_names(tmp_path) == ["1", "2", "4"]


@pytest.mark.slow
@pytest.mark.parametrize("save", [by_checkpointer, by_fit])
def test_a_linked_checkpoint_of_another_run_stays(save, tmp_path):
    save(tmp_path / "other", 1)
    files = set((tmp_path / "other").rglob("*"))
    (tmp_path / "run").mkdir()
    (tmp_path / "run/1").symlink_to(tmp_path / "other/1")
    save(tmp_path / "run", 2)
    assert set((tmp_path / "other").rglob("*")) == files


@pytest.mark.slow
@pytest.mark.parametrize("next_step", [2, 5, 9])
def test_a_checkpoint_after_the_resumed_one_is_set_aside(tmp_path, next_step, caplog):
    for step, weights in (1, STATE["weights"]), (5, jnp.full(2, jnp.nan)):
        with Checkpointer(tmp_path) as checkpointer:
            checkpointer.restore(STATE)
            checkpointer.step(step, {"weights": weights})
    with pytest.warns(UserWarning, match="has diverged"):
        by_checkpointer(tmp_path, next_step)
    by_checkpointer(tmp_path, 10)
    assert list_names(tmp_path) == ["10", "5-skipped-1"]
    assert f"has moved to {tmp_path / '5-skipped-1'}" in caplog.text
    assert jnp.isnan(gossamer.from_checkpoint(tmp_path / "5-skipped-1", STATE)["weights"]).all()


@pytest.mark.slow
def test_save_replaces_only_the_step_that_the_run_continues(tmp_path):
    for step in 3, 3:
        by_fit(tmp_path, step)
    assert list_names(tmp_path) == ["3"]
    checkpoint.save(tmp_path, 3, STATE, continued_step=2)
    by_fit(tmp_path, 1)
    assert list_names(tmp_path) == ["1", "3-skipped-1", "3-skipped-2"]
