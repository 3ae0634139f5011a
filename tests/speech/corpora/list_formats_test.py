"""One corpus in the forms of six toolkits gives the same rows."""

import dataclasses
import gzip
import json
import os

import numpy as np
import pytest
import soundfile

from gossamer.speech.config.run import DataConfig, LearnersConfig, SpeechConfig
from gossamer.speech.corpora import manifest_file
from gossamer.speech.training import training_data

TEXTS = {"anna-1": "hello there", "anna-2": "good bye"}


def table(folder, separator="\t", names="audio text"):
    lines = [names.replace(" ", separator)]
    lines += [f"{name}.flac{separator}{text}" for name, text in TEXTS.items()]
    (folder / "list.csv").write_text("\n".join(lines))
    return folder / "list.csv"


def common_voice(folder):
    return table(folder, names="path sentence")


def nemo(folder):
    rows = [
        {"audio_filepath": f"{name}.flac", "offset": 0.5, "duration": 1.5, "text": text}
        for name, text in TEXTS.items()
    ]
    (folder / "list.json").write_text("\n".join(map(json.dumps, rows)))
    return folder / "list.json"


def lhotse(folder):
    cuts = [
        {
            "id": name,
            "start": 0.5,
            "duration": 1.5,
            "channel": 0,
            "supervisions": [{"text": text}],
            "recording": {"sources": [{"channels": [0], "source": f"{name}.flac"}]},
        }
        for name, text in TEXTS.items()
    ]
    text = "\n".join(map(json.dumps, cuts))
    (folder / "cuts.jsonl.gz").write_bytes(gzip.compress(text.encode()))
    return folder / "cuts.jsonl.gz"


def ljspeech(folder):
    lines = [f"{name}|{text}!|{text}" for name, text in TEXTS.items()]
    (folder / "metadata.csv").write_text("\n".join(lines))
    return folder


def kaldi(folder):
    (folder / "wav.scp").write_text("".join(f"r-{name} {name}.flac\n" for name in TEXTS))
    (folder / "segments").write_text("".join(f"{name} r-{name} 0.5 2.0\n" for name in TEXTS))
    (folder / "text").write_text("".join(f"{name} {text}\n" for name, text in TEXTS.items()))
    return folder


def librispeech(folder):
    lines = "".join(f"{name} {text.upper()}\n" for name, text in TEXTS.items())
    (folder / "anna.trans.txt").write_text(lines)
    return folder


FORMS = [
    (table, (None, None)),
    (common_voice, (None, None)),
    (nemo, (0.5, 2.0)),
    (lhotse, (0.5, 2.0)),
    (ljspeech, (None, None)),
    (kaldi, (0.5, 2.0)),
    (librispeech, (None, None)),
]


@pytest.mark.slow
@pytest.mark.parametrize(("make", "times"), FORMS)
def test_each_form_gives_the_same_rows(tmp_path, make, times):
    for name in TEXTS:
        (tmp_path / f"{name}.flac").touch()
    rows = manifest_file.read(make(tmp_path), language="en", split_seed=0)
    assert [row.path for row in rows] == [tmp_path / f"{name}.flac" for name in TEXTS]
    assert [row.text for row in rows] == list(TEXTS.values())
    assert {(row.start, row.end) for row in rows} == {times}


@pytest.mark.slow
@pytest.mark.parametrize(("make", "times"), FORMS)
def test_each_form_gives_training_batches(tmp_path, monkeypatch, make, times):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "data"))
    for name in TEXTS:
        soundfile.write(tmp_path / f"{name}.flac", np.full(20000, 0.1), 8000)
    options = DataConfig(buckets=((4.0, 2),), speed=(1.0, 1.0), join_probability=0.0)
    data = dataclasses.replace(options, corpus=str(make(tmp_path)))
    config = SpeechConfig(data=data, learners=LearnersConfig(number=1))
    found = training_data.load_corpus(config).as_test()  # two lines are too few to split
    batch = training_data.learner_batches(config, dataclasses.replace(found, train=found.test))(
        0, 0
    )
    seconds = 2.5 if times[0] is None else 1.5
    assert (1 - batch["waveform_paddings"]).sum(axis=1).tolist() == [8000 * seconds] * 2
    assert sorted(map(found.vocabulary.decode, batch["labels"])) == sorted(TEXTS.values())


