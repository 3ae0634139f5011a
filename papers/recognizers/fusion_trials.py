"""Scores the systems of `read_speech` with and without density-ratio fusion.

The fusion weights are chosen on the validation speakers. Each system then decodes the test
speakers once for each search. Intervals come from a paired bootstrap over test recordings.
"""

import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ...speech.config.run import PolicyName
from ...speech.corpora.corpus import Utterance
from ...speech.scoring.word_error import align
from ...speech.transcriber.transcriber import EncoderState, Search
from ..claims import CONFIDENCE, Estimate
from .read_speech import ReadSpeech

# The external model's weight, the source model's weight, and the reward for each label.
Weights = tuple[float, float, float]
# From mild fusion up to about the weights of the bundled `english-transducer`. Each reward roughly
# offsets the mean score of a label, which would otherwise cause deletions.
CANDIDATES: tuple[Weights, ...] = (
    (0.4, 0.0, 0.6),
    (0.6, 0.3, 0.5),
    (0.8, 0.3, 0.9),
    (0.8, 0.6, 0.4),
    (1.1, 0.6, 0.9),
)
_RESAMPLES = 10_000  # as in `speech.word_error_rate`


def measure(
    study: ReadSpeech, policies: Mapping[str, PolicyName | None], beam: int
) -> dict[str, Any]:
    """Counts word errors as ``[system][search][recording]``, with each recording's "words"."""
    deploy = functools.cache(study.deploy)

    def count_errors(system: str, weights: Weights, utterance: Utterance) -> int:
        transcriber = deploy(policies[system])
        features = study.encoder.recall(utterance.waveform).astype(np.float32)
        encoder = EncoderState(transcriber.networks["encoder"], transcriber.manifest)
        external, source, reward = weights
        search = Search(beam, external_weight=external, source_weight=source, length_reward=reward)
        (best,) = transcriber.search(encoder.run(features, is_last=True), search)
        aligned = align(utterance.text, transcriber.transcript(best).text)
        return sum(spoken != heard for spoken, heard in aligned)

    def validate(weights: Weights) -> int:
        # All systems share one choice, so they take turns at the validation recordings.
        turns = zip(itertools.cycle(policies), study.validation)
        return sum(count_errors(system, weights, utterance) for system, utterance in turns)

    def test(system: str, weights: Weights) -> list[int]:
        return [count_errors(system, weights, utterance) for utterance in study.test]

    study.trials.each("systems to train", lambda x: bool(deploy(policies[x])), zip(policies))
    validation_errors = study.trials.each("fusion weights", validate, zip(CANDIDATES))
    chosen = CANDIDATES[np.argmin(validation_errors)]
    searches = {"alone": (0.0, 0.0, 0.0), "fused": chosen, "rewarded": (0.0, 0.0, chosen[-1])}
    # The reward alone is the control of the gain of fusion, which is claimed only in 4 bits.
    names = [*itertools.product(policies, ("alone", "fused")), ("tailored", "rewarded")]
    cases = [(system, searches[search]) for system, search in names]
    test_errors = study.trials.each("test set searches", test, cases)

    results: dict[str, Any] = {system: {} for system in policies}
    for (system, search), errors in zip(names, test_errors, strict=True):
        results[system][search] = errors
    words = [len(x.text.split()) for x in study.test]
    hours = sum(len(x.waveform) for x in study.train) / study.encoder.sample_rate / 3600
    data = (
        f"{hours:.1f} hours of training speech, {study.count_outside_words():,} words of outside "
        f"text, and {len(words)} test recordings with {sum(words):,} words"
    )
    return results | {"data": data, "words": words, "weights": chosen}


def over_recordings(errors: ArrayLike, words: Sequence[int]) -> Estimate:
    """Estimates errors per 100 words, with a bootstrap interval over recordings.

    For the difference of two systems, pass the difference of their errors in each recording.
    """
    errors, lengths = np.asarray(errors), np.asarray(words)
    draws = np.random.default_rng(0).integers(len(words), size=(_RESAMPLES, len(words)))
    rates = 100 * errors[draws].sum(axis=1) / lengths[draws].sum(axis=1)
    low, high = np.quantile(rates, [(1 - CONFIDENCE) / 2, (1 + CONFIDENCE) / 2])
    return Estimate(float(100 * errors.sum() / lengths.sum()), float(low), float(high))
