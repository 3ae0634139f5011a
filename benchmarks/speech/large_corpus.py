"""Measures the CPU time and the memory of a launch on a large manifest, up to its first batch.

    python benchmarks/speech/large_corpus.py --rows 1000000

The rows are overlapping segments of ten files of noise. Their speakers alternate, so that the
record of learned recordings has to list every segment. The first launch prepares the corpus, and
the second finds it. Each is a process of its own, whose imports count.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import soundfile

RATE, FILES, SPEAKERS = 8000, 10, 1000
FILE_SECONDS, ROW_SECONDS = 600, 0.8
TEXT = "the quick brown fox jumps over the lazy dog and then runs back home"
LAUNCH = """
import resource, sys, time
from gossamer import speech

next(speech.batches(speech.open_data(sys.argv[1], language="en"), batch_size=32))
megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
print(f"{sys.argv[2]} launch: {time.process_time():.1f} CPU s, {megabytes:,.0f} MiB at the peak")
"""


def main() -> None:
    parser = argparse.ArgumentParser(description="Time and memory of opening a large manifest.")
    parser.add_argument("--rows", type=int, default=20_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        manifest = write_corpus(Path(name), options.rows)
        environment = os.environ | dict.fromkeys(
            ("GOSSAMER_CACHE", "TFDS_DATA_DIR"), f"{name}/cache"
        )
        for launch in ("first", "second"):
            command = [sys.executable, "-c", LAUNCH, manifest, launch]
            subprocess.run(command, env=environment, check=True)


def write_corpus(folder: Path, num_rows: int) -> Path:
    """Writes the recordings and their manifest, and returns the latter."""
    for number in range(FILES):
        # The cache would hold equal segments, as of silence, only once.
        noise = np.random.default_rng(number).uniform(-0.1, 0.1, FILE_SECONDS * RATE)
        soundfile.write(folder / f"{number}.wav", noise, RATE)
    manifest = folder / "segments.tsv"
    with manifest.open("w", encoding="utf-8") as file:
        file.write("audio\tname\tstart\tend\tspeaker\ttext\n")
        for row in range(num_rows):
            start = (FILE_SECONDS - 1) * (row * FILES / num_rows % 1)
            audio, speaker = f"{row * FILES // num_rows}.wav", row % SPEAKERS
            file.write(
                f"{audio}\t{row}\t{start:.3f}\t{start + ROW_SECONDS:.3f}\t{speaker}\t{TEXT}\n"
            )
    return manifest


if __name__ == "__main__":
    main()
