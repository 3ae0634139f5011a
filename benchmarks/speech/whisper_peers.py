"""Whisper in four bits beside faster-whisper and whisper.cpp: word errors and speed, by turns.

    pip install faster-whisper pywhispercpp
    taskset -c 0 gossamer bench whisper_peers base everyday.tsv --ct2 base --ggml base.bin
    gossamer bench whisper_peers base speech.tsv --ct2 base --ggml base.bin --minutes 30

`--ct2` is what `ct2-transformers-converter --quantization int8` makes of the same checkpoint, and
`--ggml` what whisper.cpp's `convert-h5-to-ggml.py` and `whisper-quantize` (q4_0) make of it.  Build
pywhispercpp for the processor, with `--no-binary pywhispercpp`.  All search greedily and are told
that the language is English, which spares the peers a second pass of the encoder; they keep their
fallback to sampling.  Texts are compared after Whisper's normalizer.  Loading and compiling are not
timed.
"""

import argparse
import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from whisper_normalizer.english import EnglishTextNormalizer

import gossamer
from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.speech import audio
from gossamer.speech.corpora.list_formats import open_list
from gossamer.speech.pipeline.engine import Piece

RATE = 16_000
SYSTEMS = ("4", "8", "32", "32-full", "faster-whisper", "faster-whisper-batched", "whisper.cpp")
Transcribe = Callable[[np.ndarray], str]


