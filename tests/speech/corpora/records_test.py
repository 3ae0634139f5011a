"""The cache holds equal audio once, decodes only what it lacks, and recovers from accidents."""

import concurrent.futures
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

import av
import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.core.files import cache_entries, record_folder
from gossamer.core.files.table_rules import TableRules
from gossamer.speech.audio.files import reading, segments
from gossamer.speech.corpora import _clips, _preparation, corpus, fingerprints

from ..audio.files.media import encode

pytestmark = pytest.mark.slow

NUM_FILES = 4


def record(name, seed, seconds=1.0):
    samples = np.random.default_rng(seed).integers(-9000, 9000, int(8000 * seconds), np.int16)
    soundfile.write(name, samples, 8000)


def write_list(name, numbers=range(NUM_FILES), text="hold", split="train"):
    rows = [f"{number}.wav\t{text}\t{split}\n" for number in numbers]
    Path(name).write_text("audio\ttext\tsplit\n" + "".join(rows))
    return name


@pytest.fixture(autouse=True)
def calls(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "cache"))
    Path("calls").mkdir()
    for number in range(NUM_FILES + 1):
        record(f"calls/{number}.wav", number)
    return write_list("calls/list.tsv")


@pytest.fixture
def decoded(monkeypatch):
    """The names of the recordings that are opened, for their rows or for their fingerprints."""
    names, original = [], segments.open_audio
    for module in segments, fingerprints:
        monkeypatch.setattr(
            module, "open_audio", lambda x, **k: names.append(x.name) or original(x, **k)
        )
    return names


def count_records():
    return sum(len(record_folder.Records([x])) for x in Path().rglob("*.array_record"))


def assert_is_on_disk(utterances, folder="calls"):
    assert len(utterances)
    for utterance in utterances:
        expected, _ = soundfile.read(Path(folder, utterance.name), dtype="float32")
        np.testing.assert_array_equal(utterance.waveform, expected)


def test_no_name_or_edit_of_a_manifest_decodes_again(calls, decoded):
    speech.open_data(calls)
    assert decoded == [f"{number}.wav" for number in range(NUM_FILES)]
    decoded.clear()
    Path("link").symlink_to("calls")
    for name in Path(calls).absolute(), "link/list.tsv", "calls/../calls/list.tsv":
        assert_is_on_disk(speech.open_data(name).train)
    edited = speech.open_data(write_list("calls/other.tsv", [3, 1], "fold", "dev"), on_error="skip")
    assert [(x.name, x.text) for x in edited.dev] == [("3.wav", "fold"), ("1.wav", "fold")]
    assert_is_on_disk(edited.dev)
    assert (decoded, count_records()) == ([], NUM_FILES)


def test_a_longer_manifest_decodes_only_its_new_recording(calls, decoded):
    speech.open_data(calls)
    decoded.clear()
    assert_is_on_disk(speech.open_data(write_list("calls/more.tsv", [2, NUM_FILES, 0])).train)
    assert (decoded, count_records()) == ([f"{NUM_FILES}.wav"], NUM_FILES + 1)


def test_a_copy_takes_no_space_and_outlives_the_entry_that_had_its_audio(calls):
    speech.open_data(calls)
    (first,) = cache_entries.list_entries(Path("cache"))
    shutil.copytree("calls", "copy")
    assert_is_on_disk(speech.open_data("copy/list.tsv").train)
    assert count_records() == NUM_FILES
    cache_entries.remove(first.path, first.kind)
    assert not first.path.exists()
    assert_is_on_disk(speech.open_data("copy/list.tsv").train)


