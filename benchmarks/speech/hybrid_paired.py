"""Compares the WER of hybrid models on a manifest's test set, with paired bootstrap intervals.

    python benchmarks/speech/hybrid_paired.py speakers.tsv runs/float english

The difference of each one from the first has its 95% interval by a paired bootstrap over
recordings.  All search the graph of the first, so they must have the same tied states.
"""

import argparse
import dataclasses
import functools
from pathlib import Path

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.paired_errors import print_differences
from gossamer.speech.config import hybrid_folder
from gossamer.speech.corpora import corpus
from gossamer.speech.decoding import word_search
from gossamer.speech.jobs import evaluation
from gossamer.speech.runtime import packed_hybrid


def main() -> None:
    parser = argparse.ArgumentParser(description="Compares hybrids on the same recordings.")
    parser.add_argument("list", type=Path, help="recordings with texts, see docs/data.md")
    parser.add_argument("models", nargs="+", help="names or folders")
    options = parser.parse_args()
    folders = [hybrid_folder.find(name) or Path(name) for name in options.models]
    models = [packed_hybrid.read(folder / hybrid_folder.PACKED) for folder in folders]
    if any(model.tying != models[0].tying for model in models):
        raise ValueError(
            "The hybrids must have the same tied states; train them `--model` one run."
        )
    search = word_search.open_run(folders[0], model=models[0])
    spoken = corpus.manifest(options.list, sample_rate=models[0].data.sample_rate).test
    searches = (dataclasses.replace(search, model=model) for model in models)
    readers = (functools.partial(word_search.transcribe, variant) for variant in searches)
    results = (evaluation.evaluate_reader(read, spoken, timed=False) for read in readers)
    print_differences(spoken.texts, zip(options.models, results, strict=True))


if __name__ == "__main__":
    plain_errors.run(main)
