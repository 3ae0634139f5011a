import numpy as np
import pytest
import soundfile

from gossamer.cli.main import main
from gossamer.speech.corpora.corpus import PROMPTS

RECORDING = str(PROMPTS / "agent-pass.flac")
TEXT = "please enter your password followed by the pound key"
STARTS = [0.0, 0.32, 0.53, 0.71, 1.73, 2.16, 2.3, 2.39, 2.8]  # by pocketsphinx, see words.tsv


def check_starts(lines):
    starts = [float(line.split()[2]) for line in lines]
    np.testing.assert_allclose(starts, STARTS, atol=0.15)
    assert np.median(np.abs(np.subtract(starts, STARTS))) < 0.06


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("encoding", [None, "utf-8", "utf-16"])
def test_words_start_where_they_are_spoken(tmp_path, capsys, encoding):
    text = TEXT
    if encoding is not None:
        text = tmp_path / "text.txt"
        text.write_text(TEXT, encoding)
    assert main(["align", RECORDING, str(text)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[4] for line in lines] == TEXT.split()
    assert 0.5 < np.median([float(line.split()[5]) for line in lines]) <= 1
    check_starts(lines)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["txet.txt", "texts/one", "my text.txt", "text.TextGrid"])
def test_a_text_that_is_not_there_is_told(capsys, name):
    assert main(["align", RECORDING, name]) == 2
    assert f"{name}: there is no such file" in capsys.readouterr().err


@pytest.mark.release
def test_another_text_is_told(capsys):
    assert main(["align", RECORDING, "the pound key " * 40]) == 2
    assert "s do not fit the 120 words; is it the right text?" in capsys.readouterr().err


@pytest.mark.release
def test_one_channel_of_a_call(tmp_path, capsys):
    samples, rate = soundfile.read(RECORDING)
    soundfile.write(tmp_path / "call.wav", np.stack([0 * samples, samples], 1), rate)
    call = ["align", str(tmp_path / "call.wav"), TEXT]
    assert main([*call, "--channel", "2"]) == 0
    check_starts(capsys.readouterr().out.splitlines())
    for options, message in (([], "`--channel 1`"), (["--channel", "3"], "there is no 3")):
        assert main(call + options) == 2
        assert message in capsys.readouterr().err
