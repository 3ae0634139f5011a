"""How many labels a search may emit, in NumPy and in JAX.

A transducer may emit many labels in one frame, such as all letters of a sentence, so the default
bound is on the total. A model can also repeat itself without end. So that it cannot spend the whole
total on that, a part is reserved for the frames that are still to come, and the search moves on
after more labels than any frame can hold.
"""

import dataclasses
from typing import Any

# On average over an utterance. With frames of 80 ms that is 50 labels a second, about three times
# the letters of fast speech.
_LABELS_PER_FRAME = 4
_RESERVED_PER_FRAME = 2

# The letters of about 15 seconds of speech. More in one frame are a repetition, which would
# otherwise add thousands of labels to a long recording.
_REPETITION_LABELS = 256

# A hypothesis whose score is this far below the complete ones is given up, although fusion could
# still raise it. Otherwise the beam would go on inventing text at the last frame, up to the limit.
MAX_RECOVERY_NATS = 20.0

# Between the likeliest and the least likely first symbol. Models of two training steps had at most
# 0.7 nats, and the bundled ones at least 15.
_MIN_TRAINED_SPREAD_NATS = 2.0


@dataclasses.dataclass(frozen=True)
class LabelLimits:
    """The bounds that a search was given; `speech.beam_search` explains them."""

    max_symbols_per_frame: int | None = None
    max_labels: int | None = None
    limit_to_frames: bool = False

    def total(self, num_frames: Any) -> Any:
        """Returns the most labels of an utterance with `num_frames` frames."""
        if self.max_labels is not None:
            return self.max_labels
        if self.limit_to_frames:
            return num_frames
        return (self.max_symbols_per_frame or _LABELS_PER_FRAME) * num_frames

    def is_spent(self, num_labels: Any, frame: Any, num_frames: Any) -> Any:
        """Whether `num_labels` exhaust the label budget at `frame`; later frames have a reserve.

        The arguments are integers or arrays; `num_frames` is the length of the utterance. By
        default, 10 frames allow 40 labels, but only 22 at frame 0: each later frame reserves 2.
        """
        available = self.total(num_frames)
        # Only the default budget has a reserve; an explicit limit applies as it is.
        if not (self.max_symbols_per_frame or self.max_labels or self.limit_to_frames):
            later_frames = num_frames - 1 - frame
            available = available - _RESERVED_PER_FRAME * later_frames
        return num_labels >= available

    def is_reached(self, num_labels: Any, in_frame: Any, frame: Any, num_frames: Any) -> Any:
        """Tells whether a hypothesis must take a blank. The arguments are integers or arrays.

        Args:
            num_labels: the labels of the hypothesis.
            in_frame: how many of them it has emitted at its current frame.
            frame: the index of that frame.
            num_frames: the length of the utterance.
        """
        is_frame_full = in_frame >= (self.max_symbols_per_frame or _REPETITION_LABELS)
        return is_frame_full | self.is_spent(num_labels, frame, num_frames)


# An untrained model emits labels until it is stopped, so its beam search is kept short. The
# transcripts of such models in stored files depend on these values.
UNTRAINED = LabelLimits(max_symbols_per_frame=4, limit_to_frames=True)


def is_untrained(log_probs: Any) -> Any:
    """Whether the first log probabilities ``[..., vocabulary]`` are almost uniform."""
    return log_probs.max(axis=-1) - log_probs.min(axis=-1) < _MIN_TRAINED_SPREAD_NATS
