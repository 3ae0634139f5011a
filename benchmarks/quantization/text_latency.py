"""From texts to embeddings: MiniLM's file of `gossamer quantize` against ONNX Runtime's int8.

    pip install sympy
    taskset -c 0 python benchmarks/quantization/text_latency.py minilm.safetensors sst2.tsv

The first column of the table has texts, which are joined and cut to exact numbers of tokens. Both
sides tokenize and pool. Of ONNX Runtime's published file and a fused one, the faster counts.
"""

import argparse
import functools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gossamer.benchmarks._harness  # noqa: F401, which switches ONNX Runtime's telemetry off

# isort: split
import numpy as np
import onnxruntime
from tokenizers import Tokenizer

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.minilm_peers import load_peers
from gossamer.benchmarks._harness.turns import alternate
from gossamer.core.kernels import library
from gossamer.core.quantization import load_pretrained

SHAPES = (1, 16), (32, 32), (8, 256)  # texts, and tokens of each
TURN_TOKENS = 512  # at least; a service sends one short text after the other


def make_texts(words: list[str], rows: int, length: int) -> list[str]:
    """Joins words of one token each; the tokenizer adds two tokens to a text."""
    return [" ".join(row) for row in np.resize(words, (rows, length - 2))]


def embed(tokenizer: Tokenizer, network: Callable[..., np.ndarray], texts: list[str]) -> np.ndarray:
    pooled = network(np.array([tokenizer.encode(text).ids for text in texts])).mean(axis=1)
    return pooled / np.linalg.norm(pooled, axis=-1, keepdims=True)


def repeat(system: Callable[..., Any], texts: list[str], calls: int) -> None:
    for _ in range(calls):
        system(texts)


def main() -> None:
    parser = argparse.ArgumentParser(description="MiniLM's file against ONNX Runtime's int8.")
    parser.add_argument("file", type=Path)
    parser.add_argument("table", type=Path)
    parser.add_argument("--rounds", type=int, default=11)
    options = parser.parse_args()
    model: Any = load_pretrained(options.file)
    tokenizer = Tokenizer.from_str(model.reader.tokenizer)
    tokenizer.no_padding()
    tokenizer.no_truncation()
    rows = options.table.read_text(encoding="utf-8").splitlines()[1:]
    words = [word for row in rows for word in row.split("\t")[0].split()]
    words = [word for word in words if word.isalpha() and tokenizer.token_to_id(word)]
    peers, exact = load_peers()
    systems = {"ours": model} | {x: functools.partial(embed, tokenizer, peers[x]) for x in peers}

    kernels = library.load()
    print(f"ONNX Runtime {onnxruntime.__version__}; kernels {kernels and Path(kernels._name).stem}")
    for shape in SHAPES:
        texts, calls = make_texts(words, *shape), max(1, TURN_TOKENS // (shape[0] * shape[1]))
        runs = {name: functools.partial(repeat, x, texts, calls) for name, x in systems.items()}
        turns = alternate(runs, options.rounds, clock=time.process_time)
        speedup = min(np.median(np.divide(turns[name], turns["ours"])) for name in peers)
        print(f"{shape[0]} x {shape[1]}: {speedup:.2f} times as fast, in the median turn")
        expected = embed(tokenizer, exact, texts)
        for name, system in systems.items():
            distance = 1 - np.mean(np.sum(system(texts) * expected, axis=-1))
            milliseconds = 1e3 * np.median(turns[name]) / calls
            print(f"  {name:16}{milliseconds:8.2f} ms, 1 - cosine {distance:.4f}", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
