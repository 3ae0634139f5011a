"""A live stream keeps both sides of a call, and writes speech on several channels once."""

import itertools
import threading

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech.pipeline import _sides

from ..audio.conftest import room as room

RATE = 8000
FIRST = "please enter your password followed by the pound key"


@pytest.fixture(scope="module")
def recognizer():
    return speech.load("english")


@pytest.fixture
def call(prompt):
    """The second side says "thank you" in the middle of the first side's sentence."""
    first, second = np.pad(prompt("agent-pass"), (0, RATE)), prompt("auth-thankyou")
    return np.stack([first, np.pad(second, (RATE, len(first) - len(second) - RATE))], axis=1)


def stream(recognizer, *channels):
    blocks = np.array_split(np.stack(channels, axis=1), 7)
    return [(x.channel, x.text) for x in recognizer.stream(blocks, RATE)]


@pytest.mark.release
def test_each_side_comes_at_its_own_pause_with_its_times(recognizer, call):
    num_sent = 0

    def send():
        nonlocal num_sent
        for block in itertools.cycle(np.array_split(call, 40)):
            num_sent += len(block)
            yield block

    num_threads, segments = threading.active_count(), recognizer.stream(send(), RATE)
    short = next(segments)
    assert (short.channel, short.text) == (2, "thank you")
    assert 1 <= short.start < short.end < num_sent / RATE < 3.2  # the first side is still talking
    long = next(segments)
    assert (long.channel, long.text) == (1, FIRST)
    segments.close()
    assert threading.active_count() == num_threads


@pytest.mark.release
def test_the_command_names_the_sides_in_subtitles(call, tmp_path, capsys):
    soundfile.write(path := str(tmp_path / "call.wav"), call, RATE)
    assert main(["transcribe", "--model=english", "--stream", "--format=vtt", path]) == 0
    printed = capsys.readouterr().out
    assert "thank you" in printed
    assert "<v Channel 1>please enter" in printed


@pytest.mark.release
@pytest.mark.parametrize(
    ("gains", "channel"), [((1, 1), 1), ((1, -1), 1), ((0.8, 1), 1), ((0.1, 1), 2), ((0, 1), 2)]
)
def test_copies_are_transcribed_once(recognizer, call, gains, channel):
    assert stream(recognizer, *(gain * call[:, 0] for gain in gains)) == [(channel, FIRST)]


@pytest.mark.release
def test_the_microphones_of_a_room_are_transcribed_once(recognizer, call, room):
    found = stream(recognizer, room(call[:, 0], 0.0, 6.0), room(call[:, 0], 0.003, 6.0))
    assert {channel for channel, _ in found} == {1}


@pytest.mark.release
def test_an_echo_is_dropped_unless_its_side_speaks_too(recognizer, call, room):
    echo = room(0.05 * call[:, 0], 0.15, 10.0)
    assert stream(recognizer, call[:, 0], echo) == [(1, FIRST)]
    found = stream(recognizer, call[:, 0], echo + 0.5 * call[:, 1])
    assert (1, FIRST) in found
    assert any(channel == 2 and "thank you" in text for channel, text in found)


def test_an_error_of_the_recognizer_reaches_the_caller():
    def follow(blocks, channel):
        for _ in blocks:
            if channel == 2:
                raise ValueError("no memory")
        yield from ()

    with pytest.raises(ValueError, match="no memory"):
        list(_sides.follow_all([np.tile([0.1, 0.2], (RATE, 1))], RATE, follow))
