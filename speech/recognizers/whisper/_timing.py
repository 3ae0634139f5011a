"""Times of tokens, by dynamic time warping of the decoder's cross-attention.

Some heads of the decoder attend to the frames at which the next token is spoken. Their weights
give a score for each token and frame, and the best monotonic path through these scores gives each
token its frames. All frames here are the encoder's, of 20 ms.
"""

from collections.abc import Sequence

import numpy as np

from ...hub.whisper import KeysValues
from ...hub.whisper_constants import HEAD

_ATTENTION_LEAD = 2  # frames by which attention is early, in the median against a hybrid's times

# Rules of thumb, which no benchmark varies. In Whisper's features a decibel is 0.025.
_BACKGROUND_PERCENTILE = 5  # of the levels of a piece's frames
_SOUND_ABOVE_BACKGROUND = 0.1  # 4 dB
_LOUD_BELOW_PEAK = 0.9  # 36 dB
_MAX_GAP_FRAMES = 15  # 0.3 s; a longer silence is no part of a word


def find_starts(
    queries: np.ndarray, memory: KeysValues, heads: Sequence[Sequence[int]], frames: int
) -> np.ndarray:
    """Finds the frame at which each token begins.

    Args:
        queries: ``[tokens, layers, heads, 64]``, of the step that predicted each token.
        memory: keys and values of cross-attention for the window.
        heads: layer and index of each head whose attention follows the speech.
        frames: number of frames that hold the piece, without the silence after it.
    """
    scores = np.zeros((len(queries), frames), np.float32)
    for layer, head in heads:
        keys = np.asarray(memory[layer][0])[0, head, :frames].astype(np.float32)
        logits = queries[:, layer, head] / np.float32(HEAD**0.5) @ keys.T
        attention = np.exp(logits - logits.max(1, keepdims=True))
        attention /= attention.sum(1, keepdims=True)
        # Standardize over tokens, so that a frame to which all of them attend favors none.
        attention -= attention.mean(0)
        scores += attention / np.sqrt(np.mean(attention**2, 0) + 1e-30)
    starts = warp(scores)
    return np.minimum(starts + _ATTENTION_LEAD * (starts > 0), frames)


def warp(scores: np.ndarray) -> np.ndarray:
    """Divides frames among tokens in order, for the largest sum of ``[tokens, frames]`` scores.

    Returns:
        The first frame of each token. A token may get no frame.
    """
    # sums[token, t] is the score of giving the token the first t frames.
    sums = np.pad(np.cumsum(scores, axis=1, dtype=np.float64), [(0, 0), (1, 0)])
    # best[t] is the best score of dividing the first t frames among the tokens so far. If the next
    # token has the frames from s to t, that makes best[s] - sums[s] + sums[t].
    best, start_gains = sums[0], []
    for token_sums in sums[1:]:
        start_gains.append(best - token_sums)
        best = np.maximum.accumulate(start_gains[-1]) + token_sums

    # Trace back: each token ends where the next one starts.
    starts, end = [], scores.shape[1]
    for gains in reversed(start_gains):
        end = int(gains[: end + 1].argmax())
        starts.append(end)
    return np.array([0, *reversed(starts)])


def find_sound(features: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Marks the frames ``[frames]`` above the background, and those also near the peak.

    Args:
        features: log-mel features ``[2 frames, filters]`` of a piece.
    """
    levels = features.reshape(-1, 2 * features.shape[1]).max(1)
    is_sound = levels > np.percentile(levels, _BACKGROUND_PERCENTILE) + _SOUND_ABOVE_BACKGROUND
    return is_sound, is_sound & (levels > levels.max() - _LOUD_BELOW_PEAK)


def trim(start: int, end: int, is_loud: np.ndarray) -> tuple[int, int]:
    """Narrows a word's range of frames to its sound, since warping also deals out the pauses."""
    loud_frames = start + np.flatnonzero(is_loud[start:end])
    if not len(loud_frames):
        return start, max(end, start + 1)
    # Beyond a long pause, a sound of less than half the longest belongs to another word.
    sounds = np.split(loud_frames, np.flatnonzero(np.diff(loud_frames) > _MAX_GAP_FRAMES) + 1)
    longest = max(map(len, sounds))
    kept = [sound for sound in sounds if 2 * len(sound) >= longest]
    return int(kept[0][0]), int(kept[-1][-1]) + 1
