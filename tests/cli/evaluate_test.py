"""`gossamer evaluate` scores the recognizer that `gossamer transcribe` runs, on any split."""

import itertools
import re

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech.corpora.corpus import PROMPTS

pytestmark = pytest.mark.slow

NAMES = {"train": ["added"], "dev": ["agent-pass", "vm-goodbye"], "test": ["conf-full"]}


@pytest.fixture
def files(tmp_path):
    """Noisy recordings by split, each followed by seconds of mere noise."""
    files = {split: [tmp_path / f"{name}.wav" for name in names] for split, names in NAMES.items()}
    for path in itertools.chain(*files.values()):
        samples = np.pad(soundfile.read(PROMPTS / f"{path.stem}.flac")[0], (0, 32000))
        soundfile.write(
            path, samples + np.random.default_rng(0).normal(0, 0.01, len(samples)), 8000
        )
    return files


def write_manifest(folder, files, texts):
    rows = [f"{x}\t{texts.get(x, 'no')}\t{split}" for split, paths in files.items() for x in paths]
    (folder / "list.tsv").write_text("\n".join(["audio\ttext\tsplit", *rows]), encoding="utf-8")
    return str(folder / "list.tsv")


def evaluate(capsys, *words):
    assert main(["evaluate", *words]) == 0
    printed = capsys.readouterr()
    return float(re.findall(r"characters ([\d.]+)%", printed.out)[0]), printed.err


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "options"), [("prompts", []), ("hybrid", ["--no-vad"]), ("hybrid", [])]
)
def test_the_words_are_those_of_transcribe(model, options, files, tmp_path, capsys):
    heard = {}
    for path in files["dev"]:  # Rows are decoded whole, with or without the option.
        assert main(["transcribe", "--model", model, "--no-vad", str(path)]) == 0
        heard[path] = " ".join(capsys.readouterr().out.split())
    data = "--data", write_manifest(tmp_path, files, heard)
    errors, told = evaluate(capsys, model, *data, "--split", "dev", *options)
    assert errors == 0
    assert "`dev`, 2 recordings" in told
    assert speech.load(model, vad=not options).evaluate(speech.open_data(data[1]).dev).rate == 0
    errors, told = evaluate(capsys, model, *data, *options)
    assert errors > 0
    assert "`test`, 1 recordings" in told


@pytest.mark.release
def test_whispers_normalizer_takes_the_split_too(files, tmp_path, capsys):
    data = "--data", write_manifest(tmp_path, files, {})
    _, told = evaluate(capsys, "prompts", *data, "--split", "dev", "--normalizer", "whisper")
    assert "2 recordings" in told


@pytest.mark.parametrize("normalizer", ["auto", "whisper"])
def test_an_empty_split_is_refused(normalizer, files, tmp_path, capsys):
    data = "--data", write_manifest(tmp_path, {"test": files["test"]}, {})
    assert main(["evaluate", "prompts", *data, "--split", "dev", "--normalizer", normalizer]) == 2
    assert re.search(r"dev recordings.*column", " ".join(capsys.readouterr().err.split()))
