"""The batches of one learner alone are its rows of everybody's."""

import itertools
import json
import pickle
from dataclasses import replace

import numpy as np
import pytest
import soundfile

from gossamer.core.files.table_rules import CURRENT_RULES, TableRules
from gossamer.core.runs import data_digest, run_folder
from gossamer.speech.config.run import DataConfig, LabelNoiseConfig, LearnersConfig, SpeechConfig
from gossamer.speech.corpora import alternatives
from gossamer.speech.training import training_data
from gossamer.speech.training.training_data import RemoteBatches

from ..audio.files.media import ffmpeg, needs_ffmpeg


@pytest.fixture
def config(tmp_path, monkeypatch):
    """A run on eight short noises, with a relative path."""
    generator = np.random.default_rng(0)
    lines = ["audio\ttext\tsplit"]
    for number in range(10):
        sound = generator.normal(scale=0.1, size=4000 + 500 * number)
        soundfile.write(tmp_path / f"{number}.wav", sound, 8000)
        lines.append(f"{number}.wav\tab\t{'dev' if number == 8 else 'test' if number > 8 else ''}")
    text = "\n".join(line if not line.endswith("\t") else f"{line}train" for line in lines)
    (tmp_path / "manifest.tsv").write_text(text + "\n")
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    data = DataConfig(corpus="manifest.tsv", buckets=((2.0, 2),), join_probability=0.0)
    return SpeechConfig(data=data, learners=LearnersConfig(number=2))


@pytest.mark.slow
def test_each_learner_reads_its_rows_here_and_elsewhere(config, tmp_path, monkeypatch):
    data = training_data.load_corpus(config)
    mine = training_data.learner_batches(config, data)
    remote = pickle.loads(pickle.dumps(RemoteBatches.of(config)))
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    everybody = itertools.islice(training_data.training_batches(config, data), 6)
    for step, batch in enumerate(everybody):
        for learner in range(2):
            for read in (mine, remote):
                rows = read(learner, step)
                assert rows.keys() == batch.keys()
                for name, value in rows.items():
                    np.testing.assert_array_equal(value, batch[name][learner])


@pytest.mark.slow
def test_long_recordings_get_buckets_with_as_much_sound(config):
    data = training_data.load_corpus(config)
    long = replace(data.train, seconds=np.append(data.train.seconds[:-1], [16.0]))
    data = replace(data, train=long)
    learners = LearnersConfig(number=2)
    config = replace(config, data=DataConfig(buckets=((4.0, 16), (9.0, 8))), learners=learners)
    found = training_data.fit_buckets(config, data).data.buckets
    assert found == ((4.0, 16), (9.0, 8), (12.0, 6), (16.0, 4))
    assert training_data.fit_buckets(
        replace(config, data=replace(config.data, on_error="skip")), data
    ).data.buckets == ((4.0, 16), (9.0, 8))


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "last"), [(8.9, 10.0), (2.0, 9.0)])
def test_a_fast_reader_gets_a_longer_bucket_and_a_wrong_text_none(config, seconds, last):
    data = training_data.load_corpus(config)
    fast = replace(data.train[:1], seconds=np.array([seconds]), texts=("a" * 180,))
    config = replace(config, data=DataConfig(buckets=((9.0, 8),)))
    assert training_data.fit_buckets(config, replace(data, train=fast)).data.buckets[-1][0] == last


@pytest.mark.slow
def test_what_would_stop_a_run_is_refused_first(config):
    data = training_data.load_corpus(config)
    training_data.check(config, data)
    with pytest.raises(ValueError, match="has no recordings for dev; name some in its column"):
        training_data.check(config, replace(data, dev=data.dev[:0]))
    with pytest.raises(ValueError, match=r"`learners.number` must divide the rows"):
        training_data.check(replace(config, learners=LearnersConfig(number=3)), data)


def test_a_run_keeps_what_it_decided_when_it_began(tmp_path):
    data = DataConfig(corpus="list.tsv")
    new = training_data.as_begun(data, tmp_path)
    assert new == replace(data, language="en", split_by="speakers", table_rules=CURRENT_RULES)
    begun = replace(new, buckets=(*data.buckets, (16.0, 4)), letters="ab")
    (tmp_path / "config.json").write_text(json.dumps({"data": run_folder.as_json(begun)}))
    assert training_data.as_begun(data, tmp_path) == begun
    other = replace(data, buckets=((3.0, 4),))
    assert training_data.as_begun(other, tmp_path).buckets == other.buckets


