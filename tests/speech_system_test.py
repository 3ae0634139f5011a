"""The example of the papers' speech system is short, uses public names, trains and resumes."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from gossamer import speech
from gossamer.speech.corpora.corpus import PROMPTS

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
EXAMPLE = ROOT / "examples/speech_system.py"
SOURCE = EXAMPLE.read_text(encoding="utf-8")
DIGITS = {"1": "one", "2": "two", "3": "three", "4": "four"}


def test_it_has_at_most_150_lines():
    assert len(SOURCE.splitlines()) <= 150


def test_it_uses_only_names_that_a_stub_lists():
    imports = [x for x in ast.walk(ast.parse(SOURCE)) if isinstance(x, ast.Import | ast.ImportFrom)]
    ours = [line for line in map(ast.unparse, imports) if "gossamer" in line]
    assert ours == ["import gossamer", "from gossamer import speech"]
    names = re.findall(r"\b(?:gossamer\.|(?=speech\.))([\w.]+)\(", SOURCE)
    assert "speech.save" in names
    for name in names:
        *packages, last = name.removesuffix(".ring").split(".")  # `topology` is a listed module.
        stub = ROOT.joinpath(*packages, "__init__.pyi").read_text(encoding="utf-8")
        assert f" as {last}\n" in stub, name


@pytest.mark.release
def test_it_learns_four_words_in_four_bits_and_resumes(tmp_path):
    rows = [
        f"{PROMPTS}/digits/{digit}.flac\t{word}\t{split}"
        for digit, word in DIGITS.items()
        for split in ("train", "test")
    ]
    (tmp_path / "digits.tsv").write_text("\n".join(["audio\ttext\tsplit", *rows]), encoding="utf-8")
    (tmp_path / "more.txt").write_text("one\ntwo\nthree\nfour\n", encoding="utf-8")
    options = "--data", "digits.tsv", "--text", "more.txt", "--steps", "200"
    command = [sys.executable, EXAMPLE, *options]

    printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=1500)
    assert re.findall(r"WER (.*)%", printed) == ["0.0"] * 3
    path = tmp_path / "runs/speech_system/int4.safetensors"
    assert speech.load(path, beam=4).transcribe(f"{PROMPTS}/digits/3.flac").text == "three"
    assert speech.load_trainable(path).model.policy == speech.Transducer.named_policies["int4_bac"]

    saved = load_file(path)  # The bytes vary: safetensors writes its metadata in any order.
    assert "step" not in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=1500)
    np.testing.assert_equal(load_file(path), saved)