def test_columns_that_nothing_reads_are_named(tmp_path, capsys):
    (tmp_path / "a.csv").write_text("audio,text,begin\nx.wav,hello,3\n")
    manifest_file.read(tmp_path / "a.csv", language="en", split_seed=0)
    assert "not used: begin" in capsys.readouterr().err


def test_marks_of_noise_are_no_words(tmp_path):
    (tmp_path / "a.csv").write_text("audio,text\nx.wav,[noise] hello <unk> {laugh} (beep) Søren\n")
    (row,) = manifest_file.read(tmp_path / "a.csv", language="en", split_seed=0)
    assert row.text == "hello soren"


def test_folders_of_no_corpus_and_commands_are_refused(tmp_path):
    with pytest.raises(manifest_file.ManifestError, match="a folder of recordings must hold"):
        manifest_file.read(tmp_path, language="en", split_seed=0)
    kaldi(tmp_path)
    (tmp_path / "wav.scp").write_text("r-anna-1 sox a.sph -t wav - speed 0.9 |\nr-anna-2 b.flac\n")
    with pytest.raises(manifest_file.ManifestError, match="made by a command"):
        manifest_file.read(tmp_path, language="en", split_seed=0)


@pytest.fixture
def read_files(tmp_path, monkeypatch):
    """Writes files into the working folder; gives the parts that a list names."""
    monkeypatch.chdir(tmp_path)

    def read(path, files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text, newline="")
        rows = manifest_file.read(path, language="en", split_seed=0)
        return [(os.path.relpath(row.path), row.start, row.end, row.channel) for row in rows]

    return read


KALDI = {"data/train/wav.scp": "r waves/a.wav\n", "data/train/text": "a one\n"}


def test_kaldi_looks_in_the_working_folder_and_knows_ends_and_channels(read_files):
    files = KALDI | {"data/train/segments": "a r 0.5 -1 1\n", "data/train/waves/a.wav": ""}
    assert read_files("data/train", files) == [("data/train/waves/a.wav", 0.5, None, 1)]
    assert read_files("data/train", {"waves/a.wav": ""}) == [("waves/a.wav", 0.5, None, 1)]
    elsewhere = {f"recipe/{name}": text for name, text in files.items() if "wave" not in name}
    elsewhere |= {"recipe/data/train/wav.scp": "r b.wav", "recipe/b.wav": ""}
    assert read_files("recipe/data/train", elsewhere)[0][0] == "recipe/b.wav"
    with pytest.raises(ValueError, match="must have a recording, start, end"):
        read_files("data/train", {"data/train/segments": "a r 0.5\n"})


def cut(channel, *sources, **recording):
    files = [{"type": "file", "channels": x, "source": f"{i}.wav"} for i, x in enumerate(sources)]
    line = {"id": "a", "start": 1, "duration": 2, "channel": channel}
    line |= {"supervisions": [{"text": "one", "channel": 3}]}
    return {"cuts.jsonl": json.dumps(line | {"recording": {"sources": files, **recording}})}


def test_channels_of_lhotse_count_across_files(read_files):
    assert read_files("cuts.jsonl", cut(1, [0], [1])) == [("1.wav", 1, 3, None)]
    assert read_files("cuts.jsonl", cut(2, [0, 1], [2, 3])) == [("1.wav", 1, 3, 0)]
    assert read_files("cuts.jsonl", cut([2, 3], [0, 1], [2, 3])) == [("1.wav", 1, 3, 1)]
    with pytest.raises(ValueError, match="no source has its channel 2"):
        read_files("cuts.jsonl", cut(2, [0], [1]))
    with pytest.raises(ValueError, match="another speed"):
        read_files("cuts.jsonl", cut(0, [0], transforms=[{"name": "Speed"}]))


