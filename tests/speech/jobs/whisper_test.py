"""Fine-tuning as a user runs it, on a miniature Whisper that learns to tell two prompts apart."""

import csv
import json
import shutil

import chex
import jax
import numpy as np
import pytest

import gossamer
from gossamer.cli import demo
from gossamer.cli.main import main
from gossamer.core.runs import metrics
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.hub import model_cache, whisper
from gossamer.speech.hub.whisper_files import open_checkpoint
from gossamer.speech.jobs.fine_tuning.window_batches import WindowBatches
from gossamer.speech.recognizers.whisper import quantized_weights
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens

TEXTS = {"auth-thankyou": "Grüße, 42 <|en|>!", "vm-goodbye": "Ade."}
WRITTEN = {"auth-thankyou": "Grüße, 42 !", "vm-goodbye": "Ade."}  # without marks


@pytest.fixture
def train(miniature, tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setattr(quantized_weights, "cache_dir", lambda: miniature.with_name("cache"))
    monkeypatch.setattr(quantized_weights, "_BATCHES", 6)
    monkeypatch.chdir(tmp_path)
    rows = [
        f"{PROMPTS / name}.flac\t{text}\t{split}\tde-AT\n"
        for split in ("train", "dev")
        for name, text in TEXTS.items()
    ]
    (tmp_path / "list.tsv").write_text("audio\ttext\tsplit\tlanguage\n" + "".join(rows))
    common = f"train whisper --model {miniature} --data list.tsv --data.windows 6"
    return lambda words: main(f"{common} --data.batch-seconds 12 {words}".split())


@pytest.mark.release
def test_all_weights_learn_texts_as_written_and_every_command_opens_the_run(train, capsys):
    words = "--rank 0 --optimizer.steps 150 --optimizer.learning-rate 5e-3 --run run"
    words += " --interpolation 1"
    assert train(words) == 0
    assert "Word error rate 0.0%" in capsys.readouterr().out
    assert metrics.read_log("run")[-1]["validation/loss"] < 0.1
    for folder in ("run", "run/model"):
        recognizer = gossamer.speech.load(folder, bits=32, vad=False)
        for name, text in WRITTEN.items():
            found = recognizer.transcribe(PROMPTS / f"{name}.flac")
            assert (found.text, found.language) == (text, "de")
    assert main(["evaluate", "run", "--bits", "32"]) == 0
    assert "list: word error rate 0.0%" in capsys.readouterr().out
    assert main(["evaluate", "run"]) == 0
    assert "Change, paired" in capsys.readouterr().out
    assert train(words + " --seed 1") == 2


@pytest.mark.slow
def test_rows_without_a_language_get_the_one_that_the_model_names(
    train, miniature, tmp_path, monkeypatch, capsys
):
    tuned = shutil.copytree(miniature, tmp_path / "tuned")
    (tuned / "generation_config.json").write_text('{"is_multilingual": true, "language": "german"}')
    listing = tmp_path / "list.tsv"
    listing.write_text(listing.read_text().replace("\tlanguage", "").replace("\tde-AT", ""))
    prefixes = []

    def stop_at_examples(_rows, of_rows, *_):
        prefixes.extend(of_rows)
        raise InterruptedError

    monkeypatch.setattr("gossamer.speech.jobs.fine_tuning.fine_tuning.Examples", stop_at_examples)
    train(f"--model {tuned} --rank 0 --run run")
    assert "The model names the language de" in capsys.readouterr().err
    assert set(prefixes) == {tuple(WhisperTokens(open_checkpoint(miniature)).prefix("de"))}


@pytest.mark.release
@pytest.mark.parametrize("words", ["", "--quantize int4_paper", "--quantize int4 --rank 0"])
def test_adapters_or_codes_train_on_four_bits_and_merge_for_transformers(train, words):
    rate = "--optimizer.learning-rate 1e-2"
    assert train(f"--optimizer.steps 40 {rate} --interpolation 0.9 --run run {words}") == 0
    losses = [line["loss"] for line in metrics.read_log("run") if "loss" in line]
    assert losses[-1] < 0.7 * losses[0]
    run = open_checkpoint("run")
    packed = quantized_weights.load(run, WhisperTokens(run), 4)
    assert packed["decoder.layers.0.fc1.weight"].activation.bits == (4 if words else 8)
    inputs = np.ones((1, 100, 80), np.float32), np.array([[257, 259, 261, 263, 220, 32]])
    deployed = jax.jit(gossamer.deployed(whisper.apply))(packed, *inputs)
    merged = jax.jit(whisper.apply)(run.load_params(), *inputs)
    # They differ by the rounding of activations alone: to 8 bits about 1%, to 4 bits 16 times that.
    assert np.std(deployed - merged) < (0.3 if words else 0.02) * np.std(merged)
    assert json.loads(run.find("generation_config.json").read_text())["language"] == "de"


@pytest.mark.release
def test_a_run_with_every_regularizer_resumes_bit_for_bit(train, miniature, monkeypatch, capsys):
    listing = f"alternatives {miniature} --data list.tsv --beam 2 --number 2 --output n.jsonl"
    assert main(listing.split()) == 0
    words = (
        "--rank 0 --optimizer.steps 6 --checkpoint-every 2 --validate-every 0 --learners 2 "
        "--augmentation.length-perturb.probability 0.5 --label-noise.switchout 0.5 "
        "--label-noise.scheduled-sampling 0.3 --label-noise.language-model-steps 10 "
        "--label-noise.nbest 0.3 --label-noise.alternatives n.jsonl --run "
    )
    assert train(words + "whole") == 0
    load = WindowBatches.load
    monkeypatch.setattr(WindowBatches, "load", lambda self, n: load(self, n) if n < 3 else 1 / 0)
    with pytest.raises(ZeroDivisionError):
        train(words + "parts")
    monkeypatch.setattr(WindowBatches, "load", load)
    assert main(["evaluate", "parts"]) == 2
    assert "has not finished" in capsys.readouterr().err
    assert train(words + "parts") == 0
    whole, parts = (open_checkpoint(x).load_params() for x in ("whole", "parts"))
    chex.assert_trees_all_equal(whole, parts)


def test_the_loss_falls(train):
    options = "--optimizer.steps 20 --optimizer.learning-rate 5e-3 --validate-every 0"
    assert train(f"--rank 0 {options} --run run") == 0
    losses = [line["loss"] for line in metrics.read_log("run") if "loss" in line]
    assert losses[-1] < losses[0]


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    "words",
    [
        "--engine threads",
        "--learners.algorithm ssgd --compression.scheme sparse --compression.rate 2",
        pytest.param(
            "--learners.algorithm ssgd --compression.scheme power_sgd --compression.dense-steps 0",
            marks=pytest.mark.release,
        ),
    ],
)
def test_other_learners_train_both_factors(train, words):
    assert train(f"--optimizer.steps 5 --learners 2 --validate-every 0 --run run {words}") == 0
    trained = model_cache.read_run(open_checkpoint("run").packed[1:])
    assert np.all(trained["encoder.layers.0.fc1.lora_B"].any(axis=0))
    assert np.abs(trained["encoder.layers.0.fc1.lora_A"]).max() > 64**-0.5  # its first bound


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "row", "message"),
    [
        ("--rank -1", "", "`rank` must be at least 0"),
        ("--interpolation 2", "", "`interpolation` must be in"),
        ("--data.windows 40", "", "between 1 and 30 s"),
        ("--data.language Klingon", "", "knows the language(s) de en, not 'Klingon'"),
        ("", "a.wav\tHi\ttrain\tfr", "knows the language(s) de en, not 'fr'"),
        ("", f"a.wav\t{'a' * 500}\ttrain\tde", "line 6: `text` has 501 tokens"),
        ("", "a.wav\tHi\ttrain\tde", "line 6: a.wav"),
    ],
)
def test_bad_input_is_refused_and_leaves_no_run(train, tmp_path, capsys, words, row, message):
    with (tmp_path / "list.tsv").open("a") as file:
        file.write(row)
    assert train(words) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """What the demo would train."""
    runs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(demo, "_adapt", lambda run: runs.append(str(run)))
    monkeypatch.setattr(demo.train_hybrid, "main", lambda words: runs.append(words))
    return runs


