"""A run opens from another working folder."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.speech.config import hybrid_folder, stored_paths
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.decoding import hybrid
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import packed_transducer


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Has the folder runs/one, and `runs` is the working folder."""
    (tmp_path / "runs/one").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "runs")
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))
    return tmp_path


@pytest.mark.parametrize("name", ["prompts", "parakeet", "cmu"])
def test_a_name_is_not_taken_for_a_folder_beside_the_run(project, name):
    (project / name).mkdir()
    assert stored_paths.find(name, "one") == name


@pytest.mark.slow
def test_a_hybrid_is_scored_on_its_held_out_rows(project, capsys):
    names = "auth-thankyou", "vm-goodbye", "agent-pass"
    rows = [f"{PROMPTS / name}.flac\tgoodbye\n" for name in names]
    (project / "list.tsv").write_text("audio\ttext\n" + "".join(rows))
    shutil.copytree(hybrid_folder.find("hybrid"), "one", dirs_exist_ok=True)
    model = hybrid.read_run("one")
    data = replace(model.data, corpus="list.tsv", split_by="speakers")
    hybrid.save(Path("one", hybrid_folder.PACKED), model._replace(data=data))
    for words in [], ["--data", "../list.tsv"]:
        assert main(["evaluate", "one", *words]) == 0
        assert "the split `test`, 1 recordings" in capsys.readouterr().err


@pytest.mark.release
def test_a_transducer_finds_its_frozen_encoder(project, make_recognizer, monkeypatch):
    (project / "encoder").symlink_to(hybrid_folder.ENGLISH)
    made, path = make_recognizer(trunk="english"), project / "runs/one/made.safetensors"
    config = replace(made.config, model=replace(made.config.model, trunk="encoder"))
    monkeypatch.chdir(project)
    recognizer.save(path, made._replace(config=config))
    monkeypatch.chdir("runs")
    assert Path(recognizer.load(path).config.model.trunk).samefile(hybrid_folder.ENGLISH)
    assert packed_transducer.read(path).sample_rate == 8000


def test_the_model_that_a_run_began_with_may_be_a_run(project):
    (project / "first").mkdir()
    (project / "first/versions.json").touch()
    assert Path(stored_paths.find("first", "one", is_model=True)).samefile(project / "first")