@pytest.mark.slow
@pytest.mark.parametrize("end", ["\r", "\r\n", "\r\r\n"])
def test_decimal_commas_and_ends_of_lines(read_files, end):
    lines = ["audio;text;start;duration", "a.wav;one;0,5;1,250", "b.wav;two;2;1", ""]
    expected = [("a.wav", 0.5, 1.75, None), ("b.wav", 2, 3, None)]
    assert read_files("a.csv", {"a.csv": end.join(lines)}) == expected
    with pytest.raises(ValueError, match="line 2: `start` and `duration` must be numbers"):
        read_files("a.csv", {"a.csv": "\n".join(lines).replace("2;1", "2.5;1")})


def test_ljspeech_by_a_relative_path(read_files):
    files = {"lj/metadata.csv": "a|1|one\n", "lj/wavs/a.wav": ""}
    assert read_files("lj", files) == [("lj/wavs/a.wav", None, None, None)]


@pytest.mark.parametrize(
    ("files", "note"),
    [
        ({"wav.scp": "a a.flac\nb b.flac", "text": "a yes"}, "1 left out for no text, such as b"),
        ({"wav.scp": "a a.flac", "text": "a no\na yes"}, "1 left out for a later line"),
        ({"1.trans.txt": "a yes", "._1.trans.txt": "\0", "b.flac": ""}, "such as b.flac"),
        ({"metadata.csv": "a|yes|yes\nb\nc||", "a.lab": "", "a.txt": ""}, "no text: lines 2"),
    ],
)
def test_what_a_folder_has_and_does_not_give_is_counted(tmp_path, capsys, files, note):
    for name, text in (files | {"a.flac": ""}).items():
        (tmp_path / name).write_text(text)
    (row,) = manifest_file.read(tmp_path, language="en", split_seed=0)
    assert (row.path.name, row.text) == ("a.flac", "yes")
    assert note in capsys.readouterr().err


def test_common_voice_as_it_is_published(tmp_path):
    (tmp_path / "clips").mkdir()
    for name in ("clips/1.mp3", "clips/2.mp3", "beside.mp3"):
        (tmp_path / name).touch()
    (tmp_path / "validated.tsv").write_text(
        "client_id\tpath\tsentence\tup_votes\tage\tlocale\tsegment\n"
        'c1\t1.mp3\t"Schön, sagte er.\t2\t\tde\t\n'
        'c2\t2.mp3\tSie rief "nein.\t2\t\tde\t\n'
        "c3\tbeside.mp3\tJa.\t2\t\tde\t\n",
        "utf-8",
    )
    rows = manifest_file.read(tmp_path / "validated.tsv", language=None, split_seed=0)
    assert [row.text for row in rows] == ["schön sagte er", "sie rief nein", "ja"]
    assert all(row.path.is_file() for row in rows)


@pytest.mark.parametrize(
    ("name", "line"),
    [("a.csv", "a.wav,yes,{}"), ("a.jsonl", '{{"audio": "a.wav", "text": "yes", "split": "{}"}}')],
)
def test_splits_by_their_other_names(tmp_path, name, line):
    meant = {"validation": "dev", "val": "dev", "Test": "test", "TRAINING": "train"}
    header = ["audio,text,split"] if name == "a.csv" else []
    (tmp_path / name).write_text("\n".join([*header, *map(line.format, meant)]))
    rows = manifest_file.read(tmp_path / name, language="en", split_seed=0)
    assert [row.split for row in rows] == [*meant.values()]


@pytest.mark.parametrize(
    "files",
    [
        {"metadata.csv": "audio,text\na.flac,{}"},
        {"metadata.csv": "a|-|{}"},
        {"wav.scp": "a a.flac", "text": "a {}"},
        {"1.trans.txt": "a {}"},
    ],
)
def test_soft_hyphens_leave_the_written_and_the_spoken_word_whole(tmp_path, files):
    for name, text in files.items():
        (tmp_path / name).write_text(text.format("Im\xadpor\xadtant!"), "utf-8")
    written = {}
    (row,) = manifest_file.read(tmp_path, language="en", split_seed=0, written=written)
    assert (row.text, written[row.name]["text"]) == ("important", "Important!")


def test_entities_of_subtitles_are_no_words(tmp_path):
    (tmp_path / "a.tsv").write_text("audio\ttext\na.wav\tit&#39;s&nbsp;R&notes &amp; more\n")
    (row,) = manifest_file.read(tmp_path / "a.tsv", language="en", split_seed=0)
    assert row.text == "it's r and notes and more"