@pytest.mark.release
@pytest.mark.usefixtures("train")
def test_the_demo_compares_widths_and_trains_its_preset(miniature, trained, monkeypatch, capsys):
    monkeypatch.setattr(demo, "_MODEL", str(shutil.copytree(miniature, "model")))
    assert main(["demo", "--run", "a"]) == 0
    printed = capsys.readouterr().out
    assert all(x in printed for x in ("your password", "32 bits: 1 MB", "4 bits: 0 MB"))
    assert printed.endswith(f"{demo._WHAT_NEXT}\n")
    assert trained == ["a"]


def test_without_the_hub_the_demo_transcribes_and_trains_a_hybrid(trained, monkeypatch, capsys):
    monkeypatch.setattr(demo, "_MODEL", "not a name")
    assert main(["demo", "--run", "a"]) == 0
    printed = capsys.readouterr().out
    assert all(x in printed for x in ("your password", "The hub cannot be reached"))
    assert printed.endswith(f"{demo._WHAT_NEXT}\n")
    assert trained == [["demo", "--run", "a-bundled"]]


@pytest.mark.parametrize(("stored", "steps"), [(None, 50), (50, 50), (80, 80)])
def test_the_demo_resumes_the_longer_run_of_earlier_releases(stored, steps, tmp_path):
    if stored:
        (tmp_path / "config.json").write_text(json.dumps({"optimizer": {"steps": stored}}))
    assert demo._choose_config(tmp_path).optimizer.steps == steps


def test_the_demo_is_scored_on_prompts_that_its_own_list_lacks():
    def read(name):
        with (PROMPTS / f"{name}.tsv").open(encoding="utf-8") as file:
            return {row["text"].lower() for row in csv.DictReader(file, delimiter="\t")}

    assert len(read("italian-long") - read("italian")) == len(read("italian-long")) == 28
