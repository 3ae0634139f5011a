"""The probabilities that linear models give to labels of texts which they were not trained on.

Two models, on word uni- and bigrams and on MiniLM sentence embeddings, make different errors, and
their mean finds more wrong labels than either.
"""

import collections
import itertools
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np
import scipy.sparse

from ...core.guards import extras
from ..hub.minilm import SentenceEncoder, embed
from ..texts.data import Text
from ..texts.tokens import split_words
from . import twins

Report = Callable[[int, int], None]

# Scaling features by s is the same as dividing the L2 penalty by s^2: the model of words gets a
# tenth of scikit-learn's default.  docs/experiments/language.md measures no other value.
_WORD_FEATURE_SCALE = 10**0.5
_THREADS = 2  # of which each holds the features of its fold
# From so many words on, a fit stops at a tolerance of 1e-2, in a third of the time. That moves no
# probability of 20 Newsgroups by more than a tenth, and leaves the accuracy as it is.
_MANY_FEATURES = 1_000_000
_MAX_EPOCHS = 1000  # Tables with many twins need more than scikit-learn's 100.


class Words(NamedTuple):
    """N texts as their words."""

    folded: list[str]  # without case and accents
    tf_idf: Any  # sparse [N, features] of words and bigrams, of unit norm


def word_features(texts: Sequence[Text]) -> Words:
    """Returns the texts without case and accents, and their TF-IDF, of unit norm.

    Its features are words and bigrams.
    """
    with extras.needed("language"):
        from sklearn.feature_extraction.text import TfidfTransformer

    # Words are counted by their numbers: bigrams as strings take five times as long.
    folded, tokens, numbers = [], [], collections.defaultdict(itertools.count().__next__)
    for text in texts:
        words = split_words(text.text)
        folded.append(" ".join(words))
        tokens.append(np.fromiter(map(numbers.__getitem__, words), np.int64))
    grams = [np.concatenate([x, (x[:-1] + 1) * len(numbers) + x[1:]]) for x in tokens]
    columns = np.unique(np.concatenate(grams), return_inverse=True)[1].astype(np.int32)
    starts = np.cumsum([0, *map(len, grams)])
    if not len(columns):
        raise ValueError("`train` must hold texts with words.")
    counts = scipy.sparse.csr_matrix((np.ones(len(columns), np.float32), columns, starts))
    counts.sum_duplicates()
    # By their logarithm, the commonest words and marks do not outweigh the rest of a long text.
    return Words(folded, TfidfTransformer(sublinear_tf=True).fit_transform(counts))


def predict(
    texts: Sequence[Text],
    words: Words,
    targets: np.ndarray,
    *,
    encoder: SentenceEncoder | None,
    folds: int,
    seed: int = 0,
    report: Report | None = None,
) -> np.ndarray:
    """Predicts out-of-fold probabilities [N, classes].

    Args:
        texts: the training texts.
        words: their `word_features`.
        targets: the class of each text [N], or which labels it has [N, classes]; these are then
            predicted one by one.
        encoder: a sentence encoder, see `minilm.load_minilm`; None judges by words alone.
        folds: of the cross-validation, from 2 to the number of texts.
        seed: of the assignment of texts to folds.
        report: called with the numbers of fitted and of all models.
    """
    if not 2 <= folds <= len(texts):
        raise ValueError(f"`folds` must be from 2 to {len(texts)} training texts, got {folds}.")
    feature_sets = [_WORD_FEATURE_SCALE * _join_singletons(words.tf_idf)]
    if encoder is not None:
        feature_sets.append(embed(encoder, [text.text for text in texts]))

    fold_of = assign_folds(texts, words, targets, folds=folds, seed=seed)

    def predict_fold(features: Any, fold: int) -> np.ndarray:
        is_held = fold_of == fold
        seen, held, known = features[~is_held], features[is_held], targets[~is_held]
        if len(np.unique(known, axis=0)) < 2:
            raise ValueError("`train` must hold several different texts of two classes or more.")
        if targets.ndim == 1:
            return _fit(seen, known, held, targets.max() + 1, seed)
        return np.stack([_fit(seen, has, held, 2, seed)[:, 1] for has in known.T], axis=1)

    probabilities = np.zeros(
        (len(texts), targets.max() + 1) if targets.ndim == 1 else targets.shape
    )
    models = list(itertools.product(feature_sets, range(folds)))
    with warnings.catch_warnings(), ThreadPoolExecutor(_THREADS) as pool:
        # scikit-learn would repeat this for each fold; `label_review.check_classes` says it once.
        warnings.filterwarnings("ignore", "The number of unique classes", UserWarning)
        for done, found in enumerate(pool.map(lambda model: predict_fold(*model), models)):
            probabilities[fold_of == models[done][1]] += found / len(feature_sets)
            if report is not None:
                report(done + 1, len(models))
    return probabilities


def assign_folds(
    texts: Sequence[Text], words: Words, targets: np.ndarray, *, folds: int, seed: int = 0
) -> np.ndarray:
    """Draws the fold of each text [N]; `twins` share one, or they would judge each other."""
    number_of = {text: number for number, text in enumerate(sorted(set(words.folded)))}
    equal = np.array([number_of[text] for text in words.folded])
    groups = twins.group([text.text for text in texts], words.tf_idf, equal)
    groups = np.where(_is_of_template(groups, targets, folds), equal, groups)
    fold_of_group = np.random.default_rng(seed).permutation(len(number_of)) % folds
    return fold_of_group[groups]


def _is_of_template(groups: np.ndarray, targets: np.ndarray, folds: int) -> np.ndarray:
    """Tells which texts [N] are in a group of twins that has more than a fold's share of a class.

    Such are the messages of one template. They define their class, so that models which saw none of
    them would reject them all.
    """
    classes = np.unique(targets, axis=0, return_inverse=True)[1].ravel()
    cells, sizes = np.unique(np.stack([groups, classes]), axis=1, return_counts=True)
    group_of_cell, class_of_cell = cells
    shares = np.maximum(np.bincount(classes) / folds, 1)  # texts; a single one is no template
    return np.isin(groups, group_of_cell[sizes > shares[class_of_cell]])


def _fit(seen: Any, labels: np.ndarray, held: Any, num_classes: int, seed: int) -> np.ndarray:
    """Predicts probabilities [held, classes] by a logistic regression."""
    with extras.needed("language"):
        from sklearn.linear_model import LogisticRegression

    # A rare class may be held out entirely, and then keeps the probability 0.
    probabilities, classes = np.zeros((held.shape[0], num_classes)), np.unique(labels).astype(int)
    probabilities[:, classes] = 1
    if len(probabilities) and len(classes) > 1:
        is_large = scipy.sparse.issparse(seen) and seen.nnz > _MANY_FEATURES
        model = LogisticRegression(
            solver="saga", tol=1e-2 if is_large else 1e-3, max_iter=_MAX_EPOCHS, random_state=seed
        )
        probabilities[:, classes] = model.fit(seen, labels).predict_proba(held)
    return probabilities


def _join_singletons(features: Any) -> Any:
    """Replaces the features that only one text has, which are most, by one for each text.

    All products of two texts stay the same, and with them a model with an L2 penalty.
    """
    is_shared = np.bincount(features.indices, minlength=features.shape[1]) > 1
    own = np.sqrt(features.power(2) @ (~is_shared).astype(features.dtype))
    return scipy.sparse.hstack([features[:, is_shared], scipy.sparse.diags(own)], format="csr")
