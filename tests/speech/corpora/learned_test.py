"""No row that a model has learned is held out, whatever has happened to its manifest."""

import hashlib
import shutil
import zlib
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.speech.config.private_paths import hide_speakers
from gossamer.speech.corpora import learned, manifest_file

SPEAKERS = ["ann"] * 8 + ["bob"] * 8 + ["cleo"] * 2 + ["dan"] * 2  # the last two are held out
LINES = [f"{number}.wav\tyes\t{speaker}" for number, speaker in enumerate(SPEAKERS)]


def find_sources(folder, lines, header="audio\ttext\tspeaker"):
    """Writes a manifest and its missing files, whose two channels of noise depend on their path."""
    folder.mkdir(exist_ok=True)
    for line in lines:
        if not (path := folder / line.split("\t")[0]).exists():
            generator = np.random.default_rng(zlib.crc32(bytes(path)))
            soundfile.write(path, generator.uniform(-0.5, 0.5, (8, 2)), 8000)
    (folder / "calls.tsv").write_text("\n".join([header, *lines]) + "\n")
    speakers = {}
    rows = manifest_file.read(
        folder / "calls.tsv", language="en", split_seed=0, split_by="speakers", speakers=speakers
    )
    return learned.find_sources(rows, speakers)


def assign(record, sources, has_splits=False):
    return learned.assign_splits(record, sources, has_splits=has_splits)


@pytest.fixture
def first(tmp_path):
    sources = find_sources(tmp_path, LINES)
    return learned.describe(sources), [source.split for source in sources]


def test_corrected_reordered_renamed_and_moved_rows_keep_their_splits(first, tmp_path):
    record, splits = first
    assert splits.count("train") == 16
    (moved := tmp_path / "moved").mkdir()
    for number in range(20):
        shutil.copy(tmp_path / f"{number}.wav", moved / f"call{number}.wav")
    lines = [f"call{line}-renamed".replace("yes", "no") for line in reversed(LINES)]
    assert assign(record, find_sources(moved, lines)) == splits[::-1]


def test_a_grown_manifest_holds_out_only_new_speakers(first, tmp_path):
    record, splits = first
    grown = find_sources(tmp_path, [*LINES, *(f"e{n}.wav\tyes\teve" for n in range(40))])
    assert "train" not in {source.split for source in grown[16:20]}
    assert {source.split for source in grown[:16]} != {"train"}  # as a new run would split it
    assert assign(record, grown) == splits + ["test"] * 40


@pytest.mark.parametrize("kept", [LINES, LINES[8:]], ids=["with her rows", "without them"])
def test_a_new_recording_of_a_learned_speaker_is_not_held_out(first, tmp_path, kept):
    assert assign(first[0], find_sources(tmp_path, [*kept, "new.wav\tyes\tann"]))[-1] == "train"


def test_a_column_split_holds_but_for_what_was_learned(first, tmp_path):
    lines = ["0.wav\tyes\tx\ttest", "a.wav\tyes\tbob\ttest", "b.wav\tyes\teve\ttest"]
    lines += ["c.wav\tyes\teve\tdev", "19.wav\tyes\tdan\ttrain"]
    sources = find_sources(tmp_path, lines, "audio\ttext\tspeaker\tsplit")
    assert assign(first[0], sources, True) == ["train", "train", "test", "dev", "train"]


def test_another_corpus_with_the_same_names_is_new(first, tmp_path):
    assert assign(first[0], find_sources(tmp_path / "other", LINES)) is None


def test_a_model_inherits_what_its_origin_has_learned(first, tmp_path):
    grown = find_sources(tmp_path, [*LINES, *(f"e{n}.wav\tyes\teve" for n in range(40))])
    splits = assign(learned.join(first[0], learned.describe(grown)), grown)
    assert [index for index, split in enumerate(splits) if split != "train"] == [16, 17, 18, 19]


@pytest.mark.parametrize("store", [str, hide_speakers], ids=["run folder", "model file"])
def test_a_run_on_one_voice_holds_out_rows_of_that_voice(first, tmp_path, store):
    sources = find_sources(tmp_path, [LINES[0], *(f"a{n}.wav\tyes\tann" for n in range(20))])
    expected = ["train", *(source.split for source in sources[1:])]
    assert "test" in expected
    assert assign(store(learned.join(first[0], learned.describe(sources))), sources) == expected


def test_segments_of_one_file_are_known_after_their_times_are_corrected(tmp_path):
    def cut(shift):
        lines = [f"talk.wav\tyes\t{n + shift}\t{n + shift + 1.1}" for n in range(10)]
        return find_sources(tmp_path, lines, "audio\ttext\tstart\tend")

    splits = [source.split for source in cut(0)]
    assert set(splits) == {"train", "dev", "test"}
    assert assign(learned.describe(cut(0)), cut(0.2)) == splits


def test_the_sides_of_a_call_are_apart(tmp_path):
    lines = ["call.wav\tyes\t0\ttrain", "call.wav\tno\t1\ttest"]
    sources = find_sources(tmp_path, lines, "audio\ttext\tchannel\tsplit")
    assert assign(learned.describe(sources), sources, True) == ["train", "test"]


def test_training_audio_may_be_chosen_for_validation_but_not_for_the_test(tmp_path):
    lines = [f"one.wav\tyes\t{split}" for split in ("train", "dev", "test")]
    sources = find_sources(tmp_path, lines, "audio\ttext\tsplit")
    assert assign(learned.describe(sources), sources, True) == ["train", "dev", "train"]


def test_a_record_tells_no_name_not_even_to_who_guesses_it(first, tmp_path):
    record, other = first[0], learned.describe(find_sources(tmp_path / "other", LINES))
    for secret in ("ann", "cleo", ".wav", "calls", hashlib.sha256(b"ann").hexdigest()[:8]):
        assert secret not in record
    # The same names and paths with other recordings have no hash in common.
    hashes = [{part for part in text.split('"') if part.isalnum()} for text in (record, other)]
    assert not [part for part in hashes[0] & hashes[1] if len(part) > len("recordings")]


def test_the_record_of_a_model_file_is_the_same_whoever_spoke(first, tmp_path):
    anonymous = [line.rpartition("\t")[0] for line in LINES]
    lines = [f"{line}\t{split}" for line, split in zip(anonymous, first[1], strict=True)]
    without_names = learned.describe(find_sources(tmp_path, lines, "audio\ttext\tsplit"))
    assert hide_speakers(first[0]) == hide_speakers(without_names)
    # A learned speaker is still recognized by her rows.
    grown = find_sources(tmp_path, [*LINES, "new.wav\tyes\tann"])
    assert assign(hide_speakers(first[0]), grown) == [*first[1], "train"]


def test_a_segment_is_compared_only_with_its_neighbors(monkeypatch):
    splits = ["train", "dev", "train", "test"] * 250
    audio = Path("a.wav"), 0, ["a"]
    sources = [learned.Source(*audio, n / 10, n / 10 + 0.1, "", x) for n, x in enumerate(splits)]
    calls, original = [], learned._is_same_speech
    monkeypatch.setattr(learned, "_is_same_speech", lambda *x: calls.append(1) or original(*x))
    record = learned.describe(sources)
    assert learned.assign_splits(record, sources[::-1], has_splits=False) == splits[::-1]
    assert len(calls) <= 3 * len(sources)
    assert len(record) < 22 * len(sources)