def main() -> None:
    parser = argparse.ArgumentParser(description="Whisper beside its peers.")
    parser.add_argument("size", help="such as base or small")
    parser.add_argument("lists", type=Path, nargs="+", help="recordings with texts")
    parser.add_argument(
        "--systems",
        nargs="+",
        choices=[*SYSTEMS, "english"],
        default=["4", "32-full", "whisper.cpp", "faster-whisper"],
        help="bits of our Whisper, peers, or our default model; all are compared with the first",
    )
    parser.add_argument("--ct2", help="folder of the model for faster-whisper")
    parser.add_argument("--ggml", help="file of the model for whisper.cpp")
    parser.add_argument("--split", default="test", choices=("dev", "test"))
    parser.add_argument("--most", type=int, help="rows of each list, evenly spaced")
    parser.add_argument(
        "--seconds", type=float, nargs=2, default=(0, np.inf), help="range of lengths"
    )
    parser.add_argument("--minutes", type=float, help="join the rows to one recording this long")
    parser.add_argument("--keep", type=Path, help="folder of transcripts, which are not made again")
    options = parser.parse_args()
    rows = [row for path in options.lists for row in read_rows(path, options)]
    if options.minutes:
        ends = np.cumsum([len(x) + RATE // 2 for *_, x in rows * 100])
        chosen = (rows * 100)[: 1 + int(np.searchsorted(ends, 60 * RATE * options.minutes))]
        joined = np.concatenate([np.pad(x, (0, RATE // 2)) for *_, x in chosen])
        rows = [("joined", f"{options.minutes} minutes", " ".join(x[2] for x in chosen), joined)]
    texts, seconds = run(rows, options)
    report(rows, texts, seconds)


def read_rows(path: Path, options: argparse.Namespace) -> list[tuple[str, str, str, np.ndarray]]:
    """List, name, text and samples of the English rows of a split."""
    lines = [
        x for _, x in open_list(path) if isinstance(x, dict) and x.get("language", "en") == "en"
    ]
    rows = [
        (path.stem, x["audio"], x["text"], audio.read(path.parent / x["audio"], RATE))
        for x in lines
        if x.get("split", options.split) == options.split
    ]
    rows = [row for row in rows if options.seconds[0] <= len(row[3]) / RATE <= options.seconds[1]]
    number = min(options.most or len(rows), len(rows))
    return [rows[index * len(rows) // number] for index in range(number)]


def run(rows: list, options: argparse.Namespace) -> tuple[dict[str, list[str]], dict[str, float]]:
    """The transcripts of each system, and its seconds where none of them was kept."""
    files = {x: options.keep and options.keep / f"{options.size}-{x}.json" for x in options.systems}
    known = {x: json.loads(f.read_text()) if f and f.exists() else {} for x, f in files.items()}
    seconds = {x: 0.0 for x in options.systems if not known[x]}
    opened: dict[str, Transcribe] = {}
    for _, name, _, samples in rows:
        for system in (x for x in options.systems if name not in known[x]):
            if system not in opened:
                opened[system] = open_system(system, options)
                opened[system](samples[: 60 * RATE])
            start = time.perf_counter()
            known[system][name] = opened[system](samples)
            if system in seconds:
                seconds[system] += time.perf_counter() - start
            if options.keep:
                files[system].write_text(json.dumps(known[system], indent=0))
    return {x: [known[x][name] for _, name, _, _ in rows] for x in options.systems}, seconds


def open_system(system: str, options: argparse.Namespace) -> Transcribe:
    cores = len(os.sched_getaffinity(0))
    if system.startswith("faster-whisper"):
        module = peers.require("faster_whisper", "faster-whisper")
        model = module.WhisperModel(options.ct2, "cpu", compute_type="int8", cpu_threads=cores)
        if system.endswith("batched"):
            model = module.BatchedInferencePipeline(model)

        def transcribe(x: np.ndarray) -> str:
            is_short = len(x) <= 30 * RATE or system.endswith("batched")
            segments, _ = model.transcribe(
                x, language="en", beam_size=1, without_timestamps=is_short
            )
            return " ".join(segment.text for segment in segments)

        return transcribe
    if system == "whisper.cpp":
        quiet = {"print_progress": False, "redirect_whispercpp_logs_to": None}
        cpp = peers.require("pywhispercpp.model").Model(
            options.ggml, n_threads=cores, language="en", **quiet
        )
        return lambda x: " ".join(segment.text for segment in cpp.transcribe(x))
    if system == "english":
        bundled = gossamer.speech.load(system)
        return lambda x: bundled.transcribe(x, RATE).text
    bits, _, full = system.partition("-")
    windows: dict = {"full_windows": True, "vad": False} if full else {}
    ours = gossamer.speech.load(
        f"openai/whisper-{options.size}", bits=int(bits), language="en", **windows
    )
    noise = np.random.default_rng(0).normal(0, 0.01, 27 * RATE).astype(np.float32)
    for seconds in (2, 5, 7, 10, 13, 17, 22, 27):  # each window is compiled once
        ours.engine.transcribe([Piece(noise[: seconds * RATE])], 1)
    return lambda x: ours.transcribe(x, RATE).text


def report(rows: list, texts: dict[str, list[str]], seconds: dict[str, float]) -> None:
    """Word errors by list and of all, their paired differences, and real-time factors."""
    normalize = EnglishTextNormalizer()
    references = [normalize(row[2]) for row in rows]
    words, lists = np.array([len(x.split()) for x in references]), np.array([x[0] for x in rows])
    duration = sum(len(row[3]) for row in rows) / RATE
    print(f"{len(rows)} recordings, {words.sum()} words, {duration / 60:.1f} minutes")
    draws, first = np.random.default_rng(0).integers(len(rows), size=(2000, len(rows))), None
    for system, hypotheses in texts.items():
        pairs = zip(references, hypotheses, strict=True)
        scores = [gossamer.speech.word_error_rate([a], [normalize(b)]) for a, b in pairs]
        errors = np.array([score.rate for score in scores]) * words
        first = errors if first is None else first
        parts = (
            f"{x} {100 * errors[lists == x].sum() / words[lists == x].sum():.1f}"
            for x in dict.fromkeys(lists)
        )
        low, high = np.percentile(
            100 * (errors - first)[draws].sum(1) / words[draws].sum(1), [2.5, 97.5]
        )
        speed = f", real-time factor {seconds[system] / duration:.4f}" if system in seconds else ""
        print(
            f"{system:>22}: {100 * errors.sum() / words.sum():.2f}% ({', '.join(parts)}), "
            f"{low:+.1f} to {high:+.1f} points beside the first{speed}"
        )


if __name__ == "__main__":
    plain_errors.run(main)
