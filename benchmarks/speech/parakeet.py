"""Compares 4-bit Parakeet's WER and speed with other runtimes and our other speech models.

    gossamer bench parakeet everyday.tsv hard.tsv --systems 32 4 transformers whisper-base
    taskset -c 0 gossamer bench parakeet everyday.tsv --systems 4 onnx --onnx exported
    gossamer bench parakeet accented.tsv --systems 4 beam ratio --text-of accented.tsv

Our Parakeet searches greedily as `4`, `8`, `32` (its bits) and `4-activations`, and with a beam of
16 as `beam`, `fusion` and `ratio` (n-grams of `--text-of`, without and with the source model) and
`lstm` (`--lstm`, by density ratio). `ratio-4` is `ratio` with activations in 4 bits. `one-try` is
`4` with pieces that do not overlap, and are decoded once. `_harness/parakeet_peers.py` says how to
get the peers `transformers`, `onnx` and `ggml`.  Any other name is a model for `speech.load`;
Whisper is told the language.  Texts are compared after Whisper's normalizer.  Loading and compiling
are not timed.
"""

import argparse
import dataclasses
import functools
import re
import tempfile
import warnings
from pathlib import Path
from typing import Any

import gossamer
from gossamer.benchmarks._harness import parakeet_peers, plain_errors, transcripts
from gossamer.benchmarks._harness.transcripts import RATE, Transcribe
from gossamer.core.guards.resources import count_cores
from gossamer.speech.corpora.list_formats import open_list

SHALLOW = {"language_weight": 0.35, "length_reward": 1.4}  # chosen on development recordings


def main() -> None:
    parser = argparse.ArgumentParser(description="Parakeet beside other recognizers.")
    transcripts.add_options(parser)
    parser.add_argument("--systems", nargs="+", default=["4", "transformers"])
    parser.add_argument("--model", default="parakeet", help="for our systems of 4 bits")
    parser.add_argument("--onnx", help="folder of the export, which is made if it is empty")
    parser.add_argument("--ggml", help="file of the model for transcribe.cpp")
    parser.add_argument("--text-of", type=Path, help="a list, whose training texts are the domain")
    parser.add_argument("--text", type=Path, help="where to write these, as for training an LSTM")
    parser.add_argument("--lstm", type=Path, help="a run of `gossamer train language-model`")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "Parakeet is unsure")
    with tempfile.TemporaryDirectory() as folder:
        options.text = options.text or Path(folder, "domain.txt")
        if options.text_of:
            options.text.write_text(read_domain(options.text_of), encoding="utf-8")
        opener = functools.partial(open_system, options)
        transcripts.compare(transcripts.read_rows(options), options.systems, opener, options.keep)


def read_domain(path: Path) -> str:
    """The training texts of a list as written sentences, without any that another split has too."""
    lines = [line for _, line in open_list(path) if isinstance(line, dict)]
    held_out = {line["text"] for line in lines if line["split"] != "train"}
    texts = (line["text"] for line in lines if line["text"] not in held_out)
    return "".join(re.sub(r"\bi\b", "I", text.capitalize()) + ".\n" for text in texts)


def open_system(options: argparse.Namespace, system: str) -> Transcribe:
    cores = count_cores()
    peers = {
        "transformers": lambda: parakeet_peers.open_transformers(cores),
        "onnx": lambda: parakeet_peers.open_onnx(options.onnx, cores),
        "ggml": lambda: parakeet_peers.open_ggml(options.ggml, cores),
    }
    if system in peers:
        peer = peers[system]()
        return lambda samples, _language: peer(samples)
    ours: dict[str, tuple[str, dict[str, Any]]] = {
        "32": ("parakeet", {"bits": 32}),
        "8": ("parakeet", {"bits": 8}),
        "4": (options.model, {}),
        "one-try": (options.model, {}),
        "4-activations": (options.model, {"activation_bits": 4}),
        "beam": (options.model, {"beam": 16}),
        "fusion": (options.model, {"domain": options.text, "source_weight": 0.0, **SHALLOW}),
        "ratio": (options.model, {"domain": options.text}),
        "ratio-4": (options.model, {"domain": options.text, "activation_bits": 4}),
        "lstm": (options.model, {"beam": 16, "language_model": options.lstm}),
    }
    model, settings = ours.get(system, (system, {}))
    recognizer = gossamer.speech.load(model, **settings)
    if system == "one-try":
        plain = {"overlap_seconds": 0.0, "sure_confidence": 0.0}
        recognizer.engine = dataclasses.replace(recognizer.engine, **plain)
    if not options.keep:  # else only the texts count
        recognizer.engine.compile_all()
    is_told = recognizer.engine.find_language is not None
    return lambda x, code: recognizer.transcribe(x, RATE, language=code if is_told else None).text


if __name__ == "__main__":
    plain_errors.run(main)
