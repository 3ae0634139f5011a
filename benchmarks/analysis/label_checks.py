"""The scores of `gossamer suspects` for texts in memory, without its report."""

from collections.abc import Sequence

import numpy as np

from ...language.explanation import cross_validation
from ...language.explanation.suspects import Suspicions, compare, word_features
from ...language.hub.minilm import SentenceEncoder
from ...language.texts.data import Text


def judge_labels(
    train: Sequence[Text],
    *,
    encoder: SentenceEncoder | None,
    folds: int = 5,
    seed: int = 0,
    report: cross_validation.Report | None = None,
) -> Suspicions:
    """Compares the label of each text with its out-of-fold prediction.

    `cross_validation.predict` describes the arguments.
    """
    labels = np.array([text.label for text in train])
    probabilities = cross_validation.predict(
        train, word_features(train), labels, encoder=encoder, folds=folds, seed=seed, report=report
    )
    return compare(probabilities, labels)
