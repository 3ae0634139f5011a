import pytest

from gossamer.speech.scoring.numerals import Reference, spell_as_heard


@pytest.mark.parametrize(
    ("written", "hypothesis", "expected"),
    [
        ("Press 20.", "press twenty", "press twenty"),
        ("Press 20.", "press two zero", "press two zero"),
        ("Press 20.", "press thirty", "press twenty"),
        ("Press 20.", "", "press twenty"),
        ("$25", "twenty five dollars", "twenty five dollars"),
        ("$25", "two five", "twenty five dollars"),
        ("21st", "two one st", "twenty first"),
        ("3.5%", "three five", "three point five percent"),
        ("1,000", "one zero zero zero", "one thousand"),
        (Reference("Es sind 25 %.", "de"), "25", "es sind 25 %"),
        (Reference("Es sind 25 %.", "de"), "sind", "es sind fünfundzwanzig prozent"),
        ("R&D", "r d", "r and d"),
        ("3.5%", "35", "3.5%"),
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


@pytest.mark.parametrize(
    ("written", "heard"),
    [
        ("the 1990s", "the nineteen nineties"),
        ("$5 million", "five million dollars"),
        ("a $5 bill", "a five dollar bill"),
        ("at 10:00", "at ten o'clock"),
        ("at 10:45", "at a quarter to eleven"),
        ("-5 degrees", "minus five degrees"),
        ("0.5", "point five"),
        ("2,500", "twenty five hundred"),
        ("in 2005", "in twenty oh five"),
        ("on 5 May", "on the fifth of may"),
        ("won 2-3", "won two three"),
        ("2+2=4", "two plus two equals four"),
        ("press #", "press pound"),
        ("on jan 5", "on jan fifth"),
        ("4729", "four seven two nine"),
        ("25 in 401k, 24/7", "twenty five in 401k 24/7"),
        ("3.5% in 1984", "3.5% in nineteen eighty four"),
        (Reference("um 10:30", "de"), "um 10:30"),
        (Reference("1 femme", "fr"), "une femme"),
        (Reference("Es sind 25.", "de"), "es sind 25"),
    ],
)
def test_a_usual_reading_has_no_errors(written, heard):
    assert spell_as_heard(written, heard) == heard
