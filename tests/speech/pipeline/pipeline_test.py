from pathlib import Path

import numpy as np
import pytest

from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.pipeline.pipeline import Pipeline, Source
from gossamer.speech.transcript import Transcript

ENGINE = Engine(
    8000,
    12.0,
    lambda pieces, nbest: [Result([Transcript(str(len(x.waveform)), [], 0)], []) for x in pieces],
)


@pytest.mark.release
def test_a_silent_channel_is_not_read_to_its_end_at_once():
    given = []
    blocks = (given.append(x) or np.zeros(8000, np.float32) for x in range(1000))
    parts = Pipeline(ENGINE).read(blocks)
    assert next(part for part in parts if part.start).start < len(given) < 40


def test_a_piece_that_fails_does_not_take_its_batch_along():
    def transcribe(pieces, nbest):
        if any(len(piece.waveform) == 13 for piece in pieces):
            raise ValueError("unlucky")
        return ENGINE.transcribe(pieces, nbest)

    pipeline = Pipeline(Engine(8000, 12.0, transcribe, batch_size=4), vad=False)
    bad, good = (pipeline.read([np.ones(size, np.float32)]) for size in (13, 7))
    with pytest.raises(ValueError, match="unlucky"):
        list(bad)
    assert [part.transcripts[0].text for part in good] == ["", "7"]


def make_batching_pipeline(batch_sizes):
    def transcribe(pieces, nbest):
        batch_sizes.append(len(pieces))
        return ENGINE.transcribe(pieces, nbest)

    return Pipeline(Engine(8000, 1.0, transcribe, batch_size=4), vad=False)


def test_batches_are_full_with_one_recording_open_at_a_time():
    batch_sizes, num_open = [], [0]

    def blocks(seconds):
        num_open.append(num_open[-1] + 1)
        yield from [np.ones((4000, 1), np.float32)] * (2 * seconds - 1)
        num_open.append(num_open[-1] - 1)

    lengths = [1] * 8 + [30] * 3
    sources = (Source(Path("a"), "a", lambda n=n: [blocks(n)]) for n in lengths)
    recordings = make_batching_pipeline(batch_sizes).read_all(sources, channel=1)
    heard = [sum(int(x.transcripts[0].text or 0) for x in each.channels[0]) for each in recordings]
    assert heard == [8000 * seconds - 4000 for seconds in lengths]
    assert max(num_open) == 1
    assert batch_sizes[:2] == [4, 4]
    assert np.mean(batch_sizes) > 3.5


def test_an_error_that_was_read_ahead_follows_the_results_before_it():
    def sources():
        yield Source(Path("a"), "a", lambda: [iter([np.ones((7, 1), np.float32)])])
        raise OSError("unlucky")

    recordings = make_batching_pipeline([]).read_all(sources(), channel=1)
    assert [part.transcripts[0].text for part in next(recordings).channels[0]] == ["", "7"]
    with pytest.raises(OSError, match="unlucky"):
        next(recordings)
