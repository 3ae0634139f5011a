"""Compares 4-bit Whisper's WER and speed with faster-whisper and whisper.cpp.

    pip install faster-whisper pywhispercpp
    taskset -c 0 gossamer bench whisper_peers base everyday.tsv --ct2 base --ggml base.bin
    gossamer bench whisper_peers base speech.tsv --ct2 base --ggml base.bin --minutes 30

`--ct2` is what `ct2-transformers-converter --quantization int8` makes of the same checkpoint, and
`--ggml` what whisper.cpp's `convert-h5-to-ggml.py` and `whisper-quantize` (q4_0) make of it.  Build
pywhispercpp for the processor, with `--no-binary pywhispercpp`.  All search greedily and are told
the language, which spares the peers a second pass of the encoder; they keep their
fallback to sampling.  `whisper.cpp-short` gets a window as short as ours, by `audio_ctx`.  Texts
are compared after Whisper's normalizer.  Loading and compiling are not timed.
"""

import argparse
import functools
import math

import numpy as np

import gossamer
from gossamer.benchmarks._harness import peers, plain_errors, transcripts
from gossamer.benchmarks._harness.transcripts import RATE, Transcribe
from gossamer.core.guards.resources import count_cores

OURS = "4", "8", "32", "4-full", "32-full"
PEERS = "faster-whisper", "faster-whisper-batched", "whisper.cpp", "whisper.cpp-short"
SILENCE_SECONDS = 2  # after a recording in a short window, as ours has


def main() -> None:
    parser = argparse.ArgumentParser(description="Whisper beside its peers.")
    parser.add_argument("size", help="such as base or small")
    transcripts.add_options(parser)
    parser.add_argument(
        "--systems",
        nargs="+",
        choices=[*OURS, *PEERS],
        default=["4", "32-full", "whisper.cpp", "faster-whisper"],
        help="bits of our Whisper, or peers; all are compared with the first",
    )
    parser.add_argument("--ct2", help="folder of the model for faster-whisper")
    parser.add_argument("--ggml", help="file of the model for whisper.cpp")
    options = parser.parse_args()
    opener, keep = (
        functools.partial(open_system, options),
        options.keep and options.keep / options.size,
    )
    transcripts.compare(transcripts.read_rows(options), options.systems, opener, keep)


def open_system(options: argparse.Namespace, system: str) -> Transcribe:
    cores = count_cores()
    if system.startswith("faster-whisper"):
        return open_faster_whisper(options.ct2, cores, is_batched=system.endswith("batched"))
    if system.startswith("whisper.cpp"):
        return open_whisper_cpp(options.ggml, cores, is_short=system.endswith("short"))
    bits, _, full = system.partition("-")
    windows: dict = {"full_windows": True, "vad": False} if full else {}
    ours = gossamer.speech.load(f"openai/whisper-{options.size}", bits=int(bits), **windows)
    ours.engine.compile_all()
    return lambda samples, language: ours.transcribe(samples, RATE, language=language).text


def open_faster_whisper(folder: str, cores: int, *, is_batched: bool) -> Transcribe:
    module = peers.require("faster_whisper", "faster-whisper")
    model = module.WhisperModel(folder, "cpu", compute_type="int8", cpu_threads=cores)
    if is_batched:
        model = module.BatchedInferencePipeline(model)

    def transcribe(samples: np.ndarray, language: str) -> str:
        is_one_window = len(samples) <= 30 * RATE or is_batched
        segments, _ = model.transcribe(
            samples, language=language, beam_size=1, without_timestamps=is_one_window
        )
        return " ".join(segment.text for segment in segments)

    return transcribe


def open_whisper_cpp(path: str, cores: int, *, is_short: bool) -> Transcribe:
    quiet = {"print_progress": False, "redirect_whispercpp_logs_to": None}
    model = peers.require("pywhispercpp.model").Model(path, n_threads=cores, **quiet)

    def transcribe(samples: np.ndarray, language: str) -> str:
        frames = math.ceil(50 * (len(samples) / RATE + SILENCE_SECONDS))  # of 20 ms
        window = min(frames, 1500) if is_short else 0  # 0 stands for all 30 s
        # In a short window, timestamps send it into loops.
        plain = {"no_timestamps": is_short, "single_segment": is_short}
        segments = model.transcribe(samples, language=language, audio_ctx=window, **plain)
        return " ".join(segment.text for segment in segments)

    return transcribe


if __name__ == "__main__":
    plain_errors.run(main)
