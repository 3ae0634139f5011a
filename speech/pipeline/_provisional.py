"""Provisional text of a live channel, until the final text of its pieces replaces it.

About once a second the last few seconds are decoded, and joined to the words before them. So the
work does not grow with the utterance. A slow machine takes longer steps, and keeps up too.
"""

import time
from collections.abc import Callable

import numpy as np

from ..transcript import Word, of_words
from . import _seams
from .engine import Result

# With these, Parakeet's steps keep two cores busy for 40% of the time.
_STEP_SECONDS = 0.8
_WINDOW_SECONDS = 5.0
_MIN_CONTEXT_SECONDS = 3.0  # that a window shares with the one before, also after a long step
_MAX_BUSY_SHARE = 0.6  # of the time; the rest is left to the final text


class Preview:
    """The provisional words of one channel.

    Args:
        decode: the recognizer; times count from the start of the samples that it is given.
        sample_rate: in Hz.
        max_seconds: the most that the recognizer takes at once.
    """

    def __init__(
        self, decode: Callable[[np.ndarray], Result], sample_rate: int, max_seconds: float
    ):
        self._decode, self._rate = decode, sample_rate
        # The last samples, without the silence between utterances. The end of one thus precedes
        # the next in a window: of a second or two alone, a recognizer makes little.
        self._recent, self._max_samples = np.zeros(0, np.float32), int(max_seconds * sample_rate)
        self._words: list[Word] = []
        self._busy_seconds = 0.0  # that the last step took
        # Times in the recording, in seconds:
        self._now = self._decoded_until = self._final_until = self._due = 0.0

    def begin_utterance(self, start: float) -> None:
        """Goes on at the second `start`; all words before it are final."""
        self._now = self._decoded_until = self._final_until = start
        self._due, self._words = max(self._due, start + _STEP_SECONDS), []

    def feed(self, block: np.ndarray, *, at_once: bool = False) -> Result | None:
        """Takes the next samples, and returns all provisional words if a step has changed them.

        With `at_once`, a step is taken before it is due, unless steps are slow.
        """
        self._recent = np.concatenate([self._recent, block])[-self._max_samples :]
        self._now += len(block) / self._rate
        is_due = self._now >= self._due or (at_once and self._busy_seconds < _STEP_SECONDS)
        if not is_due or self._now == self._decoded_until:
            return None
        # The window covers all new sound, and enough of the old for its words to be joined.
        seconds = max(_WINDOW_SECONDS, self._now - self._decoded_until + _MIN_CONTEXT_SECONDS)
        began = time.monotonic()
        heard = self._decode_last(seconds)
        self._busy_seconds = time.monotonic() - began
        self._decoded_until = self._now
        # A slow machine takes longer steps.
        self._due = self._now + max(_STEP_SECONDS, self._busy_seconds / _MAX_BUSY_SHARE)

        before, self._words = self._words, self._not_final(_seams.join(self._words, heard))
        has_changed = [word.text for word in self._words] != [word.text for word in before]
        return self._result() if has_changed else None

    def replace_until(self, final_until: float, busy_seconds: float) -> Result | None:
        """Drops what a final piece has replaced, and returns the other words if there are any.

        Args:
            final_until: s, where the next piece begins.
            busy_seconds: how long the piece took. As much sound is waiting, and is read first.
        """
        self._final_until = final_until
        self._due = max(self._due, self._now + busy_seconds)
        self._words = self._not_final(self._words)
        return self._result() if self._words else None

    def _decode_last(self, seconds: float) -> list[Word]:
        """Decodes the last seconds; the words get the times of the recording."""
        window = self._recent[-int(seconds * self._rate) :]
        return self._decode(window).after(self._now - len(window) / self._rate).words

    def _not_final(self, words: list[Word]) -> list[Word]:
        """Keeps the words whose middle no final piece has covered."""
        return [word for word in words if (word.start + word.end) / 2 >= self._final_until]

    def _result(self) -> Result:
        transcripts = [of_words(self._words, 0.0)]
        return Result(transcripts, self._words, start=self._final_until, is_provisional=True)
