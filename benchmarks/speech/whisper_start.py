"""Compares the end-to-end time of `gossamer transcribe`, including startup, with faster-whisper.

    pip install faster-whisper
    gossamer bench whisper_start everyday.tsv --ct2 base

The inputs are the English recording that is nearest to 6 s, and a folder of two minutes.  Both
programs search greedily, are told the language, use all cores, and have run once before.
"""

import argparse
import functools
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import soundfile

from gossamer.benchmarks._harness import peers, plain_errors, transcripts
from gossamer.benchmarks._harness.transcripts import RATE
from gossamer.benchmarks._harness.turns import alternate
from gossamer.core.guards.resources import count_cores

OURS = "import sys; from gossamer.cli.main import main; sys.exit(main())"
THEIRS = """
import sys, faster_whisper
model = faster_whisper.WhisperModel(sys.argv[1], "cpu", compute_type="int8", cpu_threads={cores})
for path in sys.argv[2:]:
    segments, _ = model.transcribe(path, language="en", beam_size=1, without_timestamps=True)
    print(*(segment.text for segment in segments))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description="Whisper from a new process.")
    transcripts.add_options(parser)
    parser.add_argument("--model", default="whisper-base")
    parser.add_argument("--ct2", required=True, help="folder of the model for faster-whisper")
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    peers.require("faster_whisper", "faster-whisper")
    commands = {
        "gossamer": [OURS, "transcribe", "--model", options.model, "--language=en"],
        "faster-whisper": [THEIRS.format(cores=count_cores()), options.ct2],
    }
    compare(commands, options, 120)


def compare(commands: dict[str, list[str]], options: argparse.Namespace, seconds: float) -> None:
    """Times Python programs, given as code and arguments, on one file and on so many seconds."""
    rows = [row for row in transcripts.read_rows(options) if row.language == "en"]
    ends = np.cumsum([len(row.samples) for row in rows])
    inputs = {
        "one file": [min(rows, key=lambda row: abs(len(row.samples) - 6 * RATE))],
        "a folder": rows[: 1 + int(np.searchsorted(ends, seconds * RATE))],
    }
    for name, chosen in inputs.items():
        with tempfile.TemporaryDirectory() as folder:
            paths = [Path(folder, f"{number}.wav") for number in range(len(chosen))]
            for path, row in zip(paths, chosen, strict=True):
                soundfile.write(path, row.samples, RATE)
            contenders = {
                program: functools.partial(run, [*words, *paths])
                for program, words in commands.items()
            }
            times = alternate(contenders, options.turns)
        duration = sum(len(row.samples) for row in chosen) / RATE
        medians = ", ".join(f"{x} {statistics.median(turns):.2f} s" for x, turns in times.items())
        print(f"{name} ({len(chosen)} with {duration:.0f} s): {medians}", flush=True)


def run(words: list) -> None:
    subprocess.run([sys.executable, "-c", *words], check=True, capture_output=True)


if __name__ == "__main__":
    plain_errors.run(main)
