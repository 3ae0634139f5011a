"""The study of fusion on read speech: its intervals, its input checks, and a miniature run."""

import numpy as np
import pytest

from gossamer.papers.recognizers import four_bit_fusion, fusion_trials, read_speech
from gossamer.papers.trials import Trials
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.scoring import paired_difference

SPLITS = ("train", "train", "dev", "test", "test")


def write_data(folder, splits=SPLITS, text="One or two, three!\nFour or five.\n"):
    rows = ["audio\ttext\tsplit"]
    for digit, word in enumerate(["zero", "one", "two", "three", "four five"]):
        rows.append(f"{PROMPTS}/digits/{digit}.flac\t{word}\t{splits[digit]}")
    (folder / read_speech.MANIFEST).write_text("\n".join(rows))
    if text is not None:
        (folder / read_speech.TEXT).write_text(text)


def test_the_interval_is_that_of_a_paired_bootstrap_of_transcripts():
    generator = np.random.default_rng(0)
    words = generator.integers(5, 40, 60)
    before, after = generator.binomial(words, 0.3), generator.binomial(words, 0.2)
    expected = paired_difference(*(["a " * n for n in words - x] for x in (0, before, after)))
    estimate = fusion_trials.over_recordings(after - before, words.tolist())
    assert estimate[:3] == pytest.approx(100 * np.array(expected), abs=0.2)  # resampling noise


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"text": None}, "has no text.txt"),
        ({"text": "?\n"}, "has no sentence"),
        ({"splits": ("train", "train", "train", "dev", "test")}, "two `test` recordings"),
    ],
)
def test_incomplete_data_is_refused_before_training(fault, message, tmp_path):
    write_data(tmp_path, **fault)
    with pytest.raises(ValueError, match=message):
        four_bit_fusion.measure(four_bit_fusion.FULL, str(tmp_path), Trials(tmp_path / "trials"))


@pytest.mark.release
def test_a_miniature_scores_every_test_recording_and_resumes(tmp_path, monkeypatch):
    def run():
        study = read_speech.ReadSpeech(
            read_speech.Budget(1, 1, 2, 2, 2, 2), tmp_path, Trials(tmp_path)
        )
        return fusion_trials.measure(study, {"tailored": "int4_paper"}, beam=2)

    write_data(tmp_path)
    results = run()
    assert results["words"] == [1, 2]
    assert [len(results["tailored"][x]) for x in ("alone", "fused", "rewarded")] == [2, 2, 2]
    monkeypatch.setattr(read_speech.ReadSpeech, "deploy", lambda *_: pytest.fail("it runs again"))
    assert run() == results
