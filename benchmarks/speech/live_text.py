"""Measures streaming transcription latency on a recording piped in at real-time speed.

    gossamer bench live_text call.flac --model parakeet

A word counts as shown once any text reaches the time at which it ends in the final transcript. The
recording begins when the command has answered a first pass of it, so loading is not timed.
"""

import argparse
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.speech import audio

RATE = 16_000  # of Parakeet and Whisper
BLOCK_SECONDS = 0.1
WARM_UP_SECONDS = 5  # of the recording, which as much silence follows
Shown = list[tuple[float, float]]  # when a text came, and the time in the recording that it reaches


def main() -> None:
    parser = argparse.ArgumentParser(description="The delay of live text.")
    parser.add_argument("recording", type=Path)
    parser.add_argument("--model", default="parakeet")
    options = parser.parse_args()
    samples = (audio.read(options.recording, RATE) * 32767).astype("<i2")
    warm_up = np.pad(samples[: WARM_UP_SECONDS * RATE], (0, WARM_UP_SECONDS * RATE))
    offset = len(warm_up) / RATE

    command = [
        Path(sys.executable).with_name("gossamer"),
        "transcribe",
        "--model",
        options.model,
    ]
    command += ["--stream", "--provisional", "--raw", "--format", "ctm", "-"]
    pipe = subprocess.PIPE
    provisional: Shown = []
    final: Shown = []
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        readers = [
            start_reader(process.stderr, provisional, reach_of_provisional),
            start_reader(process.stdout, final, reach_of_word),
        ]
        process.stdin.write(warm_up.tobytes())
        process.stdin.flush()
        while not final and process.poll() is None:
            time.sleep(1)
        time.sleep(WARM_UP_SECONDS)
        began = send_at_pace(samples, process.stdin)
        sent = time.monotonic()
        for reader in readers:
            reader.join()

    ends = [end for _, end in final if end > offset]
    print(f"{len(ends)} words in {len(samples) / RATE:.0f} s")
    for name, shown in {"first text": provisional + final, "final text": final}.items():
        delays = [find_first(shown, end) - (began + end - offset) for end in ends]
        median, high, most = np.percentile(delays, [50, 95, 100])
        print(f"{name}: {median:.1f} s late in the median, {high:.1f} s at 95%, {most:.1f} at most")
    print(f"the last word came {final[-1][0] - sent:.1f} s after the recording's end")


def start_reader(
    lines: Iterable[bytes], shown: Shown, reach: Callable[[list[str]], float | None]
) -> threading.Thread:
    """Notes in `shown` when each line comes, and how far it reaches."""

    def read() -> None:
        for line in lines:
            if (end := reach(line.decode().split())) is not None:
                shown.append((time.monotonic(), end))

    thread = threading.Thread(target=read)
    thread.start()
    return thread


def reach_of_provisional(columns: list[str]) -> float | None:
    return float(columns[0]) if columns[1:2] == ["s"] else None  # other lines are notices


def reach_of_word(columns: list[str]) -> float:
    return float(columns[2]) + float(columns[3])


def send_at_pace(samples: np.ndarray, pipe: IO[bytes]) -> float:
    """Sends each block when a microphone would have it; returns when the recording began."""
    began, size = time.monotonic(), int(BLOCK_SECONDS * RATE)
    with pipe:
        for first in range(0, len(samples), size):
            time.sleep(max(0.0, began + (first + size) / RATE - time.monotonic()))
            pipe.write(samples[first : first + size].tobytes())
            pipe.flush()
    return began


def find_first(shown: Shown, end: float) -> float:
    """When a text first reached a word's end; two decodings may differ in it by 0.2 s."""
    return min(when for when, reach in shown if reach >= end - 0.2)


if __name__ == "__main__":
    plain_errors.run(main)
