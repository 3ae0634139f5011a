"""The real Parakeet in four bits: a download of 2.5 GB, quantized once into the user's cache."""

import numpy as np
import pytest

import gossamer
from gossamer.speech.corpora.corpus import PROMPTS

pytestmark = [pytest.mark.release, pytest.mark.on_demand, pytest.mark.usefixtures("optimized_code")]


def test_word_errors_of_four_bits(needs_hub, count_word_errors):
    with needs_hub():
        recognizer = gossamer.speech.load("parakeet", bits=4)
    errors, words = count_word_errors(recognizer, 20)
    assert words == 177
    assert errors <= 7 + 3  # as measured, and room for weights that another processor rounds


def test_two_languages_in_one_piece_both_come_out(needs_hub, prompt):
    with needs_hub():
        parakeet = gossamer.speech.load("parakeet")
    italian = gossamer.speech.audio.read(PROMPTS / "italian-long.opus", 16_000, end=6.173)
    pause, english = np.zeros(8000, np.float32), prompt("agent-incorrect", 16_000)
    for parts in ((italian, pause, english), (english, pause, italian)):
        text = parakeet.transcribe(np.concatenate(parts), 16_000).text
        assert "numero di operatore" in text
        assert "agent number" in text
