"""A small folder reads as the one that it was made of."""

import pytest

from gossamer.cli.main import main
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import word_search
from gossamer.speech.graphs import arpa, ngram

RECORDING = str(corpus.PROMPTS / "agent-pass.flac")


def test_an_export_hears_the_same_words(tmp_path, capsys):
    small = tmp_path / "small"
    assert main(["export", "hybrid", "--output", str(small)]) == 0
    assert f"gossamer transcribe --model {small} recording.wav" in capsys.readouterr().err
    heard = []
    for options in (["--model", "hybrid"], ["--model", str(small)]):
        assert main(["transcribe", *options, RECORDING]) == 0
        heard.append(capsys.readouterr().out)
    assert "password" in heard[0]
    assert heard[0] == heard[1]


@pytest.mark.release
def test_an_export_knows_the_words_of_its_language_model(tmp_path, capsys):
    texts = ["please enter your password", "followed by the pound key", "an unheard aardvark"]
    arpa.write_arpa(tmp_path / "few.arpa", ngram.train(texts))
    small = tmp_path / "small"
    words = ["export", "hybrid", "--output", str(small), "--arpa", str(tmp_path / "few.arpa")]
    assert main(words) == 0
    assert main(["transcribe", "--model", str(small), RECORDING]) == 0
    said = "please enter your password followed by the pound key"
    assert said in capsys.readouterr().out
    assert main(words) == 2
    assert f"{small}: exists; choose another folder, or replace it" in capsys.readouterr().err
    assert main([*words, "--overwrite", "--acoustic-scale", "0.3"]) == 0
    assert word_search.open_run(small).acoustic_scale == 0.3


@pytest.mark.slow
def test_options_of_transducers_are_refused(tmp_path, capsys):
    words = ["--output", str(tmp_path / "a")]
    assert main(["export", "hybrid", "--quantize", "int4_paper", *words]) == 2
    assert "leave out `--quantize`" in capsys.readouterr().err
    assert main(["export", "prompts", "--arpa", "a.arpa", *words]) == 2
    assert "leave out `--arpa`" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["notes", "few.arpa"])
def test_other_folders_are_left_alone(tmp_path, capsys, name):
    (tmp_path / name).mkdir()
    (tmp_path / name / "mine.txt").touch()
    assert main(["export", "hybrid", "--output", str(tmp_path / name), "--overwrite"]) == 2
    assert "is no export; choose another folder" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("name", "reason"), [("seed", "is no export"), ("mine.txt", "(mine.txt)")])
def test_only_an_export_is_overwritten(tmp_path, capsys, name, reason):
    for file in ("hybrid.safetensors", name):
        (tmp_path / file).write_text("kept")
    for more in ([], ["--overwrite"]):
        assert main(["export", "hybrid", "--output", str(tmp_path), *more]) == 2
        said = capsys.readouterr().err
        assert reason in said
        assert "--overwrite" not in said
    assert [file.read_text() for file in tmp_path.iterdir()] == ["kept", "kept"]
