"""Fine-tuning as a user runs it, on a miniature Parakeet that learns to tell two prompts apart."""

import contextlib
import dataclasses
import json
import pickle
import subprocess
import sys
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

import gossamer
from gossamer.cli.main import main
from gossamer.core.runs import metrics
from gossamer.speech.config.parakeet import ParakeetRun
from gossamer.speech.config.run import AugmentationConfig
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.jobs.fine_tuning.parakeet.frozen_part import FRAMES_VERSION, FrozenPart
from gossamer.speech.jobs.fine_tuning.window_batches import WindowBatches
from gossamer.speech.recognizers.parakeet import cached, mel, quantized_weights
from gossamer.speech.recognizers.parakeet import network as parakeet
from gossamer.speech.recognizers.parakeet.checkpoint import open_checkpoint
from gossamer.speech.recognizers.parakeet.programs import ParakeetPrograms

from ...held_results import holding
from ..recognizers.parakeet import miniatures

pytestmark = pytest.mark.filterwarnings("ignore:Parakeet is unsure")

TEXTS = {"auth-thankyou": "Thank you.", "vm-goodbye": "Bye, Ed."}


@pytest.fixture
def train(parakeets, tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    rows = [
        f"{PROMPTS / name}.flac\t{text}\t{split}\n"
        for split in ("train", "dev")
        for name, text in TEXTS.items()
    ]
    (tmp_path / "list.tsv").write_text("audio\ttext\tsplit\n" + "".join(rows))
    common = f"train parakeet --model {parakeets['tdt']} --data list.tsv --data.windows 2.5"
    return lambda words, run=main: run(
        f"{common} --data.batch-seconds 5 --blocks 1 {words}".split()
    )


@pytest.mark.release
def test_adapters_learn_the_texts_and_every_command_opens_the_run(train, parakeets, capsys):
    words = "--optimizer.steps 200 --optimizer.learning-rate 1e-2 --interpolation 1 --run run"
    assert train(words) == 0
    assert "Word error rate 0.0%" in capsys.readouterr().out
    assert metrics.read_log("run")[-1]["validation/loss"] < 0.2
    for folder, bits in ("run", 4), ("run/model", 32):
        recognizer = gossamer.speech.load(folder, bits=bits, vad=False)
        for name, text in TEXTS.items():
            assert recognizer.transcribe(PROMPTS / f"{name}.flac").text == text
    packed = quantized_weights.load(open_checkpoint("run"), 4)
    adapted = {name.split(".")[2] for name in packed if "layers" in name and "lora" in name}
    assert adapted == {"1"}
    assert main(["evaluate", "run"]) == 0
    assert "Change, paired" in capsys.readouterr().out
    assert train(words + " --seed 1") == 2


@pytest.mark.release
def test_two_processes_are_one_run(train, free_address, monkeypatch):
    def start_both(words):
        address = free_address()
        command = [Path(sys.executable).with_name("gossamer"), "--cluster"]
        with contextlib.ExitStack() as stack:
            running = [
                stack.enter_context(subprocess.Popen([*command, f"{address},2,{index}", *words]))
                for index in range(2)
            ]
            for process in running:
                stack.callback(process.kill)
            return [process.wait(timeout=400) for process in running]

    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "1")
    monkeypatch.setenv("GOSSAMER_CACHE", "cache")
    words = "--optimizer.steps 3 --log-every 1 --learners 2 --engine auto"
    words += " --learners.order awc"  # in which even two replicas differ after a step
    assert train(f"{words} --run run", start_both) == [0, 0]
    assert metrics.read_log("run")[1]["consensus_distance"] > 0
    assert Path("run/report.html").exists()


@pytest.mark.release
def test_gossiping_learners_with_all_regularizers_resume_exactly(train, parakeets, monkeypatch):
    listing = "--data list.tsv --beam 2 --number 2 --output lists.jsonl"
    assert main(["alternatives", str(parakeets["tdt"]), *listing.split()]) == 0
    words = (
        "--optimizer.steps 6 --checkpoint-every 2 --validate-every 0 --learners 2 "
        "--label-noise.nbest 0.5 --label-noise.alternatives lists.jsonl --label-noise.switchout 1 "
        "--augmentation.length-perturb.probability 1 --augmentation.num-time-masks 1 "
        "--augmentation.sequence-noise.probability 1"
    )
    assert train(f"{words} --run whole") == 0
    load = WindowBatches.load

    def fail(self, number):
        if number == 4:
            raise OSError("the disk is gone")
        return load(self, number)

    with monkeypatch.context() as patch:
        patch.setattr(WindowBatches, "load", fail)
        assert train(f"{words} --run broken") != 0
    assert train(f"{words} --run broken") == 0
    whole, resumed = (open_checkpoint(name).load_params() for name in ("whole", "broken"))
    chex.assert_trees_all_equal(whole, resumed)


