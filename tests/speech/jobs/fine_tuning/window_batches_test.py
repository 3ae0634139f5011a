"""Windows hold each recording once an epoch, with its own text, whatever was loaded before."""

import dataclasses
import functools
import pickle

import numpy as np
import pytest

from gossamer.speech.config.whisper import WhisperData
from gossamer.speech.corpora.corpus import Utterance, Utterances
from gossamer.speech.jobs.fine_tuning.whisper import token_loss
from gossamer.speech.jobs.fine_tuning.window_batches import Examples, WindowBatches
from gossamer.speech.text import Vocabulary

TEXTS = [chr(65 + number) * (1 + number % 3) for number in range(24)]
DATA = WhisperData(batch_seconds=4.0, windows=(1.0, 2.0, 4.0), join_probability=0.3)


@pytest.fixture(scope="module")
def examples():
    sounds = (np.full(3000 + 1100 * number, 0.1, np.float32) for number in range(24))
    utterances = Utterances.of(
        Utterance(x, x, y, 16_000) for x, y in zip(TEXTS, sounds, strict=True)
    )
    others = [[text.lower()] for text in TEXTS]
    vocabulary = Vocabulary.of(TEXTS + [text.lower() for text in TEXTS])
    hear = functools.partial(token_loss.hear, 80)
    return Examples(utterances, [(7, number % 2) for number in range(24)], vocabulary, hear, others)


@pytest.mark.slow
def test_rows_hold_whole_recordings_of_one_language(examples):
    batches = WindowBatches(examples, DATA, num_learners=2, seed=0)
    counts, joined = np.zeros(24), 0
    for number in range(batches.count_steps(10)):
        batch = {name: np.concatenate(x) for name, x in batches.load(number).items()}
        assert batch["features"].shape[:2] in [(4, 100), (2, 200), (2, 400)]
        for row, labels in enumerate(batch["labels"]):
            text = examples.vocabulary.decode(labels)
            held = [ord(x) - 65 for x in dict.fromkeys(text)]
            assert text == "".join(TEXTS[x] for x in held)
            assert examples.vocabulary.decode(batch["alternatives"][row, 0]) == text.lower()
            assert {x % 2 for x in held} == {batch["prefix"][row, 1]}
            spoken = np.sum(batch["paddings"][row] == 0) / 100
            assert spoken == pytest.approx(examples.utterances.seconds[held].sum(), abs=0.011)
            counts[held] += 1
            joined += len(held) > 1
    assert joined > 10
    assert 9 <= counts.min() <= counts.max() <= 11


@pytest.mark.slow
def test_a_batch_is_a_function_of_seed_and_number(examples):
    first, second, other = (
        WindowBatches(examples, DATA, num_learners=1, seed=x) for x in (0, 0, 1)
    )
    in_order = [next(first)["labels"].tolist() for _ in range(30)]
    second.load(3)
    assert pickle.loads(pickle.dumps(second)).load(29)["labels"].tolist() == in_order[29]
    assert [next(other)["labels"].tolist() for _ in range(30)] != in_order


def test_recordings_beyond_the_last_window_are_left_out(examples):
    short = dataclasses.replace(DATA, windows=(1.0,))
    assert WindowBatches(examples, short, num_learners=1, seed=0).usable == [*range(12)]
    long = dataclasses.replace(examples, utterances=examples.utterances[12:])
    with pytest.raises(ValueError, match="no training recording fits"):
        WindowBatches(long, short, num_learners=1, seed=0)