def test_a_replaced_recording_of_the_same_size_and_time_is_noticed(calls, decoded):
    speech.open_data(calls)
    decoded.clear()
    status = os.stat("calls/1.wav")
    record("calls/1.wav", seed=99)
    os.utime("calls/1.wav", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert_is_on_disk(speech.open_data(calls).train)
    assert decoded == ["1.wav"]


def test_the_work_before_a_refused_row_is_kept(calls, decoded):
    with pytest.raises(ValueError, match=r"line 4: .*no such file"):
        speech.open_data(write_list(calls, [0, 1, "gone", 2]))
    decoded.clear()
    with pytest.raises(ValueError, match=r"line 2: .*nobody speaks"):
        speech.open_data(write_list(calls, text=40 * "word "))
    assert_is_on_disk(speech.open_data(write_list(calls)).train)
    assert decoded == ["2.wav", "3.wav"]


def test_a_skipped_recording_is_not_tried_until_it_changes(calls, decoded):
    Path("calls/1.wav").write_text("no audio")
    for text in "hold", "fold":
        decoded.clear()
        with pytest.warns(UserWarning, match=r"Left out 1 of 4 .*\n.*line 3: .*not readable"):
            speech.open_data(write_list(calls, text=text), on_error="skip")
    assert decoded == []
    record("calls/1.wav", seed=1)
    assert len(speech.open_data(calls, on_error="skip").train) == NUM_FILES


def test_what_another_launch_stores_meanwhile_is_not_stored_again(calls, monkeypatch):
    commit = _clips.Draft.commit

    def let_the_other_finish_first(*arguments):
        monkeypatch.setattr(_clips.Draft, "commit", commit)
        speech.open_data(write_list("calls/other.tsv", [1, NUM_FILES]))
        commit(*arguments)

    monkeypatch.setattr(_clips.Draft, "commit", let_the_other_finish_first)
    assert_is_on_disk(speech.open_data(calls).train)
    assert count_records() == NUM_FILES + 1


def test_two_launches_that_finish_together_store_one_copy(calls, monkeypatch):
    rename, both_rename = Path.rename, threading.Barrier(2)

    def wait_for_the_other(draft, target):
        with contextlib.suppress(threading.BrokenBarrierError):  # It is rightly kept waiting.
            both_rename.wait(timeout=1)
        return rename(draft, target)

    monkeypatch.setattr(Path, "rename", wait_for_the_other)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        for data in pool.map(corpus.manifest, [calls, write_list("calls/other.tsv")], timeout=300):
            assert_is_on_disk(data.train)
    assert count_records() == NUM_FILES


KILLED = """
import os, signal
from gossamer import speech
from gossamer.speech.corpora import _preparation

_preparation._SHARD_BYTES, read_rows = 32000, _preparation._read_rows  # two recordings a shard

def read_or_die(rows, *options):
    if rows[0].name == "3.wav":
        os.kill(os.getpid(), signal.SIGKILL)
    return read_rows(rows, *options)

_preparation._read_rows = read_or_die
speech.open_data("calls/list.tsv")
"""


@pytest.mark.release
def test_a_killed_preparation_goes_on_and_leaves_nothing_behind(calls, decoded):
    killed = subprocess.run([sys.executable, "-c", KILLED], check=False, timeout=300)
    assert killed.returncode == -signal.SIGKILL
    assert list(Path("cache").rglob("incomplete.*"))
    assert_is_on_disk(speech.open_data(write_list("calls/renamed.tsv")).train)
    assert not list(Path("cache").rglob("incomplete.*"))
    assert (decoded, count_records()) == (["2.wav", "3.wav"], NUM_FILES)


def flip_byte(file, position):
    content = bytearray(file.read_bytes())
    content[position] ^= 0x40
    file.write_bytes(content)


def test_damaged_samples_are_named_and_only_their_shard_is_decoded_again(
    calls, decoded, monkeypatch
):
    monkeypatch.setattr(_preparation, "_SHARD_BYTES", 1)
    speech.open_data(calls)
    decoded.clear()
    file = next(Path("cache").rglob("*.array_record"))
    flip_byte(file, 5000)
    with pytest.raises(ValueError, match=f"{file}: .*launch again"):
        list(speech.open_data(calls).train)
    assert_is_on_disk(speech.open_data(calls).train)
    assert (len(decoded), count_records()) == (1, NUM_FILES)


@pytest.mark.parametrize("name", ["index.zip", "samples.array_record"])
@pytest.mark.parametrize("harm", [os.remove, lambda file: os.truncate(file, 100)])
def test_a_missing_or_cut_file_is_mended_at_once(calls, name, harm):
    speech.open_data(calls)
    harm(*Path("cache").rglob(name))
    assert_is_on_disk(speech.open_data(calls).train)
    assert count_records() == NUM_FILES


@pytest.mark.release
def test_no_damaged_byte_of_an_index_changes_the_data(calls):
    expected = speech.open_data(calls).find_sources()
    (index,) = Path("cache").rglob("index.zip")
    for position in range(0, index.stat().st_size, 7):
        flip_byte(*Path("cache").rglob("index.zip"), position)
        data = speech.open_data(calls)
        assert_is_on_disk(data.train)
        assert (data.find_sources(), count_records()) == (expected, NUM_FILES)


def write_segments(name, *starts):
    rows = [f"{name}\thold\ttrain\t{start}\t{start + 1}\n" for start in starts]
    Path("segments.tsv").write_text("audio\ttext\tsplit\tstart\tend\n" + "".join(rows))
    return "segments.tsv"


@pytest.mark.parametrize("suffix", ["flac", "mp3", "ogg", "m4a"])
def test_segments_and_fingerprints_come_from_one_pass(suffix, decoded):
    path = Path(f"talk.{suffix}")
    if suffix == "m4a":
        with av.open(path, "w") as container:
            noise = np.random.default_rng(0).uniform(-0.3, 0.3, 30 * 8000)
            encode(container, container.add_stream("aac", rate=8000, layout="mono"), noise)
    else:
        record(path, seed=0, seconds=30)
    data = speech.open_data(write_segments(path, 12, 3))
    assert decoded == [path.name]
    whole = reading.read(path, 8000)
    for utterance, start in zip(data.train, (12, 3), strict=True):
        expected = whole[8000 * start : 8000 * (start + 1)]
        np.testing.assert_allclose(utterance.waveform, expected, atol=2**-15)  # 16 bits
    ((expected,),) = fingerprints.hash_files([path], None)
    older = corpus.manifest("segments.tsv", rules=TableRules.V0_12)
    for sources in data.find_sources(), older.find_sources():
        assert [source.fingerprints for source in sources] == [expected, expected]


def test_unscaled_floats_keep_their_fingerprint():
    samples, _ = soundfile.read("calls/0.wav", dtype="int16")
    soundfile.write("calls/floats.wav", samples.astype(np.float32), 8000, "FLOAT")
    first, second = speech.open_data(write_list("calls/both.tsv", [0, "floats"])).find_sources()
    assert first.fingerprints == second.fingerprints != []


def test_segments_beside_a_damaged_stretch_are_kept():
    record("talk.flac", seed=0, seconds=30)
    expected, _ = soundfile.read("talk.flac", dtype="float32")
    flip_byte(Path("talk.flac"), os.path.getsize("talk.flac") // 2)
    data = speech.open_data(write_segments("talk.flac", 12, 25))
    for utterance, start in zip(data.train, (12, 25), strict=True):
        np.testing.assert_array_equal(utterance.waveform, expected[8000 * start :][:8000])
