"""A run finds its data from any working folder."""

import shutil
from pathlib import Path

import pytest

from gossamer.core.runs import data_paths


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project/runs/one").mkdir(parents=True)
    (tmp_path / "project/pairs.tsv").touch()
    monkeypatch.chdir(tmp_path / "project")
    data_paths.note(Path("runs/one"), "pairs.tsv", None)
    return Path.cwd()


def test_the_noted_file_goes_before_another_of_its_name(project, monkeypatch):
    assert data_paths.find("pairs.tsv", "runs/one") == "pairs.tsv"
    monkeypatch.chdir("runs")
    Path("pairs.tsv").touch()
    assert data_paths.find("pairs.tsv", "one") == str(project / "pairs.tsv")


@pytest.mark.parametrize("has_note", [True, False])
def test_a_project_may_move(has_note, project, monkeypatch):
    if not has_note:
        Path("runs/one", data_paths.FILE).unlink()
    monkeypatch.chdir(project.parent)
    moved = project.rename(project.with_name("moved"))
    assert data_paths.find("pairs.tsv", "moved/runs/one") == str(moved / "pairs.tsv")
    assert data_paths.find("absent.tsv", "moved/runs/one") == "absent.tsv"


def test_a_run_is_not_taken_for_the_data_after_which_it_is_named(project, monkeypatch):
    Path("one").mkdir()
    Path("runs/one/versions.json").touch()
    monkeypatch.chdir("runs")
    assert data_paths.find("one", "one") == str(project / "one")


@pytest.mark.parametrize("is_absolute", [False, True])
def test_a_copy_of_a_project_takes_its_own_data(is_absolute, project):
    name = str(project / "pairs.tsv") if is_absolute else "pairs.tsv"
    data_paths.note(Path("runs/one"), name)
    Path("runs/one/config.json").write_text("{}")
    copy = shutil.copytree(project, project.with_name("copy"))
    assert data_paths.find(name, copy / "runs/one") == str(copy / "pairs.tsv")
    assert data_paths.find(name, "runs/one") == name
    (copy / "pairs.tsv").unlink()
    assert data_paths.find(name, copy / "runs/one") == name


def test_a_run_in_another_project_keeps_its_data_and_says_so(project):
    other = shutil.copytree(project, project.with_name("other"))
    Path("runs/one/config.json").write_text('{"seed": 0}')
    (other / "runs/one/config.json").write_text('{"seed": 1}')
    assert data_paths.find("pairs.tsv", other / "runs/one") == "pairs.tsv"
    remark = data_paths.tell_apart("pairs.tsv", other / "runs/one", "pairs.tsv")
    assert remark.endswith(f"{project / 'pairs.tsv'}, and not {other / 'pairs.tsv'}.")
    assert data_paths.tell_apart("pairs.tsv", "runs/one", "pairs.tsv") is None
