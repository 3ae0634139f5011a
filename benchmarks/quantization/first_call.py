"""Compares time and memory of the first transcription, which quantizes the model, and the second.

    gossamer bench first_call parakeet whisper-small whisper-large-v3-turbo

Each call is `gossamer transcribe --example` in a process of its own. The first has an empty cache;
the model is downloaded beforehand. Memory is the largest resident size, as Linux counts it.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time

from gossamer.benchmarks._harness import plain_errors
from gossamer.core.models.model_files import open_model

COMMAND = "import sys; from gossamer.cli.main import main; sys.exit(main(sys.argv[1:]))"


def main() -> None:
    parser = argparse.ArgumentParser(description="The first and the second call of a model.")
    parser.add_argument("models", nargs="+")
    parser.add_argument("--cache", help="an empty folder that keeps the quantized models")
    options = parser.parse_args()
    for model in options.models:
        tensors = open_model(model).read_tensors(mapped=True).values()
        print(f"{model}: {sum(tensor.size for tensor in tensors) / 1e6:.0f} million weights")
        with tempfile.TemporaryDirectory() as folder:
            for call in ("first", "second"):
                seconds, peak = transcribe(model, options.cache or folder)
                print(f"{call} call: {seconds:.1f} s, {peak / 1e9:.2f} GB", flush=True)


def transcribe(model: str, cache: str) -> tuple[float, int]:
    """The seconds and the most bytes of memory that one call takes."""
    command = [sys.executable, "-c", COMMAND, "transcribe", "--example", "--model", model]
    start = time.perf_counter()
    with subprocess.Popen(command, env=os.environ | {"GOSSAMER_CACHE": cache}) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise ValueError(f"{model}: the call has failed, see above.")
    return time.perf_counter() - start, 1024 * usage.ru_maxrss


if __name__ == "__main__":
    plain_errors.run(main)
