"""Compares `suspects` with cleanlab at finding human-confirmed label errors in 20 Newsgroups.

    pip install cleanlab==2.9.0
    git clone https://github.com/cleanlab/label-errors
    python benchmarks/language/confirmed_errors.py 20news-bydate-test label-errors

The first folder is the test part of the data set's version "bydate". An error is confirmed if fewer
than three of five people chose the given label. They saw only the 93 posts that cleanlab's
published probabilities proposed, so that those find all by construction.
"""

import argparse
import csv
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from sklearn.datasets import load_files
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_predict

from gossamer.benchmarks._harness import peers, plain_errors

FIRST = 300
COMMAND = "import sys; from gossamer.cli.main import main; sys.exit(main(sys.argv[1:]))"


def by_gossamer(texts: list[str], labels: np.ndarray) -> list[int]:
    """The ranking of the command, whose time and memory are printed."""
    with tempfile.TemporaryDirectory() as folder:
        table, output = Path(folder, "posts.csv"), Path(folder, "ranked.csv")
        with table.open("w", encoding="utf-8", newline="") as file:
            rows = zip(range(len(texts)), texts, labels, strict=True)
            csv.writer(file).writerows([("number", "text", "label"), *rows])
        words = ["suspects", table, "--words-only", "--number", "0", "--output", output]
        start = time.perf_counter()
        with subprocess.Popen([sys.executable, "-c", COMMAND, *words]) as process:
            usage = os.wait4(process.pid, 0)[2]
        print(f"{time.perf_counter() - start:.1f} s, {usage.ru_maxrss * 1024 / 1e9:.2f} GB")
        csv.field_size_limit(table.stat().st_size)
        with output.open(encoding="utf-8-sig", newline="") as file:
            return [int(row["number"]) for row in csv.DictReader(file)]


def by_cleanlab(texts: list[str], labels: np.ndarray) -> dict[str, list[int]]:
    """Its rankings by both its scores, from a logistic regression of TF-IDF in five folds."""
    rank, model = peers.require("cleanlab.rank"), LogisticRegression(C=10, solver="saga", tol=1e-2)
    features = TfidfVectorizer(sublinear_tf=True).fit_transform(texts)
    probabilities = cross_val_predict(model, features, labels, cv=5, method="predict_proba")
    return {
        f"cleanlab, {method}": [
            *np.argsort(rank.get_label_quality_scores(labels, probabilities, method=method))
        ]
        for method in ("self_confidence", "normalized_margin")
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="Confirmed errors of 20 Newsgroups.")
    parser.add_argument("posts", type=Path)
    parser.add_argument("errors", type=Path, help="a clone of cleanlab/label-errors")
    options = parser.parse_args()
    posts: dict = load_files(options.posts, encoding="latin-1")
    order = np.arange(len(posts["target"]))
    np.random.RandomState(42).shuffle(order)  # as in `fetch_20newsgroups`, which numbers them
    texts, labels = [posts["data"][i] for i in order], posts["target"][order]
    votes = json.loads((options.errors / "mturk/20news_mturk.json").read_text(encoding="utf-8"))
    if any(labels[vote["id"]] != vote["given_original_label"] for vote in votes):
        raise ValueError(f"{options.posts}: is not the test part of 20news-bydate.")
    confirmed = {vote["id"] for vote in votes if vote["mturk"]["given"] < 3}
    rankings = {"gossamer": by_gossamer(texts, labels), **by_cleanlab(texts, labels)}
    for name, ranking in rankings.items():
        print(f"{name}: {len(confirmed.intersection(ranking[:FIRST]))} of {len(confirmed)}")


if __name__ == "__main__":
    plain_errors.run(main)
