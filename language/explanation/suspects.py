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

# Scaling features by s is the same as dividing the L2 penalty by s^2: the model of words gets a
# tenth of scikit-learn's default.  docs/experiments/language.md measures no other value.
_WORD_FEATURE_SCALE = np.sqrt(10)


class Suspicions(NamedTuple):
    """Cross-validated judgments of the labels of N training texts."""

    suggested: np.ndarray  # [N] the most probable class besides the label
    scores: np.ndarray  # [N] by how much it is more probable than the label, from -1 to 1

    def first(self, number: int) -> np.ndarray:
        """Indices of the `number` most suspect texts, the most suspect first."""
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
        encoder: a sentence encoder, see `minilm.load_minilm`; None judges by words alone.
        folds: of the cross-validation, from 2 to the number of texts.
        seed: of the assignment of texts to folds.
        report: called with the numbers of fitted and of all models.

    Example:
        >>> suspicions = judge_labels(corpus.train, encoder=load_minilm())
        >>> [corpus.train[row].text for row in suspicions.first(20)]
    """
    if not 2 <= folds <= len(train):
        raise ValueError(f"`folds` must be from 2 to {len(train)} training texts, got {folds}.")
    from sklearn.linear_model import LogisticRegression

    labels = np.array([text.label for text in train])
    folded, tf_idf = word_features(train)
    feature_sets = [_WORD_FEATURE_SCALE * tf_idf]
    if encoder is not None:
        feature_sets.append(embed(encoder, [text.text for text in train]))

    # Equal texts share a fold, or they would judge each other.
    _, group = np.unique(folded, return_inverse=True)
    fold_of = np.random.default_rng(seed).permutation(group.max() + 1)[group] % folds

    probabilities = np.zeros((len(train), labels.max() + 1))  # out of fold, mean of the models
    for done, (features, fold) in enumerate(itertools.product(feature_sets, range(folds)), 1):
        held_out = fold_of == fold
        seen_classes = np.unique(labels[~held_out])  # a rare class may be held out entirely
        if len(seen_classes) < 2:
            raise ValueError("`train` must hold several different texts of two classes or more.")
        if held_out.any():
            model = LogisticRegression(solver="saga", tol=1e-3, random_state=seed)
            model.fit(features[~held_out], labels[~held_out])
            predicted = model.predict_proba(features[held_out])
            probabilities[np.ix_(held_out, seen_classes)] += predicted / len(feature_sets)
        if report is not None:
            report(done, len(feature_sets) * folds)

    given = np.arange(len(train)), labels
    of_label = probabilities[given]
    probabilities[given] = -1  # so that the maximum is over the other classes
    return Suspicions(probabilities.argmax(1), probabilities.max(1) - of_label)


def as_table(corpus: Corpus, found: Suspicions, *, relabel: int = 0) -> list[Sequence[Any]]:
    """A corpus as a table to correct and train on, the most suspect texts first.

    The first `relabel` texts get the suggested class, where it is more probable than their label.
    """
    classes = corpus.classes
    rows: list[Sequence[Any]] = [("text", "label", "split", "suggested", "suspicion")]
    for rank, row in enumerate(found.first(len(corpus.train))):
        text, suggested = corpus.train[row], int(found.suggested[row])
        label = suggested if rank < relabel and found.scores[row] > 0 else text.label
        score = f"{found.scores[row]:.3f}"
        rows.append((text.text, classes[label], "train", classes[suggested], score))
    for split, texts in (("dev", corpus.dev), ("test", corpus.test)):
        rows += [(text.text, classes[text.label], split, "", "") for text in texts]
    return rows


def find_evidence(
    model: TrainedClassifier, train: Sequence[Text], rows: np.ndarray, *, number: int = 2
) -> list[list[Text]]:
    """For each of the `rows` of `train`, up to `number` texts that oppose its label most."""
    return find_opposing(model, train, [train[row] for row in rows], number)


def word_features(texts: Sequence[Text]) -> tuple[list[str], Any]:
    """The texts without case and accents, and their TF-IDF of words and bigrams, of unit norm."""
    from sklearn.feature_extraction.text import TfidfVectorizer

    folded = [" ".join(split_words(text.text)) for text in texts]
    return folded, TfidfVectorizer(ngram_range=(1, 2), token_pattern=r"\S+").fit_transform(folded)


def find_opposing(
    model: TrainedClassifier, train: Sequence[Text], suspects: Sequence[Text], number: int = 2
) -> list[list[Text]]:
    """For each suspect, up to `number` training texts from which the model learned the opposite.

    These have the most negative relative influence on the suspect's loss, at the final parameters.
    """
    loss, blocks = Nll(model.model), Blocks(padding=TEXTS)
    examples = as_arrays(train, model.tokenizer)
    gradients = example_gradients(loss, model.params, as_arrays(suspects, model.tokenizer))
    scores = directional_scores(loss, model.params, gradients, examples, blocks=blocks)
    scores /= raise_norms(model.gradient_norms)
    lowest = np.argsort(scores, axis=1, kind="stable")[:, :number]
    return [
        [train[row] for row in rows if scores[suspect, row] < 0]
        for suspect, rows in enumerate(lowest)
    ]
