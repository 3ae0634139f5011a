"""The second launch on a large manifest."""

import gzip
import json
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.core.files import cache_entries
from gossamer.speech.corpora import manifest_file, reopening
from gossamer.speech.text import Vocabulary

pytestmark = pytest.mark.slow


def record(path, value=0.25):
    Path(path).parent.mkdir(exist_ok=True)
    soundfile.write(path, np.full(16 * 8000, value), 8000)


@pytest.fixture(autouse=True)
def path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))
    monkeypatch.setattr(reopening, "MIN_ROWS", 1)
    record("clips/a.wav")
    rows = [f"a.wav,schön,{n},{n + 1},speaker {n // 2},de,x" for n in range(12)]
    path = Path("list.csv")
    path.write_text("\n".join(["audio,text,start,end,speaker,language,other", *rows]), "utf-8")
    return path


def damage(file):
    content = bytearray(file.read_bytes())
    content[len(content) // 3] ^= 1
    file.write_bytes(content)


def describe(data):
    splits = [[(x.name, x.text) for x in split] for split in (data.train, data.dev, data.test)]
    batch = next(speech.batches(data, batch_size=4))
    return (
        (splits, data.train.texts, data.train.seconds.tolist(), batch["index"].tolist()),
        (data.name, data.vocabulary, data.has_splits, data.prepared),
        (data.data_config, data.data_config.learned, data.find_sources()),
        (list(data.rows), dict(data.speakers), dict(data.sides)),
    )


def test_the_second_launch_gives_and_says_the_same_without_parsing(path, monkeypatch, capsys):
    path.write_text(path.read_text("utf-8") + "\na.wav,,0,1,,,\ngone.wav,ja,0,1,,,", "utf-8")
    with pytest.warns(UserWarning, match="Left out 2 of 14"):
        first = speech.open_data(path, on_error="skip")
    assert "not used: other" in capsys.readouterr().err
    monkeypatch.delattr(manifest_file, "open_lines")
    with pytest.warns(UserWarning, match="Left out 2 of 14"):
        second = speech.open_data(path, on_error="skip")
    assert "not used: other" in capsys.readouterr().err
    assert describe(pickle.loads(pickle.dumps(second))) == describe(first)


def test_an_edit_of_the_same_size_and_time_is_noticed(path):
    speech.open_data(path)
    status = path.stat()
    path.write_text(path.read_text("utf-8").replace("schön", "grüß"), "utf-8")
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert path.stat().st_size == status.st_size
    assert speech.open_data(path).train.texts[0] == "grüß"


@pytest.mark.parametrize("recording", ["clips/a.wav", "a.wav"], ids=["replaced", "shadowed"])
def test_another_recording_is_noticed(path, recording):
    speech.open_data(path)
    record(recording, 0.5)
    assert speech.open_data(path).train[0].waveform[0] == 0.5


def test_an_edit_within_a_folder_is_noticed():
    Path("kaldi").mkdir()
    Path("kaldi/wav.scp").write_text("one clips/a.wav")
    for text in ("yes", "no", "no"):
        Path("kaldi/text").write_text(f"one {text}")
        assert speech.open_data("kaldi").train.texts == (text,)


def test_other_options_are_noticed(path):
    speech.open_data(path)
    assert speech.open_data(path, language="en").train.texts[0] == "schon"
    assert len(speech.open_data(path, sample_rate=16000).train[0].waveform) == 16000
    with pytest.raises(ValueError, match="none of the letters"):
        speech.open_data(path, vocabulary=Vocabulary.of(["ab"]))


def test_a_damaged_file_is_written_anew_and_all_are_cleared_with_the_cache(path):
    first = speech.open_data(path)
    (kept,) = first.prepared.glob("opened-*")
    damage(kept)
    assert describe(speech.open_data(path)) == describe(first)
    assert json.loads(gzip.decompress(kept.read_bytes()))
    for entry in cache_entries.list_entries(Path("prepared")):
        cache_entries.remove(entry.path, entry.kind)
    assert not first.prepared.exists()


def test_damaged_rows_are_named_and_written_anew(path):
    first = speech.open_data(path)
    damage(*first.prepared.glob("rows-*"))
    with pytest.raises(ValueError, match=r"rows-.*launch again"):
        speech.open_data(path).find_sources()
    assert describe(speech.open_data(path)) == describe(first)


def test_audio_that_was_removed_from_the_cache_is_decoded_again(path):
    expected = describe(speech.open_data(path))
    (entry,) = (x for x in cache_entries.list_entries(Path("prepared")) if "audio" in x.name)
    cache_entries.remove(entry.path, entry.kind)
    assert describe(speech.open_data(path)) == expected
