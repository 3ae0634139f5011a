"""The word errors of each bundled recognizer with its default options.

Whisper's are in `whisper/recognizer_test.py`, beside the model that those tests share.
"""

import pytest

import gossamer


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "measured"),
    [("english", 13), ("english-transducer", 17), ("hybrid", 34), ("prompts", 44)],
)
def test_word_errors(model, measured, count_word_errors):
    errors, words = count_word_errors(gossamer.speech.load(model))
    assert words == 136
    assert errors <= measured + 4  # room for a few close choices that go otherwise elsewhere
