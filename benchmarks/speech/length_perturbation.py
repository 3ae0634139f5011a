"""Length perturbation as in arXiv:2203.15176 against the baseline, in paired runs.

    python benchmarks/speech/length_perturbation.py an4.tsv

`papers.recognizers.paired_length` has the settings and the stopping rule. A pair takes about three
minutes of one core. The same command resumes after the last finished run, unless the code changed.
"""

import argparse
from pathlib import Path

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.papers.recognizers import paired_length, plan
from gossamer.papers.trials import Trials


def main() -> None:
    parser = argparse.ArgumentParser(description="Tests length perturbation in paired runs.")
    parser.add_argument("manifest", help="short English recordings, with their speakers")
    parser.add_argument("--run", type=Path, default=Path("runs/length"), help="keeps finished runs")
    looks = range(1, paired_length.LOOKS + 1)
    parser.add_argument("--looks", type=int, choices=looks, default=1, help="of eight pairs each")
    options = parser.parse_args()
    results = paired_length.measure(plan.FULL, options.manifest, Trials(options.run), options.looks)
    for name, scores in results.items():
        test, train = np.mean(scores["test"]), np.mean(scores["train"])
        print(f"{name}: WER {test:.1f}% on test speakers, {train:.1f}% on training speakers")
        print("  by pair:", *(f"{wer:.1f}" for wer in scores["test"]))
        print("  on training speakers:", *(f"{wer:.1f}" for wer in scores["train"]))
    claim = paired_length.judge_pairs(results)
    print(claim.result)
    if claim.control:
        print(f"Control: {claim.control_result}")
    print(f"Verdict: {claim.verdict}")


if __name__ == "__main__":
    plain_errors.run(main)
