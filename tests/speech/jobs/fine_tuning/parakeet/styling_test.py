"""Plain texts take a transcript's capitals and punctuation, and never its words."""

import pytest

from gossamer.speech.jobs.fine_tuning.parakeet.styling import are_plain, restyle


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "transcript", "styled"),
    [
        ("HE MET O'NEIL AT NASA", "He met O'Neil, at NASA.", "He met O'Neil, at NASA."),
        ("ask jon why", 'Ask John: "Why?"', 'Ask Jon: "Why?"'),
        ("well it is late now", "It is late.", "Well it is late now."),
        ("yes please", "Oh, yes please, sir!", "Yes please!"),
        ("qué hora es", "¿Qué hora es?", "¿Qué hora es?"),
        ("see dr. no", "See Dr. No.", "See Dr. No."),
        ("GOOD DAY", "", "good day"),
    ],
)
def test_words_stay_and_their_style_is_taken(text, transcript, styled):
    assert restyle(text, transcript) == styled


def test_a_list_is_plain_if_it_has_neither_capitals_nor_punctuation():
    assert are_plain(["it's 2.5 meters", "GOOD DAY"] * 10 + ["see dr. No"])
    assert not are_plain(["Good day"] * 10)
    assert not are_plain(["good day."] * 10)
