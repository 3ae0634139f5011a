"""The words of Parakeet's labels, with their times and confidences."""

import itertools
import math
import statistics
from collections.abc import Sequence

from ...runtime.transcriber.durations import Emission
from ...transcript import Word


def join_labels(
    texts: Sequence[str], emissions: Sequence[Emission], frame_seconds: float, seconds: float
) -> list[Word]:
    """Joins labels to words; a space in a label's text begins a word.

    A word lasts from its first spoken label to the end of the duration of its last one, and its
    confidence is the geometric mean of their probabilities. Punctuation is not spoken: the model
    emits it anywhere in the pause that follows.

    Args:
        texts: of each label.
        emissions: of each label.
        frame_seconds: length of an encoder frame.
        seconds: length of the recording, beyond which no word reaches.
    """
    # The number rises at each label that begins a word, so a word's labels share theirs.
    word_numbers = itertools.accumulate(text.startswith(" ") for text in texts)
    labels = zip(word_numbers, texts, emissions, strict=True)
    words = []
    for _, group in itertools.groupby(labels, lambda label: label[0]):
        members = [(text, emission) for _, text, emission in group]
        if not (written := "".join(text for text, _ in members).strip()):
            continue
        spoken = [emission for text, emission in members if any(map(str.isalnum, text))]
        spoken = spoken or [emission for _, emission in members]  # mere punctuation
        start = spoken[0].frame * frame_seconds
        end = min((spoken[-1].frame + max(spoken[-1].duration, 1)) * frame_seconds, seconds)
        confidence = math.exp(statistics.fmean(emission.log_prob for emission in spoken))
        words.append(Word(written, start, end, confidence))

    # A duration is a guess of the model, and the next word may have begun before it is over.
    next_starts = [word.start for word in words[1:]] + [seconds]
    return [
        word._replace(end=min(word.end, start))
        for word, start in zip(words, next_starts[: len(words)], strict=True)
    ]
