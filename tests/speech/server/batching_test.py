"""Requests take turns in the batches of one engine."""

import threading
import time
import warnings
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
import pytest

from gossamer.speech.pipeline.engine import Context, Engine, Piece, Result
from gossamer.speech.server import notices
from gossamer.speech.server.batching import Batcher
from gossamer.speech.server.errors import ClientGoneError
from gossamer.speech.transcript import Transcript


class Held:
    """A batcher whose engine is held in a first batch. Each piece is transcribed as its name."""

    def __init__(self, pool):
        self.pool, self.batches = pool, []
        self.entered, self.released = threading.Event(), threading.Event()
        self.batcher = Batcher(Engine(8000, 10, self.transcribe, batch_size=3))
        pool.submit(self.ask, "first", Future())
        assert self.entered.wait(60)

    def transcribe(self, pieces, nbest):
        self.entered.set()
        self.released.wait(60)
        names = [piece.context.prompt for piece in pieces]
        self.batches.append(" ".join(names))
        if "bad" in names:
            raise FloatingPointError
        if "unsure" in names:
            warnings.warn("it is unsure", stacklevel=2)
        for piece in pieces:
            piece.context.languages += ("decoded",)
        return [Result([Transcript(name, [], 0.0)], []) for name in names]

    def ask(self, names, gone):
        pieces = [Piece(np.zeros(1), Context(prompt=name)) for name in names.split()]
        return " ".join(x.transcripts[0].text for x in self.batcher.transcribe(pieces, gone))

    def queue(self, names, gone=None):
        before = self.batcher.num_waiting
        answer = self.pool.submit(self.ask, names, gone or Future())
        end = time.monotonic() + 60
        while self.batcher.num_waiting == before and not answer.done():
            assert time.monotonic() < end, "the request was neither queued nor answered"
            time.sleep(0.001)
        return answer


@pytest.fixture
def held():
    with ThreadPoolExecutor(8) as pool:
        held = Held(pool)
        yield held
        held.released.set()
    held.batcher.close()


def test_short_requests_share_the_first_batch_of_a_long_one(held):
    requests = ["a1 a2 a3 a4", "b1", "c1 c2"]
    answers = [held.queue(names) for names in requests]
    held.released.set()
    assert [answer.result(60) for answer in answers] == requests
    assert held.batches == ["first", "a1 b1 c1", "a2 c2 a3", "a4"]


def test_a_failure_reaches_only_its_own_request(held):
    good, bad = held.queue("a1 a2 a3"), held.queue("bad b2")
    held.released.set()
    assert good.result(60) == "a1 a2 a3"
    assert isinstance(bad.exception(60), FloatingPointError)
    assert held.batches == ["first", "a1 bad a2", "a1 a2", "bad", "a3"]


def test_pieces_of_a_client_that_left_are_dropped_while_the_engine_is_busy(held):
    gone = Future()
    left, stayed = held.queue("a1 a2", gone), held.queue("b1")
    gone.set_result(None)
    assert isinstance(left.exception(60), ClientGoneError)
    held.released.set()
    assert stayed.result(60) == "b1"
    assert held.batches == ["first", "b1"]


def test_a_warning_reaches_only_its_own_request(held, monkeypatch):
    def ask(names, gone):
        pieces = [Piece(np.zeros(1), Context(prompt=name)) for name in names.split()]
        with notices.collect() as told:
            held.batcher.transcribe(pieces, gone)
        assert all(piece.context.languages == ("decoded",) for piece in pieces)  # as if once
        return told

    monkeypatch.setattr(held, "ask", ask)
    with notices.route_warnings():
        answers = [held.queue(names) for names in ("a1", "unsure b2", "c1", "unsure")]
        held.released.set()
        told = [answer.result(60) for answer in answers]
    assert told == [[], ["it is unsure"], [], ["it is unsure"]]
