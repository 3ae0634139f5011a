"""Known labels in the lattice of a transducer: their probabilities, and forced alignment."""

from collections.abc import Sequence

import numpy as np

from .networks import Runnable, StepNetwork

_BAND = 200  # labels on either side of the best path that alignment keeps


def predict(predictor: StepNetwork, labels: Sequence[int]) -> np.ndarray:
    """Predictor vectors before each label and after the last, ``[labels + 1, E]``."""
    states: Sequence[np.ndarray] = [np.zeros((1, size), np.float32) for size in predictor.sizes]
    vectors = []
    for label in (0, *labels):
        vector, states = predictor(np.array([label], np.int64), states)
        vectors.append(vector[0])
    return np.stack(vectors)


def align(
    joiner: Runnable, encoded: np.ndarray, predicted: np.ndarray, labels: Sequence[int]
) -> list[int] | None:
    """The frame of each label on the Viterbi path; None if the path does not reach the last one.

    Args:
        joiner: the network.
        encoded: ``[frames, E]``.
        predicted: see `predict`.
        labels: the text.
    """
    following = np.array([*labels, 0])
    scores, steps, best = np.where(np.arange(len(following)), -np.inf, 0.0), [], 0
    for frame in encoded:
        band = slice(max(0, best - _BAND), best + _BAND)
        rows = np.arange(len(predicted[band]))
        (log_probs,) = joiner(encoded=np.tile(frame, (len(rows), 1)), predicted=predicted[band])
        # Within a frame a path may enter at any label and emit those up to any later one.
        emitted = np.cumsum([0.0, *log_probs[rows, following[band]][:-1]])
        entering = scores[band] - emitted
        highest = np.maximum.accumulate(entering)
        entries = np.maximum.accumulate(np.where(entering == highest, rows, 0))
        steps.append((band.start, entries.astype(np.int16)))
        scores.fill(-np.inf)
        scores[band] = highest + emitted + log_probs[:, 0]
        best = int(scores.argmax())
    if scores[-1] == -np.inf:
        return None
    frames, place = np.zeros(len(labels), int), len(labels)
    for frame, (first, entries) in reversed(list(enumerate(steps))):
        entry = first + int(entries[place - first])
        frames[entry:place], place = frame, entry
    return frames.tolist()
