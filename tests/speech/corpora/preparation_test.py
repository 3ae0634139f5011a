"""Which rows of a manifest become records, and with which samples."""

import json
import os

import av
import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.core.files.table_rules import TableRules
from gossamer.speech.audio.files import segments
from gossamer.speech.corpora import corpus

from ..audio.files.media import encode

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))


def record(name, seconds=2.0, seed=0):
    samples = np.random.default_rng(seed).integers(-9000, 9000, int(8000 * seconds), np.int16)
    soundfile.write(name, samples, 8000)
    return samples / 32768


def write_list(*rows):
    with open("list.jsonl", "w") as file:
        file.writelines(json.dumps({"text": "a", "split": "train"} | row) + "\n" for row in rows)
    return "list.jsonl"


@pytest.mark.parametrize(
    ("row", "fault"),
    [({"audio": "cut.wav"}, "cut off"), ({"audio": "a.wav", "text": 50 * "word "}, "200 letters")],
)
def test_a_bad_row_is_refused_or_counted_at_each_launch_but_older_runs_keep_it(row, fault, recwarn):
    record("a.wav"), record("cut.wav")
    os.truncate("cut.wav", 16000)
    path = write_list({"audio": "a.wav"}, row)
    for on_error in ("raise", "skip"):  # whose prepared data must not serve today's rules
        older = corpus.manifest(path, language="en", on_error=on_error, rules=TableRules.V0_11)
        assert len(older.train) == 2
    for _ in range(2):
        with pytest.raises(ValueError, match=f"list.jsonl, line 2: .*{fault}"):
            speech.open_data(path)
        with pytest.warns(UserWarning, match=f"Left out 1 of 2 .*\n.*line 2: .*{fault}"):
            assert speech.open_data(path, on_error="skip").train.texts == ("a",)


@pytest.mark.filterwarnings("ignore:.*is cut off")  # for the segment before the cut
@pytest.mark.parametrize(("name", "codec"), [("a.mp3", "libmp3lame"), ("a.ac3", "ac3")])
def test_a_cut_in_a_stream_without_a_length_is_refused_but_older_runs_keep_it(name, codec):
    with av.open(name, "w", options={"write_xing": "0"} if "mp3" in name else {}) as container:
        noise = np.random.default_rng(0).uniform(-0.3, 0.3, 3 * 32000)
        encode(container, container.add_stream(codec, rate=32000, layout="mono"), noise)
    path = write_list({"audio": name})
    assert speech.open_data(path).train.seconds[0] >= 3
    os.truncate(name, os.path.getsize(name) // 2 | 1)
    assert len(corpus.manifest(path, rules=TableRules.V0_12).train) == 1
    with pytest.raises(ValueError, match=r"line 1: .*cut off"):
        speech.open_data(path)
    assert speech.open_data(write_list({"audio": name, "end": 1})).train.seconds.tolist() == [1]


@pytest.mark.parametrize("seconds", [70, 0.05])
def test_a_refused_length_names_only_columns_as_its_remedy(seconds):
    record("a.wav", seconds)
    with pytest.raises(ValueError, match=r"line 1: .*leave it out") as caught:
        speech.open_data(write_list({"audio": "a.wav"}))
    assert set(str(caught.value).split("`")[1::2]) <= {"start", "end"}


def test_shuffled_segments_keep_their_order_and_each_file_is_opened_once(monkeypatch):
    sound = {name: record(name, 6, seed) for seed, name in enumerate(["a.wav", "b.flac"])}
    rows = [
        {"audio": name, "start": start, "end": start + 1, "split": ("train", "dev")[start % 2]}
        for start in (3, 0, 5, 2, 1, 4)
        for name in sound
    ]
    opened, original = [], segments.open_audio
    monkeypatch.setattr(segments, "open_audio", lambda x, **k: opened.append(x) or original(x, **k))
    data = speech.open_data(write_list(*rows))
    assert len(opened) == 2
    rows.sort(key=lambda row: row["split"] == "dev")
    for row, utterance in zip(rows, [*data.train, *data.dev], strict=True):
        expected = sound[row["audio"]][8000 * row["start"] : 8000 * row["end"]]
        np.testing.assert_array_equal(utterance.waveform, expected)


@pytest.mark.parametrize(
    ("times", "seconds"),
    [
        ({"offset": None, "duration": 0.5}, 0.5),
        ({"offset": None, "duration": 2.04}, 2),  # rounded
        ({"offset": None, "duration": 0}, 2),
        ({"duration": 2000}, 2),  # without a column of starts, it only describes the file
    ],
)
def test_a_duration_counts_beside_an_empty_offset(times, seconds):
    record("a.wav")
    path = write_list({"audio": "a.wav"} | times)
    assert speech.open_data(path).train.seconds.tolist() == [seconds]
    assert corpus.manifest(path, rules=TableRules.V0_11).train.seconds.tolist() == [2]


def test_a_duration_counts_beside_an_empty_cell(tmp_path):
    record("a.wav")
    lines = ["audio,text,split,start,duration", "a.wav,a,train,1,1", "a.wav,b,train,,0.5"]
    (tmp_path / "list.csv").write_text("\n".join(lines))
    assert speech.open_data("list.csv").train.seconds.tolist() == [1, 0.5]
