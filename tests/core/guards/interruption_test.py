"""Signals are noted once, then act as before."""

import os
import signal
import threading

import pytest

from gossamer.core.guards import interruption


def test_first_signal_is_noted_and_the_second_acts():
    before = signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)
    with interruption.Interruption() as stop:
        assert stop.received is None
        os.kill(os.getpid(), signal.SIGINT)
        assert stop.received is signal.SIGINT
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)
    assert (signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)) == before


def test_a_second_sigterm_is_only_noted():
    with interruption.Interruption() as stop:
        for _ in range(2):
            signal.raise_signal(signal.SIGTERM)
    assert stop.received is signal.SIGTERM


def test_an_enclosing_context_learns_of_the_signal():
    with interruption.Interruption() as outer:
        with interruption.Interruption():
            signal.raise_signal(signal.SIGINT)
        assert outer.received is signal.SIGINT
        with pytest.raises(KeyboardInterrupt), interruption.Interruption():
            signal.raise_signal(signal.SIGINT)


def test_handlers_return_after_an_error():
    def fail():
        with interruption.Interruption():
            assert signal.getsignal(signal.SIGTERM) != before
            raise RuntimeError

    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(RuntimeError):
        fail()
    assert signal.getsignal(signal.SIGTERM) is before


def test_other_threads_are_left_alone():
    seen = []

    def work():
        before = signal.getsignal(signal.SIGTERM)
        with interruption.Interruption() as stop:
            seen.append((signal.getsignal(signal.SIGTERM) is before, stop.received))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [(True, None)]
