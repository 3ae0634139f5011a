"""One file or folder of each format, as release 0.2.0 wrote it, gives what it gave."""

import json
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.core.runs import metrics
from gossamer.language.classification import classifier
from gossamer.language.texts import data
from gossamer.speech.corpora import sentences
from gossamer.speech.jobs import language_model

pytestmark = pytest.mark.filterwarnings("ignore:the run in .* continues under other versions")


@pytest.fixture(autouse=True)
def unpacked(unpack):
    unpack("0.2.0")


def read_result(run):
    return json.loads(Path("runs", run, "result.json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("runs/speech", "--beam 2"),
        ("runs/trunk", "--beam 2"),
        ("runs/hybrid", ""),
        ("exported/hybrid", ""),
        ("exported/whisper", ""),
        ("exported/speech", "--beam 2 --runtime onnx"),
    ],
)
def test_recognizers_read_the_same(model, options, capsys):
    words = f"--times --nbest 2 {options} --model {model} recordings/8.flac recordings/at.flac"
    assert main(["transcribe", *words.split()]) == 0
    found = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    texts = Path("texts", f"{model.replace('/', '-')}.jsonl").read_text().splitlines()
    known = [json.loads(line) for line in texts]
    scores = [[each.pop("score") for each in lines] for lines in (found, known)]
    assert found == known
    # Printed with three digits; the kernels round what enters a layer of the trunk to 8 bits.
    assert scores[0] == pytest.approx(scores[1], abs=0.05 if "trunk" in model else 1.5e-3)


@pytest.mark.slow
@pytest.mark.parametrize("run", ["vision", "numbers"])
def test_networks_score_the_same(run):
    before = read_result(run)
    assert main(["evaluate", f"runs/{run}"]) == 0
    assert read_result(run)["loss"] == pytest.approx(before["loss"], rel=1e-5)


@pytest.mark.slow
def test_a_classifier_of_texts_scores_the_same():
    model, test = classifier.load("runs/phrases"), data.load_corpus("phrases").test
    found = classifier.predict(model, [each.text for each in test]).argmax(1)
    accuracy = (found == [each.label for each in test]).mean()
    assert accuracy == pytest.approx(read_result("phrases")["accuracy"])


@pytest.mark.slow
def test_a_run_ends_from_its_checkpoint(commands):
    folder, expected = Path("runs/language-model"), read_result("language-model")["perplexity"]
    labels = sentences.encode(
        sentences.read_sentences(["sentences.txt"]).dev, language_model.load(folder).vocabulary
    )
    packed, log = language_model.load(folder), metrics.read_log(folder)
    (folder / "language_model.safetensors").unlink()
    assert main([*commands["language-model"], "--run", str(folder)]) == 0
    assert metrics.read_log(folder) == log
    for trained in (packed, language_model.load(folder)):
        found = language_model.measure_perplexity(trained, labels)
        assert found.label == pytest.approx(expected, rel=1e-5)
