"""Beam search of Whisper's decoder on the host, for a batch of windows.

The cache of keys and values is never reordered: the hypotheses of a beam append to one cache, and
each sees the slots of its own ancestors.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..decoding.biasing import Bias
from ..hub.whisper import KeysValues
from .programs import LENGTH, LONGEST, Programs
from .tokens import Tokens

_MARGIN = 12.0  # nats below the best token within which others are tried
_BIASED = 64  # tokens that are tried for each hypothesis, with a bias


class Hypothesis(NamedTuple):
    """A text so far."""

    slots: tuple[int, ...]  # in the cache, of the prefix and all tokens that the decoder has seen
    tokens: tuple[int, ...] = ()
    log_probs: tuple[float, ...] = ()  # of each token
    score: float = 0.0  # with the bias
    bias: str = ""  # its state
    is_cut: bool = False  # by a loop or the limit of its length, not by the end token

    @property
    def mean(self) -> float:
        """The score for each token, by which finished ones are ranked."""
        return self.score / (len(self.tokens) + 1)


class Decoder:
    """The decoder of some windows; `frames` counts those of each, 0 for a filling row."""

    def __init__(
        self, programs: Programs, memories: Sequence[KeysValues], frames: Sequence[int], beam: int
    ):
        self._programs, self.beam = programs, beam
        self._memory, self._cache = programs.start(memories, beam)
        self._audible = np.arange(LONGEST) < np.reshape(frames, (-1, 1, 1))
        self._queries: list[np.ndarray] = []

    @property
    def position(self) -> int:
        """That of the next token."""
        return len(self._queries)

    def step(
        self, rows: Sequence[Sequence[tuple[int, Sequence[int]]]], penalties: np.ndarray
    ) -> np.ndarray:
        """Log probabilities ``[batch, beam, vocabulary]`` after tokens with their ancestors."""
        batch, first = len(self._audible), self.position * self.beam
        tokens = np.zeros((batch, self.beam), np.int32)
        visible, audible = (
            np.zeros((batch, self.beam, self.beam * LENGTH), bool),
            np.zeros_like(self._audible),
        )
        for window, row in enumerate(rows):
            for place, (token, slots) in enumerate(row):
                tokens[window, place], audible[window] = token, self._audible[window]
                visible[window, place, [*slots, first + place]] = True
        log_probs, self._cache, queries = self._programs.step(
            self._cache, self._memory, tokens, np.int32(self.position), visible, audible, penalties
        )
        self._queries.append(np.asarray(queries))
        return np.asarray(log_probs)

    def queries(self, window: int, slots: Sequence[int]) -> np.ndarray:
        """Those of cross-attention at some slots, ``[slots, layers, heads, 64]``."""
        return np.stack([self._queries[x // self.beam][window, x % self.beam] for x in slots])


def search(
    decoder: Decoder,
    tokens: Tokens,
    prefixes: Sequence[Sequence[int]],
    limits: Sequence[int],
    bias: Bias | None,
) -> list[list[Hypothesis]]:
    """The finished hypotheses of each window, the best first.

    Args:
        decoder: has seen the first token of the prefixes.
        tokens: the vocabulary.
        prefixes: of each window, of one length.
        limits: the most tokens of each.
        bias: toward some words.
    """
    penalties, beam = tokens.penalties(), decoder.beam
    for position in range(1, len(prefixes[0]) - 1):
        decoder.step(
            [[(x[position], range(0, position * beam, beam))] for x in prefixes], penalties
        )
    live = [[Hypothesis(tuple(range(0, decoder.position * beam, beam)))] for _ in prefixes]
    finished: list[list[Hypothesis]] = [[] for _ in prefixes]
    of_next_token = tokens.penalties(is_first=True)
    while any(live):
        first = decoder.position * beam
        rows = [
            [(x.tokens[-1] if x.tokens else prefixes[0][-1], x.slots) for x in each]
            for each in live
        ]
        log_probs = decoder.step(rows, of_next_token)
        of_next_token = penalties
        for window, done in enumerate(finished):
            extended = [
                longer
                for place, one in enumerate(live[window])
                for longer in _extend(
                    one, first + place, log_probs[window, place], beam, tokens, bias
                )
            ]
            live[window] = []
            for one in sorted(extended, key=lambda x: -x.score):
                if one.tokens[-1] == tokens.end:
                    done.append(one._replace(tokens=one.tokens[:-1]))
                elif len(one.tokens) > limits[window] or find_loop(one.tokens):
                    done.append(one._replace(tokens=one.tokens[:-1], is_cut=True))
                else:
                    live[window].append(one)
                if len(live[window]) == beam or len(done) >= beam:
                    break
            if len(done) >= beam:
                live[window] = []
    return [sorted(done, key=lambda x: (x.is_cut, -x.mean)) for done in finished]


def find_loop(tokens: Sequence[int]) -> int:
    """The period of a loop at the end of a text, or 0: three copies or more, of 15 tokens."""
    for period in range(1, len(tokens) // 3 + 1):
        if tokens[-1] == tokens[-1 - period]:
            length = max(15, 3 * period)
            if length <= len(tokens) and tokens[-length:-period] == tokens[period - length :]:
                return period
    return 0


def _extend(
    one: Hypothesis, slot: int, log_probs: np.ndarray, beam: int, tokens: Tokens, bias: Bias | None
) -> list[Hypothesis]:
    """A hypothesis with each of its best next tokens."""
    best = int(log_probs.argmax())
    if not np.isfinite(log_probs[best]):
        raise FloatingPointError("Whisper's outputs are not finite; its weights are damaged.")
    tried = [best]
    if beam > 1 or bias:
        near = np.flatnonzero(log_probs > log_probs[best] - _MARGIN)
        tried = near[np.argsort(-log_probs[near])[: _BIASED if bias else beam + 1]].tolist()
    options = []
    for token in tried:
        state, gain = bias.advance(one.bias, tokens.spell(token)) if bias else ("", 0.0)
        options.append((float(log_probs[token]) + gain, token, state))
    return [
        Hypothesis(
            (*one.slots, slot),
            (*one.tokens, x),
            (*one.log_probs, float(log_probs[x])),
            one.score + gain,
            state,
        )
        for gain, x, state in sorted(options, reverse=True)[: beam + 1]
    ]
