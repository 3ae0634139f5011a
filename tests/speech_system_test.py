"""The example of the papers' speech system is short, gossips, trains and resumes."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path
from unittest import mock

import jax
import numpy as np
import pytest
from safetensors.numpy import load_file

from gossamer import speech
from gossamer.speech.corpora.corpus import PROMPTS

from . import compilations

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
EXAMPLE = ROOT / "examples/speech_system.py"
SOURCE = EXAMPLE.read_text(encoding="utf-8")
DIGITS = {"1": "one", "2": "two", "3": "three", "4": "four"}


def test_it_has_at_most_150_lines():
    assert len(SOURCE.splitlines()) <= 150


@pytest.fixture(scope="module")
def example():
    return runpy.run_path(str(EXAMPLE))["main"].__globals__


def write_digits(path, words):
    rows = [
        f"{PROMPTS}/digits/{digit}.flac\t{word}\t{split}"
        for digit, word in words.items()
        for split in ("train", "test")
    ]
    path.write_text("\n".join(["audio\ttext\tsplit", *rows]), encoding="utf-8")
    return path


@pytest.mark.release
def test_its_replicas_differ_and_it_writes_curves(example, tmp_path):
    def loss(weights, x, key):
        return ((x @ (weights["kernel"] - 1)) ** 2).mean(), {}

    rows = np.random.default_rng(0).normal(size=(40, 4, 8, 64)).astype(np.float32)
    start = {"kernel": np.zeros((64, 64), np.float32)}
    example["train"](tmp_path, loss, start, iter(rows), 1e-2, 40, jax.random.key(0))
    halfway = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[0])
    assert halfway["consensus_distance"] > 1e-4  # An exact average gives 0, but for rounding.


@pytest.mark.release
def test_a_further_shape_compiles_only_the_gradient(example, tmp_path):
    def loss(weights, x, key):
        return x.mean() * (weights["kernel"] ** 2).sum(), {}

    batches = (np.ones((4, 2, length), np.float32) for length in [8, 16, 24] * 7)
    start = {"kernel": np.ones((64, 64), np.float32)}
    with compilations.record() as names:
        example["train"](tmp_path, loss, start, batches, 1e-3, 20, jax.random.key(0))
    assert (names.count("jit(differentiate)"), names.count("jit(update)")) == (3, 1)


@pytest.mark.slow
def test_it_refuses_a_folder_that_was_begun_with_other_inputs(example, tmp_path, monkeypatch):
    monkeypatch.setitem(example, "train_language_model", mock.Mock(side_effect=KeyboardInterrupt))
    (tmp_path / "more.txt").write_text("one two\n", encoding="utf-8")
    data = write_digits(tmp_path / "a.tsv", {"1": "one", "2": "two"})
    same = {"data": data, "text": None, "run": tmp_path / "run", "steps": 200, "seed": 0}
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            example["main"](**same)
    other_audio = write_digits(tmp_path / "b.tsv", {"3": "one", "2": "two"})
    other_texts = write_digits(tmp_path / "c.tsv", {"1": "neo", "2": "two"})
    changes = [{"data": other_audio}, {"data": other_texts}, {"text": tmp_path / "more.txt"}]
    for change in [*changes, {"seed": 1}, {"steps": 100}]:
        with pytest.raises(SystemExit, match="another --run"):
            example["main"](**same | change)


@pytest.mark.release
def test_without_its_extra_it_names_the_command(tmp_path):
    code = "import runpy, sys; sys.modules['grain'] = None\n"
    code += "runpy.run_path(sys.argv.pop(), run_name='__main__')"
    command = [sys.executable, "-c", code, EXAMPLE]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert re.search(r"pip install .*speech", done.stderr.splitlines()[-1]), done.stderr


@pytest.mark.release
def test_it_learns_four_words_in_four_bits_and_resumes(tmp_path):
    write_digits(tmp_path / "digits.tsv", DIGITS)
    (tmp_path / "more.txt").write_text("one\ntwo\nthree\nfour\n", encoding="utf-8")
    options = "--data", "digits.tsv", "--text", "more.txt", "--steps", "200"
    command = [sys.executable, EXAMPLE, *options]

    printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=1500)
    assert re.findall(r"WER (.*)%", printed) == ["0.0"] * 3
    path = tmp_path / "runs/speech_system/int4.safetensors"
    assert speech.load(path, beam=4).transcribe(f"{PROMPTS}/digits/3.flac").text == "three"
    recipe = speech.Transducer.named_policies["int4_bac_float_first"]
    assert speech.load_trainable(path).model.policy == recipe
    logs = {x: path.with_name(x) / "metrics.jsonl" for x in ("float", "int4")}
    curves = {x: log.read_text() for x, log in logs.items()}
    assert {json.loads(x.splitlines()[-1])["step"] for x in curves.values()} == {200 // 6}

    saved = load_file(path)  # The bytes vary: safetensors writes its metadata in any order.
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=1500) == printed
    assert {x: log.read_text() for x, log in logs.items()} == curves
    np.testing.assert_equal(load_file(path), saved)
