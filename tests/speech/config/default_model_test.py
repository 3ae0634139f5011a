import shutil
import sys

import pytest

from gossamer.cli import serve, transcribe
from gossamer.cli.main import main
from gossamer.core import hub_names
from gossamer.speech.config import bundled, default_model
from gossamer.speech.parakeet import cached

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))
    monkeypatch.setattr(cached, "cache_dir", lambda: tmp_path / "cache")
    monkeypatch.chdir(tmp_path)


def chosen(*words):
    return transcribe._parse(["a.wav", *words]).model


def test_a_choice_holds_until_the_next_one(tmp_path, monkeypatch):
    assert (chosen(), chosen("--stream")) == ("english", "english-transducer")
    shutil.copy(bundled.shipped_file("prompts"), "mine.safetensors")
    assert main(["transcribe", "--run", "mine.safetensors", "--set-default"]) == 0
    assert chosen() == serve._parse([]).model == str(tmp_path / "mine.safetensors")
    assert chosen("--model", "hybrid") == "hybrid"
    with monkeypatch.context() as patch:
        patch.setenv("GOSSAMER_MODEL", "hybrid")
        assert chosen() == "hybrid"

    (tmp_path / "mine.safetensors").unlink()
    with pytest.raises(ValueError, match=r"default model .* is gone; choose another"):
        chosen()
    assert main(["transcribe", "--model", "english", "--set-default"]) == 0
    assert (chosen(), chosen("--stream")) == ("english", "english-transducer")


@pytest.mark.parametrize("words", [[], ["--model", "parrot"]])
def test_only_a_model_that_opens_is_kept(words):
    assert main(["transcribe", "--set-default", *words]) == 2
    assert not default_model.is_chosen()


def test_a_terminal_is_told_of_parakeet_before_the_work(capsys, monkeypatch):
    def messages():
        assert main(["transcribe", "absent.wav"]) == 2
        return capsys.readouterr().err

    assert "Parakeet" not in messages()
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    told = messages()
    assert told.index("2.5 GB") < told.index("minutes") < told.index("--set-default")
    assert told.index("--set-default") < told.index("no such file")

    weights = cached.find_file(hub_names.REVISIONS[hub_names.SHORT_NAMES["parakeet"]], 4)
    weights.parent.mkdir(parents=True)
    weights.touch()
    assert "in the cache already" in messages()
    default_model.write("english")
    assert "Parakeet" not in messages()
