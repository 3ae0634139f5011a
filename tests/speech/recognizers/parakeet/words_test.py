import math

import pytest

from gossamer.speech.recognizers.parakeet._words import join_labels
from gossamer.speech.runtime.transcriber.durations import Emission


def test_words_span_their_spoken_labels_and_never_overlap():
    texts = ["Go", "od", ",", " ", "4", "2", "", " now", "."]
    timing = [(0, 1), (1, 2), (6, 0), (7, 0), (8, 1), (9, 4), (10, 0), (11, 4), (12, 1)]
    probs = [0.9, 0.4, 0.01, 0.01, 1, 1, 0.01, 0.5, 0.01]
    emissions = [Emission(*x, math.log(p)) for x, p in zip(timing, probs, strict=True)]
    assert join_labels(texts, emissions, 1.0, 13.5) == [
        ("Good,", 0, 3, pytest.approx(0.6)),
        ("42", 8, 11, 1),
        ("now.", 11, 13.5, pytest.approx(0.5)),
    ]
    assert join_labels([" "], emissions[:1], 1.0, 2.0) == []
