"""Compares the speed and recall of `explain --shortlist` with scoring all training examples.

    gossamer train classifier --data trec.tsv --run runs/trec
    python benchmarks/language/explanation_shortlist.py runs/trec --texts 100

Prints the time of a text, without that of compiling, and the share of the five supporting and five
opposing texts that are those of the scores of all.
"""

import argparse
import itertools
import time
from pathlib import Path

from gossamer.language.classification import classifier
from gossamer.language.explanation import Explanation, explain_all
from gossamer.language.texts import data


def main() -> None:
    """Prints a line for each length of the shortlist."""
    parser = argparse.ArgumentParser(description="Time and accuracy of shortlists.")
    parser.add_argument("run", type=Path)
    parser.add_argument("--texts", type=int, default=100)
    parser.add_argument("--shortlists", type=int, nargs="+", default=[50, 100, 200, 400])
    options = parser.parse_args()
    model = classifier.load(options.run)
    corpus = data.load_corpus(model.corpus)
    texts = [text.text for text in itertools.islice(corpus.test, options.texts)]
    expected: list[Explanation] = []
    for shortlist in (0, *options.shortlists):
        list(explain_all(model, corpus.train, texts, shortlist=shortlist))  # compiles
        start = time.perf_counter()
        explanations = list(explain_all(model, corpus.train, texts, shortlist=shortlist))
        seconds = time.perf_counter() - start
        expected = expected or explanations
        shared = [
            len({item.text for item in of_all} & {item.text for item in of_shortlist})
            / max(len(of_all), 1)
            for left, right in zip(expected, explanations, strict=True)
            for of_all, of_shortlist in (
                (left.supporting, right.supporting),
                (left.opposing, right.opposing),
            )
        ]
        print(
            f"{shortlist or len(corpus.train):6} scored: {1000 * seconds / len(texts):6.0f} ms a "
            f"text, {sum(shared) / len(shared):.0%} the same",
            flush=True,
        )


if __name__ == "__main__":
    main()
