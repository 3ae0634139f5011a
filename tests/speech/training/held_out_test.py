"""Models of every kind and age are scored only on rows that they have not learned."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest
import soundfile

import gossamer
from gossamer import speech
from gossamer.cli.main import main
from gossamer.core.quantization.files import packed_file
from gossamer.speech.config import private_paths
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.training import held_out, training_data

pytestmark = pytest.mark.slow
SPEAKERS = ["ann"] * 4 + ["bob"] * 4 + ["cleo", "dan"]
GROWN = SPEAKERS + ["eve"] * 20  # a new run would hold out `ann` or `bob`


def write_manifest(speakers, name="calls.tsv", first_text="yes"):
    lines = ["audio\ttext\tspeaker"]
    for number, speaker in enumerate(speakers):
        noise = np.random.default_rng(number).normal(scale=0.1, size=4000 + 80 * number)
        soundfile.write(f"{number}.wav", noise, 8000)
        lines.append(f"{number}.wav\t{'yes' if number else first_text}\t{speaker}")
    Path(name).write_text("\n".join(lines) + "\n")


def list_numbers(utterances):
    return [int(Path(utterance.name).stem) for utterance in utterances]


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    write_manifest(SPEAKERS)
    return SpeechConfig(data=DataConfig(corpus="calls.tsv"))


@pytest.fixture
def saved(config):
    """The file of a script's model, and the number of its only test row."""
    trained = speech.load_trainable("prompts")
    corpus = speech.open_data("calls.tsv", vocabulary=trained.vocabulary, features=trained.features)
    speech.save("model.safetensors", trained.model, trained.variables, corpus)
    return "model.safetensors", list_numbers(corpus.test)


@pytest.fixture
def older_run(config):
    """A run folder with digests of its splits, and no record."""
    (folder := Path("run")).mkdir()
    digests = training_data.digest(training_data.load_corpus(config))
    (folder / "data.json").write_text(json.dumps(digests))
    return folder


def test_a_saved_model_keeps_its_test_rows_and_gains_new_speakers(saved):
    path, test = saved
    config = recognizer.load(path).config
    write_manifest(SPEAKERS, first_text="yet")
    assert list_numbers(held_out.load(config, "calls.tsv", path).test) == test
    write_manifest([*GROWN, "ann"], "more.tsv")
    assert list_numbers(held_out.load(config, "more.tsv", path).test) == [*test, *range(10, 30)]
    header = json.dumps(packed_file.read_header(path))
    assert not [secret for secret in ("calls", "cleo", ".wav") if secret in header]


@pytest.mark.parametrize("has_record", [True, False])
def test_whispers_normalizer_scores_the_same_rows(saved, has_record, capsys):
    path, _ = saved
    if has_record:
        write_manifest(SPEAKERS, first_text="yet")
    else:
        model = recognizer.load(path)
        data = replace(model.config.data, corpus=private_paths.hide_corpus("calls.tsv"), learned="")
        recognizer.save(path, model._replace(config=replace(model.config, data=data)))
    assert main(["evaluate", path, "--data", "calls.tsv", "--normalizer", "whisper"]) == 0
    assert "calls.tsv: 1 recordings" in capsys.readouterr().err


@pytest.mark.release
def test_a_run_inherits_the_record_of_its_origin_and_keeps_it(saved, config):
    path, _ = saved
    write_manifest(GROWN)
    corpus, folder = training_data.load_corpus(config), Path("run")
    assert min(list_numbers([*corpus.dev, *corpus.test])) < 8
    folder.mkdir()
    held_out.keep_record(folder, held_out.describe_run(folder, corpus, path, None))
    Path(path).unlink()
    divided = held_out.divide(corpus, held_out.describe_run(folder, corpus, path))
    assert sorted(list_numbers([*divided.dev, *divided.test])) == [8, 9]


@pytest.mark.parametrize("way", ["as loaded", "quantized", "rebuilt"])
def test_a_script_passes_on_the_record_of_its_origin(saved, way):
    path, _ = saved
    write_manifest(GROWN)
    trained = speech.load_trainable(path)
    model, variables, start_from = trained.model, trained.variables, None
    if way == "quantized":
        model = gossamer.quantize(model.clone(policy=None), "int8")
        variables = jax.jit(model.from_float)(
            {"params": variables["params"]},
            np.ones((1, 4, 240)),
            np.zeros((1, 4)),
            np.ones((1, 1), int),
        )
    elif way == "rebuilt":
        model, start_from = speech.Transducer(model.config, model.vocabulary_size), path
        variables = {"params": variables["params"]}
    corpus = speech.open_data("calls.tsv", vocabulary=trained.vocabulary, features=trained.features)
    speech.save(path, model, variables, corpus, start_from=start_from)
    divided = held_out.load(recognizer.load(path).config, "calls.tsv", path)
    assert sorted(list_numbers([*divided.dev, *divided.test])) == [8, 9]


