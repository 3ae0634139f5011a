"""The Conformer of the example learns, and its file is a recognizer in another process."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.speech.corpora.corpus import PROMPTS

pytestmark = pytest.mark.checkout

EXAMPLE = Path(__file__).parents[1] / "examples/train_rnnt.py"
# Only the labels matter, so the audio stays English.
WORDS = {"1": "так", "3": "ત્રણ", "7": "schön"}
PIECES = 20


@pytest.mark.release
def test_the_file_has_the_scripts_error_rate_and_transcribes_any_alphabet(tmp_path):
    rows = ["audio,text,language,split"]
    for digit, text in WORDS.items():
        samples = speech.audio.read(PROMPTS / f"digits/{digit}.flac", 16000)
        # Noise fills the band that the telephone left empty.
        noise = np.random.default_rng(0).normal(0, 0.003, len(samples))
        soundfile.write(tmp_path / f"{digit}.wav", (samples + noise)[:11200], 16000)
        rows += [f"{digit}.wav,{text},uk,{split}" for split in ("train", "test")]
    rows.append(f"1.wav,{WORDS['7']},uk,test")  # a wrong text, which makes one error in four
    (tmp_path / "words.csv").write_text("\n".join(rows), encoding="utf-8")

    options = ["--data", "words.csv", "--steps", "100", "--pieces", str(PIECES)]
    command = [sys.executable, EXAMPLE, *options]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=900)
    assert re.findall(r"WER (\S+)", printed) == ["25.0%", "25.0%"]
    assert (tmp_path / "runs/conformer/conformer.html").is_file()

    module = runpy.run_path(str(EXAMPLE))["Conformer"](PIECES)
    path = tmp_path / "runs/conformer/conformer.safetensors"
    recognizer = speech.load(path, module=module, beam=4, vad=False)
    heard = [recognizer.transcribe(tmp_path / f"{digit}.wav").text for digit in WORDS]
    assert heard == [*WORDS.values()]
