import pytest

from gossamer.speech.scoring.numerals import spell_as_heard


@pytest.mark.parametrize(
    ("written", "hypothesis", "expected"),
    [
        ("Press 20.", "press twenty", "press twenty"),
        ("Press 20.", "press two zero", "press two zero"),
        ("Press 20.", "press thirty", "press twenty"),
        ("Press 20.", "", "press twenty"),
        ("$25", "twenty five dollars", "twenty five dollars"),
        ("$25", "two five", "two five"),
        (
            "In 1984, 101",
            "in nineteen eighty four one oh one",
            "in nineteen eighty four one oh one",
        ),
        ("No numbers!", "twenty", "no numbers"),
    ],
)
def test_the_closest_reading_counts(written, hypothesis, expected):
    assert spell_as_heard(written, hypothesis) == expected
