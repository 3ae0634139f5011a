"""Folds share no speaker, and a manifest loses no recording in silence."""

import numpy as np
import pytest
import soundfile

from gossamer.papers.recognizers import recordings, training


def write_manifest(folder, seconds):
    lines = ["audio\ttext\tspeaker"]
    for number, duration in enumerate(seconds):
        soundfile.write(folder / f"{number}.wav", np.full(round(8000 * duration), 0.1), 8000)
        lines.append(f"{number}.wav\tone two\tspeaker {number // 2}")
    (folder / "list.tsv").write_text("\n".join(lines))
    return str(folder / "list.tsv")


def test_every_speaker_outside_development_is_tested_once_and_never_trained_on_then(tmp_path):
    data = recordings.load(write_manifest(tmp_path, [0.2] * 20 + [7.5]), 0)
    assert "20 recordings of 10 speakers; 1 that last over 7 s are left out" in data.name
    folds = recordings.split(data, 3)
    assert sorted(np.concatenate([folds[0].dev, *(x.test for x in folds)])) == list(range(20))
    for fold in folds:
        speakers = [set(data.speakers[rows]) for rows in fold]
        assert sum(map(len, speakers)) == len(set.union(*speakers)) == 10
    with pytest.raises(ValueError, match="must have 9 speakers to test"):
        recordings.split(data, 9)


def test_buckets_give_each_chosen_row_whole_and_no_other():
    rows = [np.arange(1, length + 1) for length in np.random.default_rng(0).integers(1, 50, 70)]
    buckets, chosen = training.Buckets({"labels": rows}, 3), np.arange(0, 70, 2)[::-1]
    sums = buckets.map(lambda x: (x["labels"] * (1 - x["label_paddings"])).sum(1), chosen)
    assert sums == [rows[row].sum() for row in chosen]
    batches, number = buckets.epochs(chosen, 2, seed=0)
    seen = [batch["rows"] for batch in batches]
    assert len(seen) == number
    assert set(np.concatenate(seen)) == set(chosen)