@pytest.mark.slow
def test_alternatives_and_the_step_are_read_where_asked_for(config, tmp_path, monkeypatch):
    alternatives.write(tmp_path / "nbest.jsonl", {f"{number}.wav": ["ba"] for number in range(10)})
    noise = LabelNoiseConfig(nbest=0.5, alternatives="nbest.jsonl", scheduled_sampling=0.1)
    config = replace(config, label_noise=noise)
    remote = RemoteBatches.of(config)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    batch = remote(1, 3)
    assert batch["step"].tolist() == [3]
    np.testing.assert_array_equal(batch["alternatives"][:, 0, :2], batch["labels"][:, 1::-1])


def test_the_bundled_corpus_has_no_path(config):
    config = replace(config, data=replace(config.data, corpus="prompts"))
    assert RemoteBatches.of(config).config == config


@pytest.mark.slow
def test_a_new_run_reads_joined_files_whole_and_a_stored_one_keeps_its_data(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))
    soundfile.write(path := tmp_path / "a.mp3", 0.5 * np.sin(np.arange(8000)), 8000)
    path.write_bytes(2 * path.read_bytes())
    (tmp_path / "list.tsv").write_text("audio\ttext\tsplit\na.mp3\tyes\ttrain\n")
    options = DataConfig(corpus=str(tmp_path / "list.tsv"))

    def seconds(folder):
        config = SpeechConfig(data=training_data.as_begun(options, folder))
        return training_data.load_corpus(config).train.seconds.tolist()

    stored = run_folder.as_json(training_data.as_begun(options, tmp_path))
    del stored["whole_recordings"]
    (tmp_path / "config.json").write_text(json.dumps({"data": stored}))
    with pytest.warns(UserWarning, match="is read only up to 1.0 s"):
        assert seconds(tmp_path) == [1]
    assert seconds(tmp_path / "new") == [2]


def listing(folder, name, rules, texts=("yes",)):
    """A run on one recording, with a row for each text."""
    rows = "".join(f"{name}\t{text}\ttrain\t{text}\n" for text in texts)
    (folder / "list.tsv").write_text(f"audio\ttext\tsplit\tname\n{rows}")
    return SpeechConfig(
        data=DataConfig(str(folder / "list.tsv"), letters="eosny", table_rules=rules)
    )


@pytest.mark.slow
@needs_ffmpeg
def test_a_run_of_0_10_0_keeps_the_first_of_joined_media_and_a_new_one_reads_all(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))  # which both runs share
    path = ffmpeg(tmp_path, "-f lavfi -i sine=d=1:r=8000 a.m4a")
    path.write_bytes(2 * path.read_bytes())
    with pytest.warns(UserWarning, match="only the first of its joined files"):
        stored = training_data.load_corpus(listing(tmp_path, "a.m4a", TableRules.V0_4))
    new = training_data.load_corpus(listing(tmp_path, "a.m4a", CURRENT_RULES))
    assert stored.train.seconds == pytest.approx([1], abs=0.05)
    assert new.train.seconds == pytest.approx([2], abs=0.1)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize(
    ("name", "rules", "texts", "resumes"),
    [
        ("a.wma", TableRules.V0_4, ["yes"], True),
        ("a.wma", TableRules.V0_4, ["yes", "no"], False),
        ("a.wma", CURRENT_RULES, ["yes"], False),
        ("a.wav", TableRules.V0_4, ["yes"], False),
    ],
)
def test_only_another_decoder_excuses_other_lengths(
    name, rules, texts, resumes, tmp_path, monkeypatch
):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))
    ffmpeg(tmp_path, f"-f lavfi -i sine=d=1:r=44100 {name}")
    data = training_data.load_corpus(listing(tmp_path, name, rules))
    longer = replace(data, train=replace(data.train, seconds=data.train.seconds + 0.001))
    folder = run_folder.open_run(tmp_path / "run", {}, seed=0, data=training_data.digest(longer))
    config = listing(tmp_path, name, rules, texts)
    found = training_data.digest_for_run(config, training_data.load_corpus(config), folder)
    changes = data_digest.changes(folder, found)
    assert not changes if resumes else changes.startswith("training recordings")


@pytest.mark.parametrize(
    ("option", "column", "of_source", "expected"),
    [
        (None, "", None, "en"),
        (None, "", "fr", "fr"),
        (None, "de", "en", "de"),
        ("en", "de", "fr", "en"),
    ],
)
def test_a_new_run_settles_its_language(option, column, of_source, expected, tmp_path):
    (tmp_path / "a.tsv").write_text(f"audio\ttext\tlanguage\na.wav\tja\t{column}\n")
    data = DataConfig(corpus=str(tmp_path / "a.tsv"), language=option)
    source = DataConfig(language=of_source) if of_source else None
    assert training_data.as_begun(data, tmp_path / "run", source).language == expected
