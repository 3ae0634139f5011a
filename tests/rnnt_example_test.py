"""The Conformer of the example learns, and its file is a recognizer in another process."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer import speech
from gossamer.speech.corpora.corpus import PROMPTS

pytestmark = pytest.mark.checkout

EXAMPLE = Path(__file__).parents[1] / "examples/train_rnnt.py"
# Only the labels matter, so the audio stays English.
WORDS = {"digits/1": "так", "digits/3": "ત્રણ", "digits/7": "schön"}


@pytest.mark.release
@pytest.mark.parametrize("bits", ["32", "4"])
def test_another_process_transcribes_words_of_any_alphabet(bits, nnx, tmp_path):
    rows = [
        f"{PROMPTS / name}.flac,{text},uk,{split}"
        for name, text in WORDS.items()
        for split in ("train", "test")
    ]
    manifest = tmp_path / "words.csv"
    manifest.write_text("\n".join(["audio,text,language,split", *rows]), encoding="utf-8")
    command = [sys.executable, EXAMPLE, "--data", manifest, "--steps", "100", "--bits", bits]
    assert "WER 0.0%" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=900)
    assert (tmp_path / "runs/conformer.html").is_file()

    kind = runpy.run_path(str(EXAMPLE))["ConformerTransducer"]
    module = kind(len(speech.open_data(manifest).vocabulary), nnx.Rngs(1))
    recognizer = speech.load(tmp_path / "runs/conformer.safetensors", module=module, beam=4)
    heard = [recognizer.transcribe(f"{PROMPTS / name}.flac").text for name in WORDS]
    assert heard == [*WORDS.values()]
