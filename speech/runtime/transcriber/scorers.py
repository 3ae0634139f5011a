"""What a beam search on the host adds to the scores of labels: language models and hotwords.

A *gain* is a term that is added to a label's log score. A *source* model is a language model of the
training transcripts, whose score a density ratio subtracts. `rows` has one entry per hypothesis.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

from .networks import StepNetwork

# With many labels, hotwords are looked up for the likeliest only. Rules of thumb, as for Whisper.
_BIASED_LABELS = 64
_BIASED_MARGIN = 12.0  # nats below the likeliest symbol
_MIN_LOG_PROB = -60.0  # float32 is slow where it underflows
# Below this a probability is zero in float32. Masks such as -1e9 thus count like -inf.
ZERO_LOG_PROB = -104.0


class Fused(NamedTuple):
    """A language model in the search."""

    network: StepNetwork
    weight: float  # of its log probability; negative for a source model


class InternalRatio(NamedTuple):
    """A density ratio whose source is the transducer's own, internal language model.

    A label earns

        external_weight log P_external - source_weight log P_internal + length_reward.

    The internal model is what the joiner makes of the predictor alone, without the blank (Z. Meng
    et al., 2021, arXiv:2011.01991). The labels together never lose probability to the blank.
    """

    external: StepNetwork
    external_weight: float
    source_weight: float
    length_reward: float
    no_sound: np.ndarray  # [E], which the joiner gets in place of the encoder's vector

    def gains(self, joint: np.ndarray, external: np.ndarray, silent: np.ndarray) -> np.ndarray:
        """Returns the density ratio's score for each label, ``[rows, labels - 1]``.

        Args:
            joint: the joiner's log probabilities, ``[rows, labels]``.
            external: the external model's, of the same shape.
            silent: the joiner's for `no_sound`, of the same shape.
        """
        joint, external, silent = joint[:, 1:], external[:, 1:], silent[:, 1:]  # without the blank
        internal = silent - _log_sum(silent)  # normalized over the labels alone
        gains = self.external_weight * external - self.source_weight * internal + self.length_reward
        # If the labels together lose probability, the blank wins, and speech that the external
        # model does not expect is left out. So they get the loss back.
        lost_log_mass = _log_sum(joint) - _log_sum(joint + gains)
        return gains + np.maximum(lost_log_mass, 0)


class TextBias(NamedTuple):
    """Bonuses that follow from the text of a hypothesis, such as those of hotwords."""

    advance: Callable[[Any, str], tuple[Hashable, float]]  # see `decoding.biasing.Bias.advance`
    texts: Sequence[str]  # of each label

    def gains(self, state: Hashable, log_probs: np.ndarray) -> np.ndarray:
        """Returns the hotword bonus of each next label of one hypothesis, ``[labels - 1]``.

        `state` tells how far the hypothesis has matched any hotword. In a large vocabulary, only
        the likeliest labels by the joiner's `log_probs` ``[labels]`` are looked up; the others get
        -inf, which prunes them.
        """
        labels = np.arange(1, len(log_probs))  # without the blank
        # Each lookup is a call in Python, which thousands of labels could not afford.
        if len(labels) > _BIASED_LABELS:
            is_likely = log_probs[1:] > log_probs.max() - _BIASED_MARGIN
            labels = labels[is_likely]
            likeliest_first = np.argsort(-log_probs[labels])
            labels = labels[likeliest_first[:_BIASED_LABELS]]
        gains = np.full(len(log_probs), -np.inf, np.float32)
        # `advance` returns the next state and the bonus.
        gains[labels] = [self.advance(state, self.texts[label])[1] for label in labels.tolist()]
        return gains[1:]

    def final_gain(self, state: Hashable) -> float:
        """Returns the bonus at the end of the text, which completes its last word."""
        return self.advance(state, "\n")[1]


def weigh(log_probs: np.ndarray, weight: float) -> np.ndarray:
    """Returns ``weight * log_probs``; at a weight <= 0, an impossible label scores 0, not inf."""
    if weight <= 0:
        log_probs = np.where(log_probs < ZERO_LOG_PROB, 0, log_probs)
    return weight * log_probs


def _log_sum(log_probs: np.ndarray) -> np.ndarray:
    """Returns the logarithm of each row's total probability, ``[rows, 1]``."""
    largest = log_probs.max(axis=1, keepdims=True)
    probs = np.exp(np.maximum(log_probs - largest, _MIN_LOG_PROB))
    return largest + np.log(probs.sum(axis=1, keepdims=True))