def test_a_conversion_to_flac_changes_nothing(saved):
    path, test = saved
    for file in Path().glob("*.wav"):
        soundfile.write(file.with_suffix(".flac"), *soundfile.read(file, dtype="int16"))
        file.unlink()
    Path("calls.tsv").write_text(Path("calls.tsv").read_text().replace(".wav", ".flac"))
    assert list_numbers(held_out.load(recognizer.load(path).config, "calls.tsv", path).test) == test


def test_a_model_file_is_the_same_whoever_spoke(config):
    trained, headers = speech.load_trainable("prompts"), []
    for name in ("ann", "bob"):
        Path("own.tsv").write_text(f"audio\ttext\tspeaker\n0.wav\tyes\tx\n1.wav\tyes\t{name}\n")
        corpus = speech.open_data(
            "own.tsv", vocabulary=trained.vocabulary, features=trained.features
        )
        speech.save("model.safetensors", trained.model, trained.variables, corpus)
        headers.append(packed_file.read_header("model.safetensors"))  # with the file's checksum
    assert headers[0] == headers[1]


def test_only_the_run_folder_knows_a_speaker_by_name(saved, config):
    (run := Path("run")).mkdir()
    held_out.keep_record(run, held_out.describe_run(run, training_data.load_corpus(config)))
    in_run = shutil.copy(saved[0], run / "recognizer.safetensors")
    write_manifest(GROWN)
    Path("guess.tsv").write_text("audio\ttext\tspeaker\n0.wav\tyes\tx\n20.wav\tyes\tbob\n")
    stored = recognizer.load(in_run).config
    for model, scored in (run, []), (in_run, []), (saved[0], [20]):
        assert list_numbers(held_out.load(stored, "guess.tsv", model).test) == scored


@pytest.mark.release
def test_the_record_of_millions_of_recordings_is_saved(config):
    trained = speech.load_trainable("prompts")
    corpus = speech.open_data("calls.tsv", vocabulary=trained.vocabulary, features=trained.features)
    (run,) = json.loads(corpus.data_config.learned)
    run["recordings"]["train"] += ["0123456789abcdef"] * 5_000_000  # more than a header holds
    corpus = replace(corpus, data_config=replace(corpus.data_config, learned=json.dumps([run])))
    speech.save(path := "model.safetensors", trained.model, trained.variables, corpus)
    found = held_out.load(recognizer.load(path).config, "calls.tsv", path)
    assert list_numbers(found.test) == list_numbers(corpus.test)
    assert len(found.train) == len(corpus.train)


def test_a_test_split_of_learned_rows_is_refused(saved):
    Path("again.tsv").write_text("audio\ttext\tsplit\n0.wav\tyes\ttest\n")
    with pytest.raises(ValueError, match=r"has learned.*other speakers"):
        held_out.load(recognizer.load(saved[0]).config, "again.tsv", saved[0])


def test_a_manifest_that_is_new_to_the_model_is_scored_whole(config):
    whole = held_out.load(SpeechConfig(), "calls.tsv", "prompts").test
    assert sorted(list_numbers(whole)) == list(range(10))
    assert len(whole[9].waveform) == round(whole.seconds[9] * 8000)


def test_an_older_run_is_scored_while_one_of_its_splits_is_unchanged(config, older_run):
    test = list_numbers(training_data.load_corpus(config).test)
    for name in ("calls.tsv", "copy.tsv"):
        write_manifest(SPEAKERS, name, first_text="yet")
        assert list_numbers(held_out.load(config, name, older_run).test) == test
    write_manifest(GROWN)
    with pytest.raises(ValueError, match=r"has changed since.*column `split`"):
        held_out.load(config, None, older_run)


def test_an_older_file_says_that_it_cannot_tell(config, caplog):
    config = replace(config, data=private_paths.hide_data(config.data))
    Path("old.safetensors").touch()
    assert len(held_out.load(config, "calls.tsv", "old.safetensors").test) == 1
    assert "no record" not in caplog.text
    write_manifest(SPEAKERS, first_text="yet")
    held_out.load(config, "calls.tsv", "old.safetensors")
    assert "no record of its training recordings" in caplog.text
