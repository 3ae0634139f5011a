"""From the logits of one input to what a user reads: labeled words, a transcript, or a span."""

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import tokenizers

_MAX_ANSWER_TOKENS = 30  # as in the evaluation of BERT on SQuAD


def label_words(
    text: str, encoding: "tokenizers.Encoding", logits: np.ndarray, labels: Sequence[str]
) -> list[tuple[str, str]]:
    """Pairs each word, as it stands in the text, with the label of its first token."""
    words, of_tokens = encoding.word_ids, [labels[int(number)] for number in logits.argmax(-1)]
    return [
        (text[slice(*encoding.word_to_chars(word) or ())], of_tokens[words.index(word)])
        for word in dict.fromkeys(words)
        if word is not None
    ]


def decode_ctc(logits: np.ndarray, labels: Sequence[str]) -> str:
    """Joins the best label of each frame, [frames, labels], without repeats; a blank is empty."""
    path = [int(number) for number in logits.argmax(-1)]
    text = "".join(labels[number] for number, _ in itertools.groupby(path))
    return " ".join(text.split())


def find_span(passage: str, encoding: "tokenizers.Encoding", logits: np.ndarray) -> str:
    """Finds the part of a passage whose start and end, [2, tokens], are likeliest together."""
    # Sequence 0 is the question, and 1 the passage; special tokens have None.
    tokens = np.flatnonzero([sequence == 1 for sequence in encoding.sequence_ids])
    if not tokens.size:
        return ""
    starts, ends = logits[:, tokens]
    lengths = tokens[None, :] - tokens[:, None] + 1  # [start, end]
    is_allowed = (lengths > 0) & (lengths <= _MAX_ANSWER_TOKENS)
    scores = np.where(is_allowed, starts[:, None] + ends[None, :], -np.inf)
    first, last = (tokens[i] for i in np.unravel_index(scores.argmax(), scores.shape))
    return passage[encoding.offsets[first][0] : encoding.offsets[last][1]].strip()
