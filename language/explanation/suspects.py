"""Training texts whose labels look wrong.

A model that has memorized a text repeats its label, so labels are checked by cross-validation.  Two
linear models, on word uni- and bigrams and on MiniLM sentence embeddings, make different errors,
and their mean finds more than either.  Suspicion is p(best other class) - p(label).

The evidence for a suspect is the training texts whose gradients oppose its own most.

References:
    C. G. Northcutt, L. Jiang, I. L. Chuang, "Confident Learning: Estimating Uncertainty in Dataset
        Labels", 2021, arXiv:1911.00068.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ...core.attribution import Blocks, directional_scores, example_gradients
from ..classification.classifier import TrainedClassifier
from ..classification.losses import Nll
from ..hub.minilm import SentenceEncoder, embed
from ..texts.data import Corpus, Text, as_arrays
from ..texts.tokens import TEXTS, split_words
from .evidence import raise_norms


class Suspicions(NamedTuple):
    """Cross-validated judgments of the labels of N training texts."""

    suggested: np.ndarray  # [N] the most probable class besides the label
    scores: np.ndarray  # [N] by how much it is more probable than the label, from -1 to 1

    def first(self, number: int) -> np.ndarray:
        """Rows of the most suspect texts."""
        return np.argsort(-self.scores, kind="stable")[:number]


def judge_labels(
    train: Sequence[Text],
    *,
    encoder: SentenceEncoder | None,
    folds: int = 5,
    seed: int = 0,
    report: Callable[[int, int], None] | None = None,
) -> Suspicions:
    """Compares the label of each text with its out-of-fold prediction.

    Args:
        train: texts with their labels.
        encoder: of sentences, see `minilm.load_minilm`; None judges by words alone.
        folds: from 2 to the number of texts.
        seed: of the folds.
        report: called with the number of fitted models and of all.

    Example:
        >>> found = judge_labels(corpus.train, encoder=load_minilm())
        >>> [corpus.train[row].text for row in found.first(20)]
    """
    if not 2 <= folds <= len(train):
        raise ValueError(f"`folds` must be from 2 to {len(train)} training texts, got {folds}.")
    from sklearn.linear_model import LogisticRegression

    labels = np.array([text.label for text in train])
    plain, counts = _count_words(train)
    views = [np.sqrt(10) * counts]  # with larger features less regularization: a tenth
    if encoder is not None:
        views.append(embed(encoder, [text.text for text in train]))
    # Equal texts are in one fold, or they would judge each other.
    _, group = np.unique(plain, return_inverse=True)
    fold = np.random.default_rng(seed).permutation(group.max() + 1)[group] % folds
    probabilities = np.zeros((len(train), labels.max() + 1))
    for done, (features, number) in enumerate(itertools.product(views, range(folds))):
        inside = fold == number
        known = np.unique(labels[~inside])
        if len(known) < 2:
            raise ValueError("`train` must hold several different texts of two classes or more.")
        if inside.any():
            model = LogisticRegression(solver="saga", tol=1e-3, random_state=seed)
            model.fit(features[~inside], labels[~inside])
            found = model.predict_proba(features[inside]) / len(views)
            probabilities[np.ix_(inside, known)] += found
        if report is not None:
            report(done + 1, len(views) * folds)
    rows = np.arange(len(train))
    own = probabilities[rows, labels].copy()
    probabilities[rows, labels] = -1
    return Suspicions(probabilities.argmax(1), probabilities.max(1) - own)


def as_table(corpus: Corpus, found: Suspicions, *, relabel: int = 0) -> list[Sequence[Any]]:
    """A corpus as a table to correct and train on, the most suspect texts first.

    The first `relabel` texts get the suggested class, where it is more probable than their label.
    """
    classes = corpus.classes
    rows: list[Sequence[Any]] = [("text", "label", "split", "suggested", "suspicion")]
    for place, row in enumerate(found.first(len(corpus.train))):
        text, suggested = corpus.train[row], int(found.suggested[row])
        label = suggested if place < relabel and found.scores[row] > 0 else text.label
        score = f"{found.scores[row]:.3f}"
        rows.append((text.text, classes[label], "train", classes[suggested], score))
    for split, texts in (("dev", corpus.dev), ("test", corpus.test)):
        rows += [(text.text, classes[text.label], split, "", "") for text in texts]
    return rows


def find_evidence(
    model: TrainedClassifier, train: Sequence[Text], rows: np.ndarray, *, number: int = 2
) -> list[list[Text]]:
    """For each of some training texts, those whose influence opposes its label most."""
    return _find_opposing(model, train, [train[row] for row in rows], number)


def _count_words(texts: Sequence[Text]) -> tuple[list[str], Any]:
    """The folded texts, and the TF-IDF of their uni- and bigrams in sparse rows of length 1."""
    from sklearn.feature_extraction.text import TfidfVectorizer

    plain = [" ".join(split_words(text.text)) for text in texts]
    return plain, TfidfVectorizer(ngram_range=(1, 2), token_pattern=r"\S+").fit_transform(plain)


def _find_opposing(
    model: TrainedClassifier, train: Sequence[Text], suspects: Sequence[Text], number: int = 2
) -> list[list[Text]]:
    loss, blocks = Nll(model.model), Blocks(padding=TEXTS)
    examples = as_arrays(train, model.tokenizer)
    vectors = example_gradients(loss, model.params, as_arrays(suspects, model.tokenizer))
    scores = directional_scores(loss, model.params, vectors, examples, blocks=blocks)
    scores /= raise_norms(model.gradient_norms)
    against = np.argsort(scores, axis=1, kind="stable")[:, :number]
    return [
        [train[row] for row, score in zip(found, each[found], strict=True) if score < 0]
        for found, each in zip(against, scores, strict=True)
    ]
