"""Recognizers, recordings, n-best lists, traces and exports of the release."""

import json
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.core.asynchrony import traces
from gossamer.core.runs import metrics
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.corpora import alternatives, sentences
from gossamer.speech.jobs import language_model
from gossamer.speech.training import training_data

# Two runners-up of exactly equal score. The release let `np.argpartition` choose, which promises no
# order; today the extension of the better hypothesis wins.
TIED_TEXTS = "iaiammmammamtttttttttttootooea", "iaiammmammamtttttttttttootooae"


@pytest.fixture(autouse=True)
def unpacked(unpack):
    unpack("speech")


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize(
    ("expected", "options"),
    [
        ("speech", "--beam 2 --model runs/speech"),
        ("speech4", "--beam 2 --model runs/speech4"),
        ("exported-speech", "--beam 2 --runtime onnx --model exported/speech"),
        ("exported-speech4", "--beam 2 --runtime onnx --model exported/speech4"),
        ("hybrid", "--model runs/hybrid --graph.arpa words.arpa.gz"),
    ],
)
def test_recognizers_read_the_same(expected, options, capsys):
    words = f"--times --nbest 2 {options} recordings/8.flac recordings/at.flac"
    assert main(["transcribe", *words.split()]) == 0
    found = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    texts = Path("texts", f"{expected}.jsonl").read_text().replace(*TIED_TEXTS).splitlines()
    known = [json.loads(line) for line in texts]
    scores = [[each.pop("score") for each in lines] for lines in (found, known)]
    assert found == known
    assert scores[0] == pytest.approx(scores[1], abs=1.5e-3)  # printed with three digits


def test_recordings_stay_prepared_and_give_the_same_lists():
    prepared = set(Path("cache").rglob("*"))
    words = "--data recordings.tsv --beam 2 --number 2 --output again.jsonl"
    assert main(["alternatives", "runs/speech", *words.split()]) == 0
    assert set(Path("cache").rglob("*")) == prepared
    assert alternatives.read("again.jsonl") == alternatives.read("alternatives.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize("run", ["speech-stopped", "hybrid-stopped", "speech"])
def test_lists_without_splits_stay_split_by_texts(run):
    """The release split them by a hash of the text, as runs of today do not."""
    lines = [line.rsplit("\t", 1)[0] for line in Path("recordings.tsv").read_text().splitlines()]
    Path("recordings.tsv").write_text("\n".join(lines * 2) + "\n")
    data = DataConfig(corpus="recordings.tsv")
    kept = training_data.as_begun(data, f"runs/{run}")
    rows = training_data.load_rows(SpeechConfig(data=kept))
    splits = {text: {row.split for row in rows if row.text == text} for text in ("ten", "f")}
    assert splits == {"ten": {"dev"}, "f": {"train"}}
    new = training_data.as_begun(data, "runs/new")
    assert (kept.split_by, new.split_by) == ("texts", "speakers")


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:the run in .* continues under other versions:UserWarning")
def test_interrupted_run_without_barrier(commands):
    folder = Path("runs/threads-stopped")
    trace = traces.load(folder / "traces/000000.npz")
    assert traces.summarize(trace).updates.tolist() == [2, 2]
    assert main([*commands["threads-stopped"], "--run", str(folder)]) == 0
    log = metrics.read_log(folder)
    assert [row["updates"] for row in log if "updates" in row] == [2, 4]  # of both learners


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("run", ["language-model", "language-model4"])
def test_language_models_score_the_same(run):
    result = json.loads(Path("runs", run, "result.json").read_text())
    trained = language_model.load(Path("runs", run))
    text = sentences.read_sentences(["sentences.txt"])
    found = language_model.measure_perplexity(
        trained, sentences.encode(text.dev, trained.vocabulary)
    )
    assert found.label == pytest.approx(result["perplexity"], rel=1e-5)
