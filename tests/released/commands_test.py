"""Commands go on from what a release has stored.

Such a test needs no training and no quantizing first, so it stands for its command in the first
tier.
"""

import json
from pathlib import Path

import pytest

from gossamer import language
from gossamer.cli.main import main
from gossamer.core.runs import metrics
from gossamer.language.translation import translator
from gossamer.speech.hub import model_cache
from gossamer.speech.recognizers.parakeet import quantized_weights

from . import write_archive

pytestmark = pytest.mark.filterwarnings(
    "ignore:the run in .* continues under other versions:UserWarning"
)


def test_a_translator_translates(unpack, capsys):
    unpack("0.5.0")
    texts = ["six", "twenty-one"]
    expected = translator.translate(translator.load(Path("runs/numbers")), texts, beam=2)
    assert main(["translate", "runs/numbers", *texts, "--beam", "2"]) == 0
    assert capsys.readouterr().out.splitlines() == [found.text for found in expected]


def test_a_classifier_is_explained(unpack, capsys):
    unpack("0.5.0")
    options = ["--top", "2", "--candidates", "2", "--page", "page.html"]
    assert main(["explain", "runs/phrases", write_archive.TEXTS[0], *options]) == 0
    released = json.loads(Path("expected.json").read_text())["classifier"][0]
    label = language.load_corpus("phrases").classes[released.index(max(released))]
    printed = capsys.readouterr().out
    assert printed.startswith(f"{label} (")
    assert "Supporting training texts" in printed
    assert "gossamer explain" in Path("page.html").read_text()


def test_the_suspects_of_a_classifier_are_listed(unpack, capsys):
    unpack("0.5.0")
    options = ["--words-only", "--number", "2", "--folds", "2", "--output", "mended.csv"]
    assert main(["suspects", "runs/phrases", *options]) == 0
    assert capsys.readouterr().out.count(" -> ") == 2
    assert Path("mended.csv").read_text().startswith("text,label,split,suggested,suspicion,line,")


def test_an_interrupted_image_classifier_ends_like_the_finished_one(unpack):
    unpack("awkward-0.5.0")
    write_archive.train("photos", "runs/photos-stopped")
    finished, resumed = (
        json.loads(Path("runs", run, "result.json").read_text())["loss"]
        for run in ("photos", "photos-stopped")
    )
    # Weights are stored in half precision, where a last bit may differ.
    assert resumed == pytest.approx(finished, abs=1e-3)


@pytest.mark.filterwarnings("ignore:Parakeet is unsure")
def test_parakeet_is_tuned_on_its_stored_four_bits(unpack, monkeypatch):
    unpack("parakeet-0.5.0", odd=False)
    stored = model_cache.read_run([Path("runs/parakeet/packed.safetensors")])
    monkeypatch.setattr(quantized_weights, "load", lambda checkpoint, bits: stored)
    write_archive._write_spoken(write_archive.PARAKEET_TEXTS)
    words = "train parakeet --model runs/parakeet --data spoken.tsv --data.windows 2.5 --blocks 0"
    words += " --data.batch-seconds 5 --optimizer.steps 30 --validate-every 0 --run run"
    assert main(words.split()) == 0
    losses = [line["loss"] for line in metrics.read_log("run") if "loss" in line]
    assert losses[-1] < losses[0]
