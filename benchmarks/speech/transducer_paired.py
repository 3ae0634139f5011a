"""Compares the WER of transducers on a manifest's test set, with paired bootstrap intervals.

    python benchmarks/speech/transducer_paired.py speakers.tsv runs/float english-transducer
    python benchmarks/speech/transducer_paired.py speakers.tsv runs/float runs/naive --greedy

All search as `english-transducer` does, with its language models.  The difference of each one from
the first has its 95% interval by a paired bootstrap over recordings.
"""

import argparse
from pathlib import Path
from typing import Any

from gossamer import speech
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.paired_errors import print_differences
from gossamer.speech.config import bundled
from gossamer.speech.corpora import corpus
from gossamer.speech.jobs import evaluation


def main() -> None:
    parser = argparse.ArgumentParser(description="Compares transducers on the same recordings.")
    parser.add_argument("list", type=Path, help="recordings with texts, see docs/data.md")
    parser.add_argument("models", nargs="+", help="names or folders")
    parser.add_argument("--greedy", action="store_true", help="no beam and no language model")
    parser.add_argument("--split", default="test", choices=("dev", "test"))
    options = parser.parse_args()
    shipped = bundled.shipped_search(bundled.ENGLISH)
    search: dict[str, Any] = {"beam": 1} if options.greedy else shipped
    engines = [speech.load(name, **search).engine for name in options.models]
    data = corpus.manifest(options.list, sample_rate=engines[0].sample_rate)
    spoken = getattr(data, options.split)
    results = (evaluation.evaluate_engine(x, spoken, vad=False, timed=False) for x in engines)
    print_differences(spoken.texts, zip(options.models, results, strict=True))


if __name__ == "__main__":
    plain_errors.run(main)
