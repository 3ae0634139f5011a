"""Times of tokens, by dynamic time warping of the decoder's cross-attention."""

from collections.abc import Sequence

import numpy as np

from ..hub.whisper import KeysValues
from ..hub.whisper_constants import HEAD

_EARLY = 2  # frames by which attention leads, in the median, against a hybrid's alignments


def find_starts(
    queries: np.ndarray, memory: KeysValues, heads: Sequence[Sequence[int]], frames: int
) -> np.ndarray:
    """The encoder frame at which each token begins.

    Args:
        queries: ``[tokens, layers, heads, 64]``, by which each token was predicted.
        memory: of the window.
        heads: layer and number of the heads whose attention follows the speech.
        frames: that hold audio.
    """
    total = np.zeros((len(queries), frames), np.float32)
    for layer, head in heads:
        keys = np.asarray(memory[layer][0])[0, head, :frames].astype(np.float32)
        weights = queries[:, layer, head] / np.float32(HEAD**0.5) @ keys.T
        weights = np.exp(weights - weights.max(1, keepdims=True))
        weights /= weights.sum(1, keepdims=True)
        weights -= weights.mean(0)
        total += weights / np.sqrt(np.mean(weights**2, 0) + 1e-30)
    starts = warp(total)
    return np.minimum(starts + _EARLY * (starts > 0), frames)


def warp(scores: np.ndarray) -> np.ndarray:
    """First frames of the monotonic division of frames among tokens that has the best sum.

    A token may get no frame; `scores` is ``[tokens, frames]``.
    """
    sums = np.pad(np.cumsum(scores, axis=1, dtype=np.float64), [(0, 0), (1, 0)])
    best, gains = sums[0], []
    for row in sums[1:]:
        gains.append(best - row)  # of beginning at each frame
        best = np.maximum.accumulate(gains[-1]) + row
    starts = [scores.shape[1]]
    for gain in reversed(gains):
        starts.append(int(gain[: starts[-1] + 1].argmax()))
    return np.array([0, *starts[:0:-1]])


def find_sound(features: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The encoder frames above the background, and the loud ones, of ``[2 frames, filters]``."""
    levels = features.reshape(-1, 2 * features.shape[1]).max(1)  # 0.025 for each decibel
    is_sound = levels > np.percentile(levels, 5) + 0.1
    return is_sound, is_sound & (levels > levels.max() - 0.9)


def trim(start: int, end: int, is_loud: np.ndarray) -> tuple[int, int]:
    """A word's frames without the pause before or after it."""
    loud = start + np.flatnonzero(is_loud[start:end])
    if not len(loud):
        return start, max(end, start + 1)
    # Beyond a long pause, a short sound belongs to another word.
    stretches = np.split(loud, np.flatnonzero(np.diff(loud) > 15) + 1)
    kept = [x for x in stretches if 2 * len(x) >= max(map(len, stretches))]
    return int(kept[0][0]), int(kept[-1][-1]) + 1
