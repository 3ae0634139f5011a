"""The real Parakeet in four bits: a download of 2.5 GB, quantized once into the user's cache."""

import pytest

import gossamer

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("optimized_code")]


def test_word_errors_of_four_bits(needs_hub, count_word_errors):
    with needs_hub():
        recognizer = gossamer.speech.load("parakeet", bits=4)
    errors, words = count_word_errors(recognizer, 20)
    assert words == 177
    assert errors <= 7 + 3  # as measured, and room for weights that another processor rounds
