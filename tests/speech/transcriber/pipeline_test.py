import threading

import numpy as np
import pytest

from gossamer.speech.transcriber import _pipeline
from gossamer.speech.transcriber._pipeline import Engine, Heard, Pipeline
from gossamer.speech.transcript import Transcript

ENGINE = Engine(
    8000,
    12.0,
    lambda pieces: [Heard([Transcript(str(len(x.waveform)), [], 0)], []) for x in pieces],
)


def test_the_last_words_come_while_the_sender_stalls(prompt, monkeypatch):
    monkeypatch.setattr(_pipeline, "_STALL", 0.05)
    samples, is_over = prompt("auth-thankyou"), threading.Event()

    def send():
        yield samples
        is_over.wait()

    part = next(Pipeline(ENGINE).follow(_pipeline.mark_stalls(send())))
    is_over.set()
    assert part.transcripts[0].text == str(len(samples))


def test_a_silent_channel_is_not_read_to_its_end_at_once():
    given = []
    blocks = (given.append(x) or np.zeros(8000, np.float32) for x in range(1000))
    parts = Pipeline(ENGINE).read(blocks)
    assert next(part for part in parts if part.start).start < len(given) < 40


def test_a_piece_that_fails_does_not_take_its_batch_along():
    def transcribe(pieces):
        if any(len(piece.waveform) == 13 for piece in pieces):
            raise ValueError("unlucky")
        return ENGINE.transcribe(pieces)

    pipeline = Pipeline(Engine(8000, 12.0, transcribe, batch=4), vad=False)
    bad, good = (pipeline.read([np.ones(size, np.float32)]) for size in (13, 7))
    with pytest.raises(ValueError, match="unlucky"):
        list(bad)
    assert [part.transcripts[0].text for part in good] == ["", "7"]