@pytest.mark.release
def test_plain_texts_are_styled_and_a_transducer_without_durations_trains(
    train, parakeets, tmp_path
):
    listing = tmp_path / "list.tsv"
    text = listing.read_text().replace("Thank you.", "THANK YOU").replace("Bye, Ed.", "BYE ED")
    listing.write_text(text)
    assert train(f"--model {parakeets['rnnt']} --blocks 0 --optimizer.steps 30 --run run") == 0
    styled = json.loads((tmp_path / "run/texts.json").read_text())["train"]
    assert "BYE ED" not in styled
    assert {"".join(filter(str.isalpha, x.lower())) for x in styled} == {"thankyou", "byeed"}
    losses = [line["loss"] for line in metrics.read_log("run") if "loss" in line]
    assert losses[-1] < losses[0]


@pytest.mark.release
def test_the_frozen_blocks_are_those_of_the_whole_encoder_in_any_process(parakeets, tmp_path):
    checkpoint, sound = open_checkpoint(parakeets["tdt"]), miniatures.waveform()[:20_000]
    quantized_weights.save(checkpoint, 4, tmp_path / "packed")
    part = FrozenPart(str(parakeets["tdt"]), tmp_path / "packed", 2, ParakeetRun().augmentation, 0)
    part([sound], 2.5, None)
    heard = pickle.loads(pickle.dumps(part))([sound[:3000], sound], 2.5, 7)
    np.testing.assert_array_equal((heard["paddings"] == 0).sum(1), [3, 16])
    params = quantized_weights.load(checkpoint, 4)
    features = mel.extract(sound[None], np.array([len(sound)]), checkpoint.num_filters)
    expected, _ = jax.jit(gossamer.deployed(parakeet.encode))(params, *features)
    found = gossamer.deployed(parakeet.project)(params, heard["frames"][1:, :16])
    assert np.mean((found - expected) ** 2) < 1e-3 * np.mean(expected**2)
    # Another processor rounds some activations, and a few weights, the other way.
    holding.check(f"frames-{FRAMES_VERSION}", [heard["frames"][1, :16]], tolerance=0.15)


@pytest.mark.release
def test_frozen_frames_are_computed_once_unless_damaged_or_augmented(
    parakeets, tmp_path, monkeypatch
):
    model, sound = str(parakeets["tdt"]), miniatures.waveform()[:21_000]
    quantized_weights.save(open_checkpoint(model), 4, tmp_path / "packed")
    monkeypatch.setattr(cached, "cache_folder", lambda: tmp_path / "cache")
    encoded, run_lower_blocks = [], ParakeetPrograms.run_lower_blocks
    monkeypatch.setattr(
        ParakeetPrograms,
        "run_lower_blocks",
        lambda *x: encoded.append(x[-1]) or run_lower_blocks(*x),
    )
    part = FrozenPart(model, tmp_path / "packed", 1, ParakeetRun().augmentation, 0)
    part.transcribe(sound)
    frames = part([sound], 2.5, 0)["frames"]
    assert encoded == [1]
    (path,) = (tmp_path / "cache").rglob("*.npy")
    path.write_bytes(path.read_bytes()[:200])
    np.testing.assert_array_equal(part([sound], 2.5, 1)["frames"], frames)
    for change in {"num_blocks": 2}, {"augmentation": AugmentationConfig()}:
        other = dataclasses.replace(part, **change)([sound], 2.5, 2)["frames"]
        assert not np.array_equal(other, frames)
    assert encoded == [1, 1, 2, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [("--blocks 3", "at most 2"), ("--rank 0", "rank"), ("--model unfinished", "not finished")],
)
def test_what_cannot_be_trained_is_refused_before_a_folder_is_made(
    train, words, message, tmp_path, capsys
):
    (tmp_path / "unfinished").mkdir()
    (tmp_path / "unfinished/config.json").write_text('{"start_from": "", "rank": 1, "blocks": 1}')
    assert train(f"{words} --run run") == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


@pytest.mark.release
def test_a_cached_model_trains_offline_and_its_run_is_scored_from_elsewhere(
    train, parakeets, mock_hub, monkeypatch, capsys
):
    files = {path.name: path.read_bytes() for path in parakeets["tdt"].iterdir()}
    files["processor_config.json"] = b'{"feature_extractor": {"hop_length": 160}}'
    mock_hub.publish("lab/bird", "a" * 40, files | {"tokenizer_config.json": b"{}"})
    gossamer.speech.load("lab/bird", bits=32)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.warns(UserWarning, match=r"could not download .*tokenizer_config"):
        assert train("--model lab/bird --optimizer.steps 2 --run runs/one") == 0
    assert main(["quantize", "lab/bird", "--output", "bird.safetensors"]) == 0

    monkeypatch.chdir("runs")
    for words in [], ["--data", "../list.tsv"]:
        capsys.readouterr()
        assert main(["evaluate", "one", *words]) == 0
        shown = capsys.readouterr()
        assert "Change, paired" in shown.out
        assert "the data changed" not in shown.err
    manifest = Path("../list.tsv")
    manifest.write_text(manifest.read_text().replace("\ttrain", "\tdev", 1))
    assert main(["evaluate", "one"]) == 0
    assert "dev recordings (2 then, 3 now)" in capsys.readouterr().err
