"""Compares calibrated 4-bit weights with llama.cpp's and llm-compressor's, on SmolLM2.

    micromamba create -p llama -c conda-forge llama.cpp
    python -m venv peer && peer/bin/pip install llmcompressor
    gossamer bench llm_formats INPUTS --measure --programs llama/bin --peer peer/bin/python

The 135M model is first fine-tuned as in `examples/lora_qat_to_gguf.py`. All methods are calibrated
on the same tokens. Their matrices are dequantized and scored by one JAX program, with a float
embedding. Results are kept in llm_formats.json; without `--measure`, only those are printed.
"""

import argparse
import contextlib
import multiprocessing
from pathlib import Path
from typing import Any

import numpy as np

from gossamer.benchmarks._harness import llm_methods, llm_texts, plain_errors
from gossamer.benchmarks._harness.results import NotMeasuredError, Results

MODELS = "135M", "360M"


def describe(name: str, results: dict[str, Any]) -> str:
    """Formats a method's losses, and the share of nearest rounding's loss that it recovers."""
    result, nearest = (
        results[name],
        results.get(f"{name.partition(',')[0]}, nearest".replace("iq4_nl", "q4_0")),
    )
    cells = [f"{name:36}"]
    for text in llm_methods.TEXTS:
        exact = np.array(results["float"][text])  # [batches]
        excess = np.array(result[text]) - exact
        cells.append(f"{text} {np.mean(result[text]):.4f} ({excess.mean():+.4f})")
        if nearest:
            at_stake = np.mean(nearest[text]) - exact.mean()
            error = excess.std(ddof=1) / len(excess) ** 0.5
            cells.append(f"{1 - excess.mean() / at_stake:4.0%} +- {error / at_stake:.0%}")
    costs = [f"{result[unit]:g} {unit}" for unit in ("seconds", "GB", "MB") if unit in result]
    return "  ".join([*cells, *costs])


def main() -> None:
    parser = argparse.ArgumentParser(description="4-bit weights for llama.cpp and vLLM.")
    parser.add_argument("inputs", type=Path, help="the folder of docs/experiments/inputs.md")
    parser.add_argument("--measure", action="store_true", help="the results that are missing")
    parser.add_argument("--model", choices=MODELS, default=MODELS[0])
    parser.add_argument("--methods", nargs="+", default=llm_methods.METHODS)
    parser.add_argument("--split", choices=llm_methods.SCORED_WINDOWS, default="test")
    parser.add_argument("--programs", type=Path, help="the folder of llama.cpp's programs")
    parser.add_argument("--peer", type=Path, help="a Python that has llm-compressor")
    parser.add_argument("--folder", type=Path, default=Path("runs/llm_formats"))
    parser.add_argument("--results", type=Path, default=Path(__file__).with_suffix(".json"))
    options = parser.parse_args()
    if unknown := set(options.methods) - set(llm_methods.METHODS):
        parser.error(f"--methods must be among {llm_methods.METHODS}, got {sorted(unknown)}.")
    folder = options.folder / options.model
    if options.measure:
        folder.mkdir(parents=True, exist_ok=True)
        llm_texts.write(options.inputs, folder)
    study = llm_methods.Study(options.model, folder, options.split, options.programs, options.peer)
    stored = Results(options.results, f"{options.model}, {options.split}", options.measure)

    def measure(name: str) -> dict[str, Any]:
        with multiprocessing.get_context("spawn").Pool(1) as process:  # with its own peak memory
            return process.apply(study.measure, (name,))

    results = {}
    for name in dict.fromkeys(["float", *options.methods]):
        with contextlib.suppress(NotMeasuredError):
            results[name] = stored.look_up(name, lambda name=name: measure(name))
    for name in results:
        print(describe(name, results))


if __name__ == "__main__":
    plain_errors.run(main)
