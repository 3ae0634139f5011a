"""Measures the WER, speed and latency of a streaming transducer.

    taskset -c 1 python benchmarks/speech/streams.py english-transducer librispeech.tsv

The test rows of the list are fed in tenths of a second.  Delays are medians on the clock of a live
speaker: a block is decoded once it has been spoken and the previous one is done.  That of the first
word goes from its first label in the audio to the first text shown, that of the end from the last
sample to the whole text.
"""

import argparse
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np
from recognizers import open_transducer

from gossamer.benchmarks._harness import plain_errors
from gossamer.speech.corpora import corpus
from gossamer.speech.runtime.transcriber.transcriber import Stream
from gossamer.speech.scoring.word_error import word_error_rate


class Followed(NamedTuple):
    """What became of a recording; times in seconds."""

    text: str
    computing: float
    first_delay: float  # NaN if nothing was shown
    end_delay: float


def main() -> None:
    parser = argparse.ArgumentParser(description="Errors, speed and delays of streams.")
    parser.add_argument("model", help="name or folder of a transducer")
    parser.add_argument("list", type=Path, help="recordings with texts, see docs/data.md")
    parser.add_argument("--split", default="test", choices=("dev", "test"))
    options = parser.parse_args()
    transducer, search = open_transducer(options.model)
    rate = transducer.sample_rate
    spoken = getattr(corpus.manifest(options.list, sample_rate=rate), options.split)
    followed = (follow(transducer.stream(search), utterance.waveform, rate) for utterance in spoken)
    texts, computing, first, end = zip(*followed, strict=True)
    errors = word_error_rate(spoken.texts, texts)
    factor = sum(computing) / spoken.seconds.sum()
    print(
        f"{options.model}: {errors.rate:.1%} ({errors.low:.1%} to {errors.high:.1%}) of "
        f"{errors.words} words wrong, real-time factor {factor:.2f}, first word after "
        f"{np.nanmedian(first):.1f} s, end after {np.median(end):.1f} s"
    )


def follow(stream: Stream, waveform: np.ndarray, rate: int) -> Followed:
    """Feeds a recording, and ends it."""
    clock, computing, first_delay, text = 0.0, 0.0, np.nan, ""
    for begin in range(0, len(waveform), rate // 10):
        end = min(begin + rate // 10, len(waveform))
        start = time.perf_counter()
        shown = stream.feed(waveform[begin:end])
        if end == len(waveform):
            shown = stream.finish()
        elapsed = time.perf_counter() - start
        clock, computing, text = max(clock, end / rate) + elapsed, computing + elapsed, shown.text
        if text and np.isnan(first_delay):
            first_delay = clock - shown.labels[0][1]
    return Followed(text, computing, first_delay, clock - len(waveform) / rate)


if __name__ == "__main__":
    plain_errors.run(main)
