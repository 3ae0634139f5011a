"""An energy detector that separates fluctuating audio, like speech, from silence and noise."""

import collections
import itertools
import math

import numpy as np

# Rules of thumb, in chunks of 32 ms; tried on validation scenes of a film, and on music.
_BACKGROUND_CHUNKS = 96  # the quietest of this many chunks is the background level
_ABOVE_BACKGROUND = 9.0  # dB, from which a chunk is loud
_MIN_LEVEL = -65.0  # dB of full scale, after pre-emphasis; speech at a usual level has -40
_PREEMPHASIS = 0.9  # which takes out hum and rumble
_MIN_RANGE = 5.0  # dB between the recent chunks; a noise that has set in, or a tone, has less
_MIN_LOUD_CHUNKS = 6  # of the recent ones, so that a click is no sound
RECENT_CHUNKS = 16


class Meter:
    """Follows the level of one channel."""

    def __init__(self) -> None:
        self._levels: collections.deque[float] = collections.deque(maxlen=_BACKGROUND_CHUNKS)

    def is_loud(self, chunk: np.ndarray) -> bool:
        """Tells whether the next chunk, and several before it, stand out from the background."""
        if len(chunk) < 2:
            return False
        emphasized = chunk[1:] - _PREEMPHASIS * chunk[:-1]  # without hum and rumble
        level = 10 * math.log10(float(emphasized @ emphasized) / len(emphasized) + 1e-12)
        self._levels.append(level)
        # Levels are in dB, and the quietest chunk of the last few seconds is the background.
        threshold = max(min(self._levels) + _ABOVE_BACKGROUND, _MIN_LEVEL)
        if level <= threshold:
            return False
        recent = [*itertools.islice(reversed(self._levels), RECENT_CHUNKS)]
        # A steady level is a tone or a noise; a few loud chunks are only a click.
        is_steady = max(recent) - min(recent) < _MIN_RANGE
        return not is_steady and sum(x > threshold for x in recent) >= _MIN_LOUD_CHUNKS
