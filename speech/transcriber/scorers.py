"""What a beam search on the host adds to the scores of labels: language models and hotwords."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

from .networks import StepNetwork

# With many labels, hotwords are looked up for the likeliest only. Rules of thumb, as for Whisper.
_BIASED_LABELS = 64
_BIASED_MARGIN = 12.0  # nats below the likeliest symbol
_MIN_LOG_PROB = -60.0  # float32 is slow where it underflows


class Fused(NamedTuple):
    """A language model in the search."""

    network: StepNetwork
    weight: float  # of its log probability; negative for a source model


class InternalRatio(NamedTuple):
    """A density ratio whose source is the transducer's own, internal language model.

    A label earns

        external_weight log P_external - source_weight log P_internal + length_reward.

    The internal model is what the joiner makes of the predictor alone, without the blank (Z. Meng
    et al., 2021, arXiv:2011.01991).

    Where the labels together would lose probability to the blank, all are raised until they do not.
    Otherwise speech that the external model does not expect would be left out in silence.
    """

    external: StepNetwork
    external_weight: float
    source_weight: float
    length_reward: float
    no_sound: np.ndarray  # [E], which the joiner gets in place of the encoder's vector

    def gains(self, heard: np.ndarray, external: np.ndarray, unheard: np.ndarray) -> np.ndarray:
        """What the labels earn, ``[rows, labels - 1]``, from log probabilities ``[rows, labels]``.

        Args:
            heard: of the joiner.
            external: of the external model.
            unheard: of the joiner for `no_sound`.
        """
        heard, external, unheard = heard[:, 1:], external[:, 1:], unheard[:, 1:]
        internal = unheard - _log_sum(unheard)
        gains = self.external_weight * external - self.source_weight * internal + self.length_reward
        change = _log_sum(heard + gains) - _log_sum(heard)
        return gains - np.minimum(change, 0)


class TextBias(NamedTuple):
    """Bonuses that follow from the text of a hypothesis, such as those of hotwords."""

    advance: Callable[[Any, str], tuple[Hashable, float]]  # see `decoding.biasing.Bias.advance`
    texts: Sequence[str]  # of each label

    def gains(self, state: Hashable, log_probs: np.ndarray) -> np.ndarray:
        """What the labels earn after a state, ``[labels - 1]``; -inf for those not looked up."""
        labels = np.arange(1, len(log_probs))
        if len(labels) > _BIASED_LABELS:
            labels = labels[log_probs[1:] > log_probs.max() - _BIASED_MARGIN]
            labels = labels[np.argsort(-log_probs[labels])[:_BIASED_LABELS]]
        gains = np.full(len(log_probs), -np.inf, np.float32)
        gains[labels] = [self.advance(state, self.texts[label])[1] for label in labels.tolist()]
        return gains[1:]

    def final_gain(self, state: Hashable) -> float:
        """What the end of the text earns: its last word is complete."""
        return self.advance(state, "\n")[1]


def _log_sum(log_probs: np.ndarray) -> np.ndarray:
    """The logarithm of each row's total probability, ``[rows, 1]``."""
    largest = log_probs.max(axis=1, keepdims=True)
    probs = np.exp(np.maximum(log_probs - largest, _MIN_LOG_PROB))
    return largest + np.log(probs.sum(axis=1, keepdims=True))
