"""The text of live sound does not depend on how its sender packs it."""

import threading
import time

import numpy as np
import pytest

from gossamer.speech.pipeline import _live
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.pipeline.pipeline import Pipeline
from gossamer.speech.transcript import Transcript

from .reader import one_by_one

RATE = 8000
COUNTER = Engine(RATE, 12.0, one_by_one(lambda x, _: Result([Transcript(str(len(x)), [], 0)], [])))


def follow(blocks, *, vad=True):
    """The start and the length of each piece that the recognizer gets."""
    results = Pipeline(COUNTER, vad=vad).follow(blocks)
    return ((result.start, result.transcripts[0].text) for result in results)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(_live, "_STALL_SECONDS", 0.01)
    monkeypatch.setattr(_live, "_USUAL_BURST_SECONDS", 0.0)


@pytest.mark.parametrize("bursts", [[0.05] * 9, [2] * 9, [10] * 9, [0.05, 2, 2], [5, 0.05, 5]])
def test_a_sender_that_keeps_pace_is_waited_for(bursts):
    clock, deadline = _live.PlayoutClock(), np.inf
    for now, seconds in zip(np.cumsum(bursts), bursts, strict=True):
        assert now + 0.9 < deadline
        for _ in range(round(seconds / 0.05)):  # as a pipe is read
            deadline = clock.receive(0.05, now)
    assert deadline - sum(bursts) == pytest.approx(max(*bursts, 2) + 1)


def test_an_hour_that_comes_at_once_is_not_waited_out():
    assert _live.PlayoutClock().receive(3600, now=0) == 31


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
def test_the_wait_after_a_burst_ends_no_utterance(prompt):
    samples = prompt("demo-congrats")

    def send():
        yield samples[: 21 * RATE]
        time.sleep(0.5)
        yield samples[21 * RATE :]

    marked = [*_live.mark_stalls(send(), RATE)]
    assert [*follow(marked)] == [*follow([samples])]


@pytest.mark.parametrize("vad", [True, False])
@pytest.mark.usefixtures("impatient")
def test_the_last_words_come_while_the_sender_stalls(prompt, monkeypatch, vad):
    monkeypatch.setattr(_live, "_LONGEST_BURST_SECONDS", 0.0)
    samples, is_over = prompt("auth-thankyou"), threading.Event()

    def send():
        yield samples
        assert is_over.wait(60)

    _, text = next(follow(_live.mark_stalls(send(), RATE), vad=vad))
    is_over.set()
    assert text == str(len(samples))


@pytest.mark.slow
@pytest.mark.parametrize(("vad", "turns"), [(True, 2), (False, 20)])
def test_the_sizes_of_blocks_move_no_cut(prompt, vad, turns):
    samples = np.tile(np.pad(prompt("agent-pass"), (0, RATE)), turns)
    blocks = np.split(samples, range(333, len(samples), 333))
    assert [*follow(blocks, vad=vad)] == [*follow([samples], vad=vad)]
