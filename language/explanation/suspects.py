"""Training texts whose labels look wrong.

A model that has memorized a text repeats its label, so labels are checked by `cross_validation`.
Suspicion is p(best other class) - p(label). It means little unless the judging models do clearly
better than the commonest label, or reliably find the rarer classes; `Agreement` tells.

The evidence for a suspect is the training texts whose gradients oppose its own most.

References:
    C. G. Northcutt, L. Jiang, I. L. Chuang, "Confident Learning: Estimating Uncertainty in Dataset
        Labels", 2021, arXiv:1911.00068.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ...core.attribution import Blocks
from ...core.attribution.directional import directional_scores, example_gradients
from ..classification.classifier import TrainedClassifier
from ..classification.losses import Nll
from ..texts.data import Text, as_arrays
from ..texts.tokens import TEXTS
from .cross_validation import word_features as word_features
from .evidence import raise_norms

# The share of the commonest label's errors that the judges must surely avoid. Below it, their own
# mistakes outnumber a tenth of wrong labels, and relabeling spoils more than it mends; see
# docs/experiments/language.md.
_MIN_SKILL = 1 / 3
# With one dominant class, most errors of the commonest label may be wrong labels, which no judge
# can predict. Judges then qualify by their precision on the rarer classes. These limits were chosen
# on unbalanced subsets of TREC and SST-2 with 3% and 10% of wrong labels.
_DOMINANT_SHARE = 2 / 3  # of all labels
_MIN_AGREEMENT = 3 / 4  # with all labels
_MIN_RARE_PREDICTIONS = 10  # texts
_MIN_RARE_PRECISION = 1 / 2  # by chance it is below 1 - _DOMINANT_SHARE


class Suspicions(NamedTuple):
    """Cross-validated judgments of the labels of N training texts."""

    suggested: np.ndarray  # [N] the most probable class besides the label
    scores: np.ndarray  # [N] by how much it is more probable than the label, from -1 to 1

    def first(self, number: int) -> np.ndarray:
        """Returns indices of the `number` most suspect texts, the most suspect first."""
        return np.argsort(-self.scores, kind="stable")[:number]


@dataclasses.dataclass(frozen=True)
class Agreement:
    """How many labels the judging models predict, beside always guessing the commonest one."""

    of_judges: int
    of_commonest: int
    total: int
    rare_predictions: int = 0  # how often the judges predict another class than the commonest
    rare_hits: int = 0  # how many of these predictions equal the label

    @property
    def is_enough(self) -> bool:
        """Whether the judges are good enough to count wrong labels, and to change them."""
        return self.beats_commonest or self.finds_rare_classes

    @property
    def beats_commonest(self) -> bool:
        """Whether the judges predict clearly more labels than always guessing the commonest."""
        baseline = self.of_commonest / self.total
        return _lower_bound(self.of_judges, self.total) - baseline >= _MIN_SKILL * (1 - baseline)

    @property
    def finds_rare_classes(self) -> bool:
        """Whether one class dominates, and the judges are mostly right if they predict another."""
        return (
            self.of_commonest >= _DOMINANT_SHARE * self.total
            and self.of_judges >= _MIN_AGREEMENT * self.total
            and self.rare_predictions >= _MIN_RARE_PREDICTIONS
            and _lower_bound(self.rare_hits, self.rare_predictions) > _MIN_RARE_PRECISION
        )


def _lower_bound(hits: int, total: int) -> float:
    """The lower end of a share's 95% interval; a small table may be predicted well by luck."""
    from scipy import stats

    return float(stats.binomtest(hits, total).proportion_ci(method="wilson").low)


def measure_agreement(found: Suspicions, labels: np.ndarray) -> Agreement:
    """Counts the labels [N] than which no other class is more probable."""
    predicted = np.where(found.scores <= 0, labels, found.suggested)
    return count_agreement(predicted, labels, commonest=np.bincount(labels).argmax())


def count_agreement(predicted: np.ndarray, labels: np.ndarray, commonest: Any) -> Agreement:
    """Compares predictions with labels of the same shape; `commonest` broadcasts against them."""
    is_hit, is_rare = predicted == labels, predicted != commonest
    return Agreement(
        of_judges=int(is_hit.sum()),
        of_commonest=int(np.sum(labels == commonest)),
        total=labels.size,
        rare_predictions=int(is_rare.sum()),
        rare_hits=int(np.sum(is_hit & is_rare)),
    )


def compare(probabilities: np.ndarray, labels: np.ndarray) -> Suspicions:
    """Returns the suspicions of labels [N], from out-of-fold probabilities [N, classes]."""
    is_label = np.eye(probabilities.shape[1], dtype=bool)[labels]
    of_others = np.where(is_label, -1, probabilities)  # below any probability
    return Suspicions(of_others.argmax(1), of_others.max(1) - probabilities[is_label])


def find_confidently_wrong(probabilities: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Tells which labels [N] confident learning counts as wrong.

    Those are the texts for which another class is the most probable, and as probable as it is on
    average for its own texts. So it does not matter whether the models are too sure, or too unsure.
    """
    of_label = probabilities[np.arange(len(labels)), labels]
    # A class's threshold is its mean probability among its own texts.
    sums, sizes = (np.bincount(labels, x, probabilities.shape[1]) for x in (of_label, None))
    means = np.where(sizes > 0, sums / np.maximum(sizes, 1), np.inf)
    best = probabilities.argmax(1)
    return (best != labels) & (probabilities.max(1) >= means[best])


def find_opposing(
    model: TrainedClassifier, train: Sequence[Text], suspects: Sequence[Text], number: int = 2
) -> list[list[Text]]:
    """Finds for each suspect up to `number` training texts that taught the model the opposite.

    These have the most negative relative influence on the suspect's loss, at the final parameters.
    """
    loss, blocks = Nll(model.model), Blocks(padding=TEXTS)
    examples = as_arrays(train, model.tokenizer)
    gradients = example_gradients(loss, model.params, as_arrays(suspects, model.tokenizer))
    scores = directional_scores(loss, model.params, gradients, examples, blocks=blocks)
    # [suspects, texts]. Relative influence: texts with large gradients would otherwise win
    # everywhere.
    scores /= raise_norms(model.gradient_norms)
    lowest = np.argsort(scores, axis=1, kind="stable")[:, :number]
    return [
        [train[row] for row in rows if scores[suspect, row] < 0]
        for suspect, rows in enumerate(lowest)
    ]
