"""Options give the output of release 0.2.0; `output-0.2.0.json` has what that printed."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.cli.main import main
from gossamer.speech.corpora.corpus import PROMPTS

CASES = {  # the command of the release, and the options that its output takes today
    "align": ("align price.wav price.txt", "--no-confidence --spell-digits"),
    "stream": ("transcribe --stream pause.wav", "--one-line --no-vad"),
    "srt": ("transcribe --format srt pause.wav", "--no-wrap --no-vad"),
    "vtt": ("transcribe --format vtt pause.wav", "--no-wrap --no-vad"),
}
TIME = re.compile(r"\d+[.,]\d{3}")


def write_inputs():
    """A recording with a number, and one of two sentences with a pause between them."""

    def read(name):
        return soundfile.read(PROMPTS / f"{name}.flac")[0]

    price = [read("auth-thankyou"), read("digits/2"), read("digits/5")]
    soundfile.write("price.wav", np.concatenate(price), 8000)
    Path("price.txt").write_text("Thank you! 25", encoding="utf-8")
    sentences = [read("agent-pass"), np.zeros(16_000), read("auth-thankyou")]
    soundfile.write("pause.wav", np.concatenate(sentences), 8000)


def read_times(text):
    return [float(time.replace(",", ".")) for time in TIME.findall(text)]


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("case", CASES)
def test_options_give_the_former_output(case, tmp_path, monkeypatch, capsys):
    released = json.loads(Path(__file__).with_name("output-0.2.0.json").read_bytes())[case]
    monkeypatch.chdir(tmp_path)
    write_inputs()
    command, options = CASES[case]
    assert main([*command.split(), *options.split()]) == 0
    printed = capsys.readouterr().out
    assert TIME.sub("TIME", printed) == TIME.sub("TIME", released)
    # Another processor may move a boundary by a frame or two of 20 ms.
    assert read_times(printed) == pytest.approx(read_times(released), abs=0.05)

    assert main(command.split()) == 0
    assert TIME.sub("TIME", capsys.readouterr().out) != TIME.sub("TIME", released)
