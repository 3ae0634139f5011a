"""Compares label error detection methods on a dataset with 10% randomly corrupted labels.

    pip install cleanlab==2.9.0
    python benchmarks/language/wrong_labels.py trec.tsv

The corpus is one that ``gossamer train classifier`` takes.  All methods see the same labels.  For
each it prints the area under the curve, how many of the first ones are wrong (as many as were
planted, and 100), and seconds beside those of the training itself:

    suspects         as ``gossamer suspects`` does, and as with ``--words-only``
    loss             of the classifier
    self-influence   squared length of the gradient
    gradient cosine  with the mean direction of all, by sketches
    cleanlab         its scores of a logistic regression in five folds, of TF-IDF or of MiniLM
"""

import argparse
import tempfile
import time
from pathlib import Path

import jax
import numpy as np
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_predict

from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.benchmarks.analysis.label_checks import judge_labels
from gossamer.cli.suspects import main as main_of_suspects
from gossamer.core.attribution import Blocks, faithfulness, sketch_gradients
from gossamer.core.files import whole_file
from gossamer.language.classification import classifier, training
from gossamer.language.classification.losses import Nll
from gossamer.language.config import LanguageRun
from gossamer.language.hub import minilm
from gossamer.language.texts import data
from gossamer.language.texts.tokens import TEXTS


def plant(corpus: data.Corpus, share: float, seed: int) -> tuple[data.Corpus, np.ndarray]:
    """The corpus with other labels for some of its training texts, and which they are."""
    random = np.random.default_rng(seed)
    wrong = np.zeros(len(corpus.train), bool)
    wrong[random.choice(len(wrong), round(share * len(wrong)), replace=False)] = True
    turns = random.integers(1, len(corpus.classes), len(wrong)) * wrong
    train = [
        text._replace(label=int(text.label + turn) % len(corpus.classes))
        for text, turn in zip(corpus.train, turns, strict=True)
    ]
    return corpus._replace(train=train), wrong


def by_cleanlab(corpus: data.Corpus, encoder: minilm.SentenceEncoder | None) -> np.ndarray:
    """Suspicion of each label by cleanlab, with embeddings or, without an encoder, with words."""
    rank = peers.require("cleanlab.rank")
    labels = np.array([text.label for text in corpus.train])
    texts = [text.text for text in corpus.train]
    if encoder is None:
        features = TfidfVectorizer().fit_transform(texts)
    else:
        features = minilm.embed(encoder, texts)
    probabilities = cross_val_predict(
        LogisticRegression(solver="saga", tol=1e-3), features, labels, cv=5, method="predict_proba"
    )
    return -rank.get_label_quality_scores(labels, probabilities)


def by_cosine(model: classifier.TrainedClassifier, examples: dict[str, np.ndarray]) -> np.ndarray:
    """How far the gradient of a text points away from the others."""
    sketches = sketch_gradients(
        Nll(model.model),
        model.params,
        examples,
        key=jax.random.key(0),
        blocks=Blocks(padding=TEXTS),
    )
    directions = sketches / np.linalg.norm(sketches, axis=1, keepdims=True)
    return -directions @ directions.mean(0)


def main():
    parser = argparse.ArgumentParser(description="Which method finds wrong labels.")
    parser.add_argument("corpus")
    parser.add_argument("--share", type=float, default=0.1)
    parser.add_argument("--steps", type=int, default=800)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    corpus, wrong = plant(data.load_corpus(options.corpus), options.share, options.seed)
    with tempfile.TemporaryDirectory() as folder:
        table = Path(folder) / "planted.tsv"
        rows = [("text", "label", "split")]
        for split in ("train", "dev", "test"):
            rows += [
                (text.text, corpus.classes[text.label], split) for text in getattr(corpus, split)
            ]
        whole_file.write_table(table, rows, separator="\t")
        main_of_suspects([str(table), "--number", "0"])  # which says how many it takes for wrong
        config = LanguageRun(corpus=str(table), steps=options.steps, run=Path(folder) / "run")
        start = time.perf_counter()
        training.train(config)
        print(f"training: {time.perf_counter() - start:.0f} s", flush=True)
        model = classifier.load(config.folder)
    examples, encoder = data.as_arrays(corpus.train, model.tokenizer), minilm.load_minilm()

    def by_loss():
        probabilities = classifier.predict(model, [text.text for text in corpus.train])
        return -probabilities[np.arange(len(wrong)), examples["label"]]

    methods = {
        "suspects": lambda: judge_labels(corpus.train, encoder=encoder).scores,
        "suspects, words only": lambda: judge_labels(corpus.train, encoder=None).scores,
        "loss": by_loss,
        "self-influence": lambda: np.asarray(model.gradient_norms),
        "gradient cosine": lambda: by_cosine(model, examples),
        "cleanlab, TF-IDF": lambda: by_cleanlab(corpus, None),
        "cleanlab, MiniLM": lambda: by_cleanlab(corpus, encoder),
    }
    print(f"| | AUC | first {wrong.sum()} | first 100 | seconds |\n|---|---|---|---|---|")
    for name, method in methods.items():
        start = time.perf_counter()
        scores = method()
        seconds = time.perf_counter() - start
        order = np.argsort(-scores, kind="stable")
        shares = [f"{wrong[order[:number]].mean():.0%}" for number in (wrong.sum(), 100)]
        auc = faithfulness.mislabel_auc(scores, wrong)
        print(f"| {name} | {auc:.3f} | {' | '.join(shares)} | {seconds:.0f} |", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
