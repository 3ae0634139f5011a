"""Prepared folders are those of tensorflow-datasets, which is the oracle in both directions."""

import pickle
import subprocess
import sys

import numpy as np
import pytest

from gossamer.core.files import cache_entries, data_folder, record_folder

RECORDS = [
    {"text": text, "number": number, "samples": np.arange(length, dtype=np.int16) - 2}
    for text, number, length in [("", 0, 1), ("größer 語", -1, 3), ("a\0b", 2**40, 70_000)]
]


def generate(split, skipped):
    if split == "train":
        skipped.append("one is bad")
        yield from RECORDS


def never(split, skipped):
    raise AssertionError("prepared again")


def make_builder(generate, folder):
    from .record_builder import RecordBuilder, tfds

    samples = tfds.features.Tensor(shape=(None,), dtype=np.int16, encoding="bytes")
    features = {"text": tfds.features.Text(), "number": np.int64, "samples": samples}
    return RecordBuilder("birds", features, generate, folder)


def assert_holds_the_records(folder):
    found = [(x["text"].decode(), x["number"], bytes(x["samples"])) for x in folder.open("train")]
    assert found == [(x["text"], x["number"], x["samples"].tobytes()) for x in RECORDS]
    assert folder.open("dev") == []


def test_records_are_written_once_as_an_entry_of_the_cache(odd_folder):
    record_folder.store("birds", generate, odd_folder)
    folder = record_folder.store("birds", never, odd_folder)
    assert_holds_the_records(folder)
    assert folder.skipped == ["one is bad"]
    records = folder.open("train")
    assert [records[2], records[0]] == pickle.loads(pickle.dumps(records)).__getitems__([2, 0])
    (entry,) = cache_entries.list_entries(odd_folder)
    cache_entries.remove(entry.path, entry.kind)
    assert not folder.path.exists()


@pytest.mark.slow
def test_tensorflow_datasets_reads_ours(tmp_path):
    record_folder.store("birds", generate, tmp_path)
    assert_holds_the_records(data_folder.prepare(lambda: make_builder(never, tmp_path)))


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_we_read_those_of_tensorflow_datasets(shards, tmp_path):
    config = data_folder.import_tfds().download.DownloadConfig(
        num_shards=shards, try_download_gcs=False
    )
    make_builder(generate, tmp_path).download_and_prepare(download_config=config)
    folder = record_folder.store("birds", never, tmp_path)
    assert len(folder.shard_lengths["train"]) == shards
    assert folder.skipped == ["one is bad"]
    assert_holds_the_records(folder)


@pytest.mark.parametrize(
    ("error", "raised"),
    [(ValueError("bad"), ValueError), (RuntimeError("No space left on device"), OSError)],
)
def test_a_failure_leaves_nothing(error, raised, tmp_path):
    def fail(split, skipped):
        yield RECORDS[0]
        raise error

    with pytest.raises(raised, match=str(error)):
        record_folder.store("birds", fail, tmp_path)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("pattern", ["dataset_info.json", "*.array_record-*"])
def test_a_file_that_was_cut_is_refused(pattern, tmp_path):
    (file,) = record_folder.store("birds", generate, tmp_path).path.glob(pattern)
    file.write_bytes(file.read_bytes()[:50])
    with pytest.raises(ValueError, match="remove this folder"):
        record_folder.store("birds", never, tmp_path).open("train")


def test_a_damaged_record_names_its_folder(tmp_path):
    folder = record_folder.store("birds", generate, tmp_path, compress=False)
    (file,) = folder.list_files("train")
    content = bytearray(file.read_bytes())
    content[120] ^= 1  # in the first record
    file.write_bytes(content)
    records = folder.open("train")
    with pytest.raises(ValueError, match=r"birds.*remove this folder"):
        records[0]


def test_only_our_drafts_without_a_writer_are_removed(tmp_path):
    for name in "killed", "busy":
        with data_folder.preparing(tmp_path / name):
            pass
    stay = ["busy/incomplete.a/1.0.0", "killed/incomplete.tfds_1.0.0", "users/incomplete.a/1.0.0"]
    for name in [*stay, "killed/incomplete.a/1.0.0"]:
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "records").write_text("a part")
    (tmp_path / "users/.lock").touch()
    with data_folder.preparing(tmp_path / "busy"):
        record_folder.store("birds", generate, tmp_path)
    assert sorted(tmp_path.rglob("records")) == [tmp_path / name / "records" for name in stay]


WITHOUT_TFDS = """
import sys
from gossamer.language.texts.data import load_corpus
from gossamer.speech.corpora.corpus import telephone_prompts
from gossamer.vision import open_data

assert load_corpus("phrases", data_dir=".").train[0].text
assert telephone_prompts(data_dir=".").test[0].text
assert open_data("fashion").train.read(0).any()
assert "tensorflow_datasets" not in sys.modules
open_data("cifar10", data_dir=".")
"""


@pytest.mark.release
def test_only_its_own_data_sets_need_tensorflow_datasets(tmp_path):
    (tmp_path / "tensorflow_datasets.py").touch()  # as it is imported beside an old protobuf
    command = [sys.executable, "-c", WITHOUT_TFDS]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "pip install 'protobuf" in run.stderr.splitlines()[-1]
