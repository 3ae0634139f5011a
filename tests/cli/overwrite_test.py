"""No command replaces a file that a person may have written or corrected."""

import shutil
from pathlib import Path

import pytest

from gossamer.cli.main import COMMANDS, main
from gossamer.speech.corpora.corpus import PROMPTS

from .in_use_test import SQUARE

pytestmark = pytest.mark.slow

BY_HAND = "Checked by hand: a day of work.\n"
# Each command line, and the files that it writes into the folder `out`.
WRITERS = {
    "quickstart --run out": "report.html dense.msgpack",
    "check --output out/check.json": "check.json",
    "paper 2110.11199 --run out": "2110.11199/report.html 2110.11199/result.json",
    "transcribe --model english --format srt --output out talk.flac": "talk.srt",
    "quantize model.onnx --samples x.npz --output out/small.onnx": "small.onnx",
    "audit prompts --output out": "audit.txt sensitivities.json weights.png sensitivities.png",
    "train ngram --data texts.csv --output out/words.arpa": "words.arpa",
    "evaluate english --sclite out": "reference.stm hypothesis.ctm rules.glm scores.tsv",
    "corpus an4 an4 --output out/an4.tsv": "an4.tsv",
    "corpus switchboard out --audio a --transcripts b": "switchboard.tsv sentences.txt",
    "corpus synthetic out --engines espeak-ng": "synthetic.tsv",
    "explain model good --page out/page.html": "page.html",
    "explain model --texts texts.csv --output out/all.jsonl": "all.jsonl",
    "suspects texts.csv --words-only --output out/mended.csv": "mended.csv",
    "exciton --vector svg --output out": "states.csv spectra.csv maps.svg waves.png exciton.html",
    "exciton --magnetic-field 1 --output out": "levels.csv fan.png exciton.html",
    "fit-exciton a.csv --output out": "parameters.csv lines.csv fit.png fit.html",
    "fit-exciton a.csv b.csv --at 4K 9K --output out": "series.csv map.png series.png series.html",
    "fit-photocurrent a.csv --output out": "map.csv parameters.csv fit.png",
    "spins --run out": "curie.csv order.csv loops.csv binder.png spins.html",
    "transition square.mcin --ising --run out": "transition.csv curves.png transition.html",
    "bench study --learners 8 --run out": "table.txt accuracy.png learning_rates.png slices.png",
}
# These need a place that is new or holds their own work, and have no other way to replace a file.
WITH_OWN_PLACE = {
    "export prompts --output out": "manifest.json",
    "alternatives prompts --output out/lists.jsonl": "lists.jsonl",
    "train classifier --run out": "result.json",
}
# `demo` writes through `train`, and `cache` deletes only entries that carry its mark.
WITHOUT_OUTPUT_FILES = {"serve", "align", "head", "node", "translate", "classify", "cache", "demo"}


@pytest.fixture(autouse=True)
def inputs(home):
    shutil.copy(PROMPTS / "agent-pass.flac", "talk.flac")
    Path("square.mcin").write_text(SQUARE)
    rows = "".join(f"{['good', 'bad'][n % 2]} text {n},{'ab'[n % 2]}\n" for n in range(40))
    Path("texts.csv").write_text(f"text,label\n{rows}")
    spectrum = "".join(f"{1.6 + n / 200},{n % 7}\n" for n in range(60))
    for name in "a.csv", "b.csv":
        Path(name).write_text(f"energy (eV),counts\n{spectrum}")


def write_by_hand(names):
    paths = [Path("out", name) for name in names.split()]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(BY_HAND)
    return paths


def test_every_command_is_listed():
    writers = {line.split()[0] for line in WRITERS | WITH_OWN_PLACE}
    assert writers | WITHOUT_OUTPUT_FILES == set(COMMANDS)


@pytest.mark.sampled(0, 14)
@pytest.mark.usefixtures("fake_espeak")
@pytest.mark.parametrize("command", WRITERS | WITH_OWN_PLACE)
def test_a_hand_written_file_stays(command, capsys):
    paths = write_by_hand((WRITERS | WITH_OWN_PLACE)[command])
    assert main(command.split()) == 2
    # Nothing else was written, so the work has not begun.
    files = {path: path.read_text() for path in Path("out").rglob("*") if path.is_file()}
    assert files == dict.fromkeys(paths, BY_HAND)
    if command in WRITERS:
        message = capsys.readouterr().err.splitlines()[-1]
        assert all(str(path) in message for path in paths)
        assert "`--overwrite`" in message


@pytest.mark.release
@pytest.mark.parametrize("start", ["transcribe", "train ngram", "suspects"])
def test_overwrite_replaces_it_and_then_the_command_can_be_repeated(start):
    (command,) = (line for line in WRITERS if line.startswith(start))
    (path,) = write_by_hand(WRITERS[command])
    assert main([*command.split(), "--overwrite"]) == 0
    assert path.read_text() != BY_HAND
    assert main(command.split()) == 0
