import numpy as np
import pytest

import gossamer
from gossamer.speech import _written


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written", "first", "other"),
    [
        ("$25", "twenty five dollars", "twenty five dollars"),
        ("$1.50", "one dollar and fifty cents", "one fifty"),
        ("3,400", "three thousand four hundred", "three thousand four hundred"),
        ("1984", "nineteen eighty four", "one nine eight four"),
        ("0815", "zero eight one five", "oh eight one five"),
        ("105", "one hundred five", "a hundred and five"),
        ("2.5%", "two point five percent", "two point five percent"),
        ("21st", "twenty first", "twenty first"),
    ],
)
def test_readings(written, first, other):
    (_, _), (label, readings), _ = _written.split(f"Pay {written}. Now", "en")
    assert (label, readings[0]) == (written, first)
    assert other in readings


@pytest.mark.release
@pytest.mark.parametrize("model", ["english", "english-transducer"])
@pytest.mark.parametrize(
    ("written", "said"), [("$25", "20 5 dollars"), ("3,400", "3 thousand 4 hundred")]
)
def test_a_number_has_the_time_of_all_its_words(prompt, model, written, said):
    thanks, number = (
        prompt("auth-thankyou"),
        np.concatenate([prompt(f"digits/{x}") for x in said.split()]),
    )
    samples, text = (
        np.concatenate([thanks, number, thanks]),
        f"Thank you: {written} \u2014 thank you.",
    )
    words = gossamer.speech.load(model).align(samples, text, 8000).words
    assert [word.text for word in words] == ["thank", "you", written, "thank", "you"]
    bounds = np.cumsum([len(thanks), len(number)]) / 8000
    np.testing.assert_allclose(
        [words[2].start, words[2].end, words[3].start], bounds[[0, 1, 1]], atol=0.4
    )
