"""A model that is passed on holds no path of its maker, and has them all within its run."""

import json
import shutil
from dataclasses import replace

import pytest

from gossamer.core.runs import run_folder
from gossamer.speech.config import hybrid_folder, private_paths
from gossamer.speech.config.run import DataConfig, LabelNoiseConfig, SpeechConfig
from gossamer.speech.decoding import hybrid
from gossamer.speech.recognizers.deployment import hybrid_export
from gossamer.speech.runtime import packed_hybrid
from gossamer.speech.training import training_data


@pytest.fixture
def home(tmp_path):
    (folder := tmp_path / "jane-doe").mkdir()
    (folder / "patients.tsv").write_text("audio\ttext\na.wav\tyes\n")
    return folder


def test_a_transducer_has_its_paths_only_within_its_run(home):
    config = SpeechConfig(
        data=DataConfig(corpus=str(home / "patients.tsv")),
        model=replace(SpeechConfig().model, trunk=str(home / "encoder")),
        label_noise=LabelNoiseConfig(alternatives=str(home / "patients.jsonl")),
        start_from=str(home / "patients"),
    )
    hidden = private_paths.hide_transducer(config)
    assert "jane-doe" not in repr(hidden)
    assert "patients" not in repr(hidden)
    assert hidden.model.trunk == "encoder"
    file = home / "recognizer.safetensors"
    assert private_paths.restore_transducer(hidden, file) == hidden
    (home / "config.json").write_text(json.dumps(run_folder.as_json(config)))
    assert private_paths.restore_transducer(hidden, file) == config
    assert private_paths.restore_transducer(hidden, home / "other.safetensors") == hidden


def test_a_shared_model_knows_its_list_again_and_asks_for_it(home):
    data = private_paths.hide_data(DataConfig(corpus=str(home / "patients.tsv")))
    copy = shutil.copy(home / "patients.tsv", home / "copy.tsv")
    assert training_data.is_same_list(data.corpus, str(copy))
    copy.write_text("audio\ttext\nb.wav\tno\n")
    assert not training_data.is_same_list(data.corpus, str(copy))
    with pytest.raises(ValueError, match="name the run folder, or a list of recordings"):
        training_data.load_corpus(SpeechConfig(data=data))


@pytest.mark.parametrize(
    ("encoding", "word"), [("cp1252", "déjà"), ("cp1250", "żółć"), ("cp1254", "değil")]
)
def test_a_shared_model_knows_its_list_saved_again_as_utf_8(home, encoding, word):
    path, text = home / "patients.tsv", f"audio\ttext\na.wav\t{word}\n"
    path.write_text(text, encoding, newline="\r\n")
    hidden = private_paths.hide_corpus(str(path))
    for form, line_end in (("utf-8-sig", "\r\n"), ("utf-8", "\n")):
        path.write_text(text, form, newline=line_end)
        assert training_data.is_same_list(hidden, str(path))
    assert not training_data.is_same_list(hidden, str(home))


@pytest.mark.release
def test_the_export_of_an_earlier_run_holds_no_path(home, tmp_path):
    run = shutil.copytree(hybrid_folder.PRETRAINED, home / "run")
    model = hybrid.read_run(run)
    data = replace(model.data, corpus=str(home / "patients.tsv"))
    hybrid.save(run / hybrid_folder.PACKED, model._replace(data=data))
    paths = {"lexicon": str(home / "words.txt"), "start_from": str(home / "patients")}
    config = run_folder.read_config(run) | paths | {"data": run_folder.as_json(data)}
    (run / "config.json").write_text(json.dumps(config))
    for name in hybrid_export.export(run, tmp_path / "export"):
        content = (tmp_path / "export" / name).read_bytes()
        assert b"jane-doe" not in content
        assert b"patients.tsv" not in content
    exported = packed_hybrid.read(tmp_path / "export" / hybrid_folder.PACKED)
    assert training_data.is_same_list(exported.data.corpus, data.corpus)
