"""The bound on the text of a recording."""

import pytest

from gossamer.speech.corpora.speech_rate import describe_excess

SENTENCE = "whether it is nobler in the mind to suffer the "  # ten words


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        (65 * SENTENCE, 60),  # the fastest talkers: 650 words a minute
        ("particularly", 0.1),  # cut out tightly
        (3 * "ありがとうございます", 1.5),  # twenty morae a second, twice the usual
        (3 * "வணக்கம் நண்பர்களே ", 1),  # vowels are marks of their own
        ("Yes" + 100 * ".", 0.3),
    ],
)
def test_the_fastest_speech_fits(text, seconds):
    assert describe_excess(text, seconds) is None


@pytest.mark.parametrize("text", [3 * SENTENCE, 10 * "今天天气好"])
def test_a_paragraph_does_not_fit_a_second(text):
    assert "in 1.00 s" in describe_excess(text, 1)
