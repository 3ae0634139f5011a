"""The RNN-T example leaves a recognizer in the manifest's language, and its figures are stored."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.speech.corpora.corpus import PROMPTS

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
EXAMPLE = ROOT / "examples/train_rnnt.py"
# Only the labels matter, so the audio stays English.
WORDS = {"digits/1": ("так", "uk"), "digits/3": ("ત્રણ", "gu"), "digits/7": ("schön", "de")}


def run_example(folder, *words):
    command = [sys.executable, "-X", "utf8", EXAMPLE, *words]
    return subprocess.check_output(command, cwd=folder, encoding="utf-8", timeout=900)


@pytest.mark.release
def test_a_new_process_transcribes_with_the_saved_words_of_any_alphabet(tmp_path):
    rows = [
        f"{PROMPTS / name}.flac,{text},{language},{split}"
        for name, (text, language) in WORDS.items()
        for split in ("train", "train", "test")
    ]
    table = "\n".join(["audio,text,language,split", *rows])
    (tmp_path / "words.csv").write_text(table, encoding="utf-8")
    printed = run_example(tmp_path, "60", "--manifest", "words.csv")
    assert set(re.findall("spoken: (.*)", printed)) == {"так", "ત્રણ", "schön"}
    baseline, result = printed.splitlines()[-2:]
    assert "bundled English recognizer: 100.0%" in baseline
    assert result.startswith("WER 0.0% (95% interval")

    for name in WORDS:
        samples, rate = soundfile.read(PROMPTS / f"{name}.flac")
        soundfile.write(tmp_path / f"{name[-1]}.wav", np.stack([samples, samples / 2], 1), rate)
    (tmp_path / "runs/rnnt").rename(tmp_path / "moved")
    printed = run_example(tmp_path, "--run", "moved", "--transcribe", "1.wav", "3.wav", "7.wav")
    assert printed.splitlines() == ["1.wav: так", "3.wav: ત્રણ", "7.wav: schön"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "message"), [(1, "Train first, or pass"), (0.01, "Pass one utterance of 0.1 to 60")]
)
def test_transcribing_names_the_remedy(tmp_path, monkeypatch, capsys, seconds, message):
    monkeypatch.chdir(tmp_path)
    soundfile.write("new.wav", np.zeros(round(8000 * seconds)), 8000)
    monkeypatch.setattr(sys, "argv", ["train_rnnt.py", "--transcribe", "new.wav"])
    with pytest.raises(SystemExit):
        runpy.run_path(str(EXAMPLE), run_name="__main__")
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("data", ["an4", "generated"])
def test_the_guide_has_the_stored_results(data):
    stored = json.loads((ROOT / "benchmarks/speech/rnnt_example.json").read_text())[data]
    cells = [
        "{wer_percent:.1f}% ({low:.1f} to {high:.1f})".format(**stored[recognizer])
        for recognizer in ("example", "bundled")
    ]
    row = f"| {stored['held_out_words']:,} | {' | '.join(cells)} |"
    assert row in (ROOT / "docs/rnnt.md").read_text(encoding="utf-8")
