import shutil
from pathlib import Path

import pytest

from gossamer import speech
from gossamer.cli import serve, transcribe
from gossamer.cli.main import main
from gossamer.core.models import hub_names
from gossamer.speech.config import bundled, default_model
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.recognizers.parakeet import cached

pytestmark = pytest.mark.slow

RECORDING = str(PROMPTS / "auth-thankyou.flac")


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    monkeypatch.delenv("GOSSAMER_MODEL", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))
    monkeypatch.setattr(cached, "cache_dir", lambda: tmp_path / "cache")
    monkeypatch.chdir(tmp_path)


def chosen(*words):
    return transcribe._parse(["a.wav", *words]).model


def test_a_choice_holds_until_the_next_one(tmp_path, monkeypatch):
    assert chosen() == chosen("--stream") == serve._parse([]).model == "parakeet"
    shutil.copy(bundled.shipped_file("prompts"), "mine.safetensors")
    assert main(["transcribe", "--model", "mine.safetensors", "--set-default"]) == 0
    assert chosen() == serve._parse([]).model == str(tmp_path / "mine.safetensors")
    assert chosen("--model", "hybrid") == "hybrid"
    with monkeypatch.context() as patch:
        patch.setenv("GOSSAMER_MODEL", "hybrid")
        assert chosen() == "hybrid"

    (tmp_path / "mine.safetensors").unlink()
    with pytest.raises(ValueError, match=r"default model .* is gone; choose another"):
        chosen()
    assert main(["transcribe", "--model", "english", "--set-default"]) == 0
    assert chosen() == "english"


@pytest.mark.parametrize("words", [[], ["--model", "parrot"]])
def test_only_a_model_that_opens_is_kept(words):
    assert main(["transcribe", "--set-default", *words]) == 2
    assert default_model.read() is None


@pytest.mark.usefixtures("mock_hub")
def test_without_parakeet_the_work_stops_and_english_is_named(capsys):
    for words in ["transcribe", RECORDING], ["serve", "--port", "0"]:
        assert main(words) == 2
        printed = capsys.readouterr()
        assert not printed.out
        assert "`--model english`" in printed.err
    with pytest.raises(ValueError, match=r'Parakeet is not available.*load\("english"\)'):
        speech.load()


@pytest.mark.release
def test_the_default_announces_its_download(parakeets, mock_hub, capsys):
    name = hub_names.SHORT_NAMES["parakeet"]
    files = {path.name: path.read_bytes() for path in parakeets["tdt"].iterdir()}
    weights = files.pop("model.safetensors")
    mock_hub.publish(name, hub_names.REVISIONS[name], files)
    command = ["transcribe", "--bits=32", "--no-vad", RECORDING]
    assert main(command) == 2  # the settings have come, but the weights do not
    printed = capsys.readouterr().err
    assert printed.index("downloading about") < printed.index("`--model english`")

    shutil.rmtree("downloads")  # which remembers that the file was missing
    mock_hub.publish(name, hub_names.REVISIONS[name], files | {"model.safetensors": weights})
    assert main(command) == 0
    expected = speech.load(bits=32, vad=False).transcribe(RECORDING).text
    assert capsys.readouterr().out == f"{expected}\n"


@pytest.mark.release
def test_the_example_alignment_and_mistakes_need_no_download(mock_hub, capsys):
    assert main(["transcribe", "--example"]) == 0
    assert capsys.readouterr().out.startswith("please enter your password")
    assert main(["align", RECORDING, "thank you"]) == 0
    assert main(["transcribe", "absent.wav"]) == 2
    Path("auth-thankyou.txt").write_text("corrected")
    assert main(["transcribe", "--output", ".", RECORDING]) == 2
    assert main(["transcribe", "--runtime", "onnx", RECORDING]) == 2
    assert not mock_hub.requests
